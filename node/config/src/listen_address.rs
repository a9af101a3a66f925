//! The value of `listen`, and of `--listen`.

use std::{
    fmt,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

/// Where a port for programs on this host is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenAddress {
    /// The address by which the listener is known. For `localhost`, that is 127.0.0.1.
    pub socket: SocketAddr,
    /// Whether the address was written as `localhost`, which clients may resolve to ::1 as well.
    pub is_localhost: bool,
}

impl ListenAddress {
    /// Parses `IP:PORT` or `localhost:PORT`. A bare port is on `localhost`.
    pub fn parse(text: &str) -> Option<Self> {
        let port = match text.split_once(':') {
            Some((host, port)) if host.eq_ignore_ascii_case("localhost") => port,
            Some(_) => return Some(Self { socket: text.parse().ok()?, is_localhost: false }),
            None => text,
        };
        let socket = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port.parse().ok()?);
        Some(Self { socket, is_localhost: true })
    }

    /// The second address of `localhost`. That address is optional, because a host may lack IPv6.
    pub fn second_socket(self) -> Option<SocketAddr> {
        if !self.is_localhost {
            return None;
        }
        Some(SocketAddr::new(Ipv6Addr::LOCALHOST.into(), self.socket.port()))
    }

    /// All addresses at which the listener may have a socket.
    pub fn sockets(self) -> impl Iterator<Item = SocketAddr> {
        std::iter::once(self.socket).chain(self.second_socket())
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_localhost { write!(f, "localhost:{}", self.socket.port()) } else { self.socket.fmt(f) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_localhost_and_a_bare_port_have_two_sockets() {
        for (text, displayed, sockets) in [
            ("80", "localhost:80", "127.0.0.1:80 [::1]:80"),
            ("LocalHost:80", "localhost:80", "127.0.0.1:80 [::1]:80"),
            ("127.0.0.1:80", "127.0.0.1:80", "127.0.0.1:80"),
            ("[::1]:80", "[::1]:80", "[::1]:80"),
        ] {
            let address = ListenAddress::parse(text).unwrap();
            assert_eq!(address.to_string(), displayed);
            assert_eq!(Vec::from_iter(address.sockets().map(|socket| socket.to_string())).join(" "), sockets);
        }
    }
}
