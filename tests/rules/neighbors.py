"""A name server on port 53 and a proxy on port 3128, for the rules. Both lead to this machine.

Each argument is an SRV record as NAME=PORT. Its target is store.example.
"""

import socket
import struct
import sys
import threading

SRV, NO_SUCH_NAME = 33, 3


def answer(query: bytes, ports: dict[str, int]) -> bytes:
    labels, at = [], 12
    while query[at]:
        labels.append(query[at + 1 : at + 1 + query[at]].decode())
        at += 1 + query[at]
    port = ports.get(".".join(labels)) if query[at + 2] == SRV else None
    head = query[:2] + struct.pack(">5H", 0x8580 | (0 if port else NO_SUCH_NAME), 1, bool(port), 0, 0)
    data = struct.pack(">3H", 0, 0, port or 0) + b"\x05store\x07example\0"
    record = struct.pack(">3HIH", 0xC00C, SRV, 1, 60, len(data)) + data
    return head + query[12 : at + 5] + (record if port else b"")


def copy(source: socket.socket, sink: socket.socket) -> None:
    while data := source.recv(1 << 16):
        sink.sendall(data)


def proxy(listener: socket.socket) -> None:
    while True:
        client = listener.accept()[0]
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += client.recv(1)
        print(head.decode(), flush=True)
        member = socket.create_connection(("127.0.0.1", 2379))
        client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        for ends in ((client, member), (member, client)):
            threading.Thread(target=copy, args=ends, daemon=True).start()


def main() -> None:
    ports = {name: int(port) for name, port in (word.split("=") for word in sys.argv[1:])}
    names = socket.socket(type=socket.SOCK_DGRAM)
    names.bind(("127.0.0.1", 53))
    threading.Thread(target=proxy, args=[socket.create_server(("127.0.0.1", 3128))], daemon=True).start()
    print("ready", flush=True)
    while True:
        query, sender = names.recvfrom(512)
        names.sendto(answer(query, ports), sender)


main()
