//! The HTTP proxy that the environment names, for hosts that have no other way out.

use super::first_of;
use futures_util::FutureExt as _;
use http::Uri;
use hyper_util::client::{
    legacy::connect::{HttpConnector, proxy::Tunnel},
    proxy::matcher::{Intercept, Matcher},
};
use std::{io, net::SocketAddr, sync::OnceLock, time::Duration};
use tokio::net::TcpStream;
use tower::ServiceExt as _;

/// How long a direct connection has before the proxy is tried beside it.
const HEAD_START: Duration = Duration::from_millis(250);
/// Timeout of both. It is below that of a whole dial, whose error would not name the proxy.
const TIMEOUT: Duration = Duration::from_secs(4);

static PROXY: OnceLock<Proxy> = OnceLock::new();

/// From now on, this process also tries `HTTPS_PROXY` to reach nodes, except those in `NO_PROXY`. Both are read as curl does.
pub fn allow_proxy() {
    PROXY.get_or_init(|| Proxy(Matcher::from_env()));
}

/// Connects to a node directly or, if that is slow or fails, through the proxy that is [allowed](allow_proxy).
///
/// # Errors
///
/// Neither works. An error of the proxy names it, without its credentials.
pub async fn connect_to_node(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = match PROXY.get() {
        Some(proxy) => Box::pin(proxy.connect(address)).await?,
        None => TcpStream::connect(address).await?,
    };
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[derive(Debug)]
struct Proxy(Matcher);

impl Proxy {
    async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let target = Uri::try_from(format!("https://{address}")).ok();
        let Some((proxy, target)) = target.and_then(|target| Some((self.0.intercept(&target)?, target)))
        else {
            return TcpStream::connect(address).await;
        };
        let mut refusal = None;
        let tunnelled = async {
            let named =
                |why| io::Error::other(refusal.insert(format!("the proxy {}: {why}", name(&proxy))).clone());
            tunnel(&proxy, target).await.map_err(named)
        };
        let either = first_of(vec![TcpStream::connect(address).boxed(), tunnelled.boxed()], HEAD_START);
        // A firewall that drops the direct attempt must not hide what the proxy has said.
        let connected = tokio::time::timeout(TIMEOUT, either).await.ok().and_then(Result::ok);
        connected.ok_or_else(|| {
            let why = refusal.unwrap_or_else(|| format!("the proxy {} does not respond", name(&proxy)));
            io::Error::other(format!("no direct connection, and {why}"))
        })
    }
}

/// The authority as a whole may hold part of a password that was not percent-encoded.
fn name(proxy: &Intercept) -> String {
    let uri = proxy.uri();
    let port = uri.port_u16().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}/", uri.scheme_str().unwrap_or("http"), uri.host().unwrap_or_default())
}

async fn tunnel(proxy: &Intercept, target: Uri) -> Result<TcpStream, String> {
    if proxy.uri().scheme_str() != Some("http") {
        return Err("only http:// proxies are supported".to_owned());
    }
    let mut tunnel = Tunnel::new(proxy.uri().clone(), HttpConnector::new());
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    tunnel.oneshot(target).await.map(|stream| stream.into_inner()).map_err(|error| crate::error_chain(&error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpSocket},
    };

    /// A proxy that admits `ada:s3cret`, and the socket of an address that refuses direct connections.
    async fn proxy_and_target() -> (SocketAddr, TcpSocket) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = TcpSocket::new_v4().unwrap();
        target.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let (address, line) =
            (listener.local_addr().unwrap(), format!("CONNECT {} ", target.local_addr().unwrap()));
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(client.read_u8().await.unwrap().into());
                }
                let status = if head.starts_with(&line) && head.contains("Basic YWRhOnMzY3JldA==") {
                    200
                } else {
                    407
                };
                client.write_all(format!("HTTP/1.1 {status} \r\n\r\n").as_bytes()).await.unwrap();
            }
        });
        (address, target)
    }

    #[tokio::test]
    async fn the_proxy_is_used_with_its_credentials_unless_the_address_is_exempt() {
        let (proxy, target) = proxy_and_target().await;
        let connect = async |password: &str, exempt: &str| {
            let matcher = Matcher::builder().https(format!("http://ada:{password}@{proxy}")).no(exempt);
            Proxy(matcher.build()).connect(target.local_addr().unwrap()).await
        };
        assert_eq!(connect("s3cret", "example.org").await.unwrap().peer_addr().unwrap(), proxy);
        assert_eq!(
            connect("s3cret", "127.0.0.0/8").await.unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
        let refused = connect("wr0ng", "").await.unwrap_err().to_string();
        assert!(
            refused.contains(&proxy.to_string()) && refused.contains("authorization required"),
            "{refused}"
        );
        assert!(!refused.contains("wr0ng"), "{refused}");
    }
}
