//! Name resolution of configured addresses.

use super::{SeedAddress, SeedHost};
use std::{net::SocketAddr, time::Duration};

/// Timeout of a lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The socket addresses of a seed; empty if its name does not resolve at present.
pub async fn resolve(seed: &SeedAddress) -> Vec<SocketAddr> {
    let name = match &seed.host {
        SeedHost::Ip(ip) => return vec![SocketAddr::new(*ip, seed.port)],
        SeedHost::Name(name) => name,
    };
    let lookup = tokio::net::lookup_host((name.as_str(), seed.port));
    match tokio::time::timeout(RESOLVE_TIMEOUT, lookup).await {
        Ok(Ok(addresses)) => addresses.collect(),
        Ok(Err(error)) => {
            p2p_types::warn!(seed = %seed, %error, "the seed's name does not resolve; trying again later");
            Vec::new()
        }
        Err(_elapsed) => {
            p2p_types::warn!(seed = %seed, "the name server did not answer; trying again later");
            Vec::new()
        }
    }
}
