//! Finds out which member opened a connection on loopback. All members share one IP address, so the
//! lookup uses the kernel's socket tables: the client's port identifies the inode of its socket,
//! and the inode identifies the process that has the socket open. This needs no privileges for
//! processes of the same user.

use std::net::SocketAddr;

use procfs::process::{FDTarget, Process};

/// Returns the number of the member whose process holds the socket from `client` to `server`.
/// `pids` lists member numbers with their process ids. `None` if the socket belongs to no member or
/// is already closed.
///
/// This blocks: it reads some files of `/proc`.
pub(crate) fn owner(client: SocketAddr, server: SocketAddr, pids: &[(u16, u32)]) -> Option<u16> {
    let mut sockets = procfs::net::tcp().ok()?.into_iter();
    // A closed socket stays in the table for a while, with inode 0.
    let socket = sockets
        .find(|it| it.local_address == client && it.remote_address == server && it.inode != 0)?;
    let holds = |pid: u32| {
        let files = Process::new(pid.cast_signed()).and_then(|process| process.fd());
        let mut files = files.into_iter().flatten().flatten();
        files.any(|file| matches!(file.target, FDTarget::Socket(inode) if inode == socket.inode))
    };
    pids.iter().find(|(_, pid)| holds(*pid)).map(|(number, _)| *number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn the_owner_of_a_connection_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let server = listener.local_addr().expect("address");
        let stream = TcpStream::connect(server).expect("connect");
        let client = stream.local_addr().expect("address");
        let me = std::process::id();
        assert_eq!(owner(client, server, &[(4, 1), (7, me)]), Some(7));
        assert_eq!(owner(client, server, &[]), None);
        let stranger = SocketAddr::from(([127, 0, 0, 1], 1));
        assert_eq!(owner(stranger, server, &[(7, me)]), None);
    }
}
