"""The guide's workstation and three nodes, on a bridge that leads nowhere else.

All machines run as an unprivileged user in one user namespace, so a kubelet cannot change the host's kernel settings or
control groups. Each machine has its own root directory, mounts, network and processes. The machines outlive the process
that started them, so that a later process can use them.
"""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

ADDRESSES = {"admin": "10.0.0.254", "cp1": "10.0.0.1", "cp2": "10.0.0.2", "cp3": "10.0.0.3"}
# The host's user and group id of the machines' root.
OWNER = 300000
ENVIRONMENT = ["HOME=/root", "PATH=/opt:/opt/runtime/usr/bin:/opt/runtime/usr/sbin:/usr/sbin:/usr/bin"]
COMMAND_SECONDS = 900


class Failure(Exception):
    """A command or a check has failed."""


def wait_until(what: str, condition: Callable[[], object], seconds: float = 300, pause: float = 3) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"waited {seconds} s in vain until {what}")
        time.sleep(pause)


@dataclass(frozen=True)
class PidFile:
    """Names a process by its id and its start time, so that a reused id is never taken for the process."""

    path: Path

    @staticmethod
    def describe(pid: int) -> str:
        state, *fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return "ended" if state == "Z" else f"{pid} {fields[18]}"

    def write(self, pid: int) -> None:
        self.path.write_text(self.describe(pid))

    def read(self) -> int | None:
        try:
            recorded = self.path.read_text()
            pid = int(recorded.split()[0])
            return pid if self.describe(pid) == recorded else None
        except (FileNotFoundError, ProcessLookupError):
            return None

    def kill(self) -> None:
        if pid := self.read():
            os.kill(pid, signal.SIGKILL)
            wait_until(f"process {pid} has ended", lambda: self.read() is None, pause=0.1)
        self.path.unlink(missing_ok=True)


@dataclass(frozen=True)
class Machines:
    work: Path

    def root(self, name: str) -> Path:
        return self.work / "machines" / name

    def pid_file(self, name: str) -> PidFile:
        return PidFile(self.work / f"{name}.pid")

    def enter(self, name: str, *namespaces: str) -> list[str]:
        pid = self.pid_file(name).read()
        if pid is None:
            raise Failure(f"{name} is not running in {self.work}")
        return ["nsenter", f"--target={pid}", *namespaces]

    def on_bridge(self, command: str) -> None:
        subprocess.run([*self.enter("bridge", "--user", "--net"), *command.split()], check=True)

    def spawn(self, name: str, command: list[str]) -> int:
        with (self.work / f"{name}.log").open("a") as log:
            return subprocess.Popen(
                command, cwd="/", stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            ).pid

    def create_bridge(self) -> None:
        pid = self.spawn("bridge", ["unshare", "--user", "--net", "sleep", "infinity"])
        self.pid_file("bridge").write(pid)
        process = Path(f"/proc/{pid}")
        wait_until("the user namespace exists", lambda: (process / "comm").read_text() == "sleep\n", 30, 0.1)
        for ids in ("uid_map", "gid_map"):
            (process / ids).write_text(f"0 {OWNER} 65536")
        self.on_bridge("ip link add name lan up type bridge")

    def boot(self, name: str) -> None:
        """Starts a machine on the files that it had before, or on an empty disk."""
        root = self.root(name)
        root.mkdir(parents=True, exist_ok=True)
        os.chown(root, OWNER, OWNER)
        (root / "booted").unlink(missing_ok=True)
        unshare = ["unshare", "--cgroup", "--mount", "--net", "--uts", "--ipc", "--pid", "--kill-child"]
        boot = [str(self.work / "opt/boot"), str(self.work), name]
        parent = self.spawn(name, [*self.enter("bridge", "--user"), "env", "-i", *ENVIRONMENT, *unshare, *boot])
        try:
            wait_until(f"{name} has booted; see {self.work}/{name}.log", (root / "booted").exists, 60, 0.2)
        except BaseException:
            os.kill(parent, signal.SIGKILL)
            raise
        pid = int(Path(f"/proc/{parent}/task/{parent}/children").read_text())
        self.pid_file(name).write(pid)
        self.on_bridge(f"ip link add name to-{pid} up master lan type veth peer name eth0 netns {pid}")
        self.run(name, f"ip link set lo up && ip link set eth0 up && ip address add {ADDRESSES[name]}/24 dev eth0")
        if name != "admin":
            self.start_node(name)

    def start_node(self, name: str) -> None:
        # kubeadm takes the node's address from the default route, and demands forwarding.
        self.run(name, f"ip route add default via {ADDRESSES['admin']} && echo 1 >/proc/sys/net/ipv4/ip_forward")
        self.run(name, "setsid --fork containerd --config /opt/containerd.toml &>>/var/log/containerd.log")
        self.wait(name, "ctr version")
        if (self.root(name) / "var/lib/kubelet/config.yaml").exists():
            self.run(name, "systemctl start kubelet")
        else:
            self.run(name, "for image in /opt/images/*; do ctr -n k8s.io images import $image || exit; done")

    def power_off(self, name: str) -> None:
        """The end of a PID namespace's first process ends all of its processes, and with them its mounts and its network."""
        self.pid_file(name).kill()

    def destroy(self, name: str) -> None:
        self.power_off(name)
        if self.root(name).exists():
            shutil.rmtree(self.root(name))

    def power_off_all(self) -> None:
        for name in (*ADDRESSES, "bridge"):
            self.power_off(name)

    def attempt(self, name: str, command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command in a new shell of root, with standard error merged into standard output."""
        shell = ["timeout", "--verbose", str(COMMAND_SECONDS), "bash", "-c", f"cd && . ~/.bashrc\n{command}"]
        return subprocess.run(
            [*self.enter(name, "--all", "--root", "--wd"), "env", "-i", *ENVIRONMENT, *shell],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            check=False,
        )

    def run(self, name: str, command: str) -> str:
        result = self.attempt(name, command)
        if result.returncode:
            raise Failure(f"{name}: {command}\nexit code {result.returncode}:\n{result.stdout}")
        return result.stdout

    def wait(self, name: str, command: str) -> None:
        """Repeats a command until it succeeds."""
        try:
            wait_until(command, lambda: self.attempt(name, command).returncode == 0)
        except Failure:
            # The last attempt reports its output.
            self.run(name, command)
