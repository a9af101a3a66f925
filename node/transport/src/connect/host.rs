//! A host name whose addresses outlast an outage of DNS, as they do in gRPC's own clients.

use super::staggered::first_address;
use futures_util::future::BoxFuture;
use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::{TcpStream, lookup_host},
    sync::{Mutex, watch},
    time::timeout,
};

/// How long a dial waits for a lookup before it tries the last known addresses. The lookup goes on, for the next dial.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

type Lookup = fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

/// Why there is no connection.
#[derive(Debug)]
pub enum HostError {
    /// The name has never resolved.
    Unresolved(io::Error),
    /// No address accepts a connection.
    Connect(io::Error),
}

/// `HOST:PORT`, looked up for each connection.
#[derive(Debug)]
pub struct Host {
    authority: String,
    lookup: Lookup,
    /// The addresses of the last successful lookup; empty before the first.
    last_addresses: watch::Sender<Vec<SocketAddr>>,
    /// Allows one lookup at a time: each blocks a thread, for many seconds if no name server responds.
    lookup_lock: Arc<Mutex<()>>,
}

impl Host {
    /// A host that was not looked up yet.
    pub fn new(authority: String) -> Self {
        let lookup: Lookup = |authority| Box::pin(async { Ok(lookup_host(authority).await?.collect()) });
        Self { authority, lookup, last_addresses: watch::Sender::default(), lookup_lock: Arc::default() }
    }

    /// Connects to the first of its addresses at which `connect` succeeds.
    ///
    /// # Errors
    ///
    /// The name does not resolve, or no address accepts a connection.
    pub async fn connect<F>(&self, connect: impl Fn(SocketAddr) -> F) -> Result<TcpStream, HostError>
    where
        F: Future<Output = io::Result<TcpStream>>,
    {
        let addresses = self.addresses().await.map_err(HostError::Unresolved)?;
        let stream =
            first_address(addresses.into_iter().map(connect).collect()).await.map_err(HostError::Connect)?;
        stream.set_nodelay(true).ok();
        Ok(stream)
    }

    /// The addresses to try: fresh ones if the lookup succeeds in time, and otherwise the last known ones.
    async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = self.authority.parse() {
            return Ok(vec![address]);
        }
        // Never resolved by DNS, so that it always means this host (RFC 6761 § 6.3).
        if let Some(Ok(port)) = self.authority.strip_prefix("localhost:").map(str::parse) {
            return Ok(vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()]);
        }
        if self.last_addresses.borrow().is_empty() {
            self.refresh().await?;
        } else {
            // Whatever goes wrong, the last known addresses stay.
            drop(timeout(LOOKUP_TIMEOUT, self.refresh()).await);
        }
        Ok(self.last_addresses.borrow().clone())
    }

    /// Looks the name up, and stores its addresses. The lookup runs in a task, so that it outlasts a caller that gives up.
    async fn refresh(&self) -> io::Result<()> {
        let lookup_guard = self.lookup_lock.clone().lock_owned().await;
        let lookup = (self.lookup)(self.authority.clone());
        let last_addresses = self.last_addresses.clone();
        let refreshed = tokio::spawn(async move {
            let _lookup_guard = lookup_guard;
            let addresses = lookup.await?;
            if addresses.is_empty() {
                return Err(io::Error::from(io::ErrorKind::NotFound));
            }
            last_addresses.send_replace(addresses);
            Ok(())
        });
        refreshed.await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::{pending, ready};

    fn at(port: u16) -> Vec<SocketAddr> {
        vec![(Ipv4Addr::LOCALHOST, port).into()]
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_known_addresses_outlast_an_outage_and_a_change_is_followed() {
        let fails: Lookup = |_| Box::pin(ready(Err(io::Error::other("no such name"))));
        let mut host = Host { lookup: fails, ..Host::new("stock.test:1".to_owned()) };
        assert!(host.addresses().await.is_err());
        let steps: [(Lookup, u16); 6] = [
            (|_| Box::pin(ready(Ok(at(1)))), 1),
            (fails, 1),
            (|_| Box::pin(ready(Ok(Vec::new()))), 1),
            (|_| Box::pin(ready(Ok(at(2)))), 2),
            (|_| Box::pin(pending()), 2),
            // No second lookup starts while that one hangs.
            (|_| unreachable!(), 2),
        ];
        for (lookup, port) in steps {
            host.lookup = lookup;
            assert_eq!(host.addresses().await.unwrap(), at(port));
        }
    }
}
