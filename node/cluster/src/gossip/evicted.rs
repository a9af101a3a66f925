//! Distinguishes an eviction from a broken network. Nobody gossips with an evicted node, so only a TLS alert reveals the
//! eviction.

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use rustls::{AlertDescription, ClientConfig, client::Resumption};
use std::{io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::io::AsyncReadExt as _;

/// Timeout for all handshakes together.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of addresses that are tried.
const ADDRESSES_MAX: usize = 8;

/// Whether a node at one of the `addresses` refuses the certificate of `config` as revoked. The timeout includes
/// resolving the addresses.
pub(super) async fn is_refused(
    mut config: ClientConfig,
    addresses: impl Future<Output = Vec<SocketAddr>>,
) -> bool {
    // A resumed session is closed without an alert.
    config.resumption = Resumption::disabled();
    let config = Arc::new(config);
    let is_refused = async {
        let addresses = addresses.await.into_iter().take(ADDRESSES_MAX);
        let reads: FuturesUnordered<_> =
            addresses.map(|address| first_byte(address, config.clone())).collect();
        reads.any(|read| std::future::ready(read.is_err_and(|error| is_revoked(&error)))).await
    };
    tokio::time::timeout(TIMEOUT, is_refused).await.unwrap_or(false)
}

/// Connects to `address`, and reads one byte. In TLS 1.3, the verdict on a client's certificate arrives after the handshake.
async fn first_byte(address: SocketAddr, config: Arc<ClientConfig>) -> io::Result<u8> {
    let stream = p2p_transport::connect::dial(address).await?;
    tokio_rustls::TlsConnector::from(config).connect(address.ip().into(), stream).await?.read_u8().await
}

fn is_revoked(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    cause == Some(&rustls::Error::AlertReceived(AlertDescription::CertificateRevoked))
}
