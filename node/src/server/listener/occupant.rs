//! Finds out why a port is in use. Only another program's listening socket makes it that program's port. An outgoing
//! connection, a socket in `TIME_WAIT`, or a listener that this node is closing frees the port by itself.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, ErrorKind},
    path::PathBuf,
};

/// The state `TCP_LISTEN` in the kernel's tables, which proc_net(5) describes.
const LISTEN: &str = "0A";

/// Whether another process listens on `port`, which was found in use. If `/proc` cannot be read, that is assumed.
pub(crate) fn is_port_of_another_program(port: u16) -> bool {
    foreign_sockets(port).map_or(true, |sockets| !sockets.is_empty())
}

/// The sockets of other processes that listen on `port`.
fn foreign_sockets(port: u16) -> io::Result<BTreeSet<PathBuf>> {
    // This process's sockets are read first: a socket that closes in between must not look like another program's.
    let descriptors = fs::read_dir("/proc/self/fd")?.flatten();
    let own: BTreeSet<_> = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).collect();
    let mut sockets = listening_sockets("/proc/self/net/tcp", port)?;
    match listening_sockets("/proc/self/net/tcp6", port) {
        Ok(more) => sockets.extend(more),
        // IPv6 is off.
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(&sockets - &own)
}

/// The sockets in `table` that listen on `port`, named as in a process's `fd` directory.
fn listening_sockets(table: &str, port: u16) -> io::Result<BTreeSet<PathBuf>> {
    let suffix = format!(":{port:04X}");
    let mut sockets = BTreeSet::new();
    for line in BufReader::new(File::open(table)?).lines().skip(1) {
        let line = line?;
        let columns: Vec<_> = line.split_whitespace().collect();
        let [_, local_address, _, state, _, _, _, _, _, inode, ..] = columns[..] else { continue };
        if state == LISTEN && local_address.ends_with(&suffix) {
            sockets.insert(PathBuf::from(format!("socket:[{inode}]")));
        }
    }
    Ok(sockets)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::{
        net::{TcpListener, TcpStream},
        os::fd::OwnedFd,
        process::{Command, Stdio},
    };

    #[test]
    fn only_another_process_that_listens_owns_a_port() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(!is_port_of_another_program(address.port()), "this process listens");

        let client = TcpStream::connect(address).unwrap();
        let client_port = client.local_addr().unwrap().port();
        let accepted = listener.accept().unwrap();
        drop(client);
        drop(accepted);
        assert!(!is_port_of_another_program(client_port), "TIME_WAIT");

        let socket = Stdio::from(OwnedFd::from(listener));
        let mut other = Command::new("sleep").arg("60").stdin(socket).spawn().unwrap();
        let is_owned = is_port_of_another_program(address.port());
        other.kill().unwrap();
        other.wait().unwrap();
        assert!(is_owned);
    }
}
