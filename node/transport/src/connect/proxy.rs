//! The HTTP proxy that the environment names, for hosts that have no other way out.

use super::{ProxyEnv, connect, dial, first_of, proxy_env::Server, staggered::first_address};
use futures_util::FutureExt as _;
use http::StatusCode;
use p2p_types::lock;
use std::{
    collections::VecDeque,
    io,
    net::SocketAddr,
    sync::{Mutex, OnceLock},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// How long a direct connection has before the proxy is tried beside it.
const HEAD_START: Duration = Duration::from_millis(250);
/// Timeout of the direct attempt and the proxy's together. The timeout of a whole dial is longer, since its error would not name
/// the proxy.
const TIMEOUT: Duration = Duration::from_secs(4);
/// The ports of a proxy that is given without one: curl's default, and that of earlier releases.
const DEFAULT_PORTS: [u16; 2] = [1080, 80];
/// The maximum size of the proxy's response, in bytes.
const RESPONSE_MAX: usize = 16 * 1024;
/// The maximum number of remembered addresses whose names `NO_PROXY` exempts.
const RESOLVED_MAX: usize = 256;

static PROXY: OnceLock<Option<Proxy>> = OnceLock::new();

/// From now on, this process also tries the proxy of its [environment](ProxyEnv) to reach nodes.
pub fn allow_proxy() {
    PROXY.get_or_init(|| {
        let env = ProxyEnv::read(|name| Some(std::env::var_os(name)?.to_string_lossy().into_owned()))?;
        if let Some(error) = env.problem() {
            tracing::warn!(error, "connecting without a proxy");
        }
        Some(Proxy { env, exempt: Mutex::default() })
    });
}

/// Records that `name` resolves to `address`. Nodes are dialled by address, and `NO_PROXY` may exempt them by name.
pub fn record_resolved(name: &str, address: SocketAddr) {
    if let Some(Some(proxy)) = PROXY.get() {
        proxy.record_resolved(name, address);
    }
}

/// Connects to a node directly or, if that is slow or fails, through the proxy that is [allowed](allow_proxy).
///
/// # Errors
///
/// Neither works. The error names the proxy, without its credentials.
pub async fn connect_to_node(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = match PROXY.get().and_then(Option::as_ref) {
        Some(proxy) => Box::pin(proxy.connect(address)).await?,
        None => dial(address).await?,
    };
    stream.set_nodelay(true).ok();
    Ok(stream)
}

#[derive(Debug)]
struct Proxy {
    env: ProxyEnv,
    /// The addresses of exempt names, newest first.
    exempt: Mutex<VecDeque<SocketAddr>>,
}

impl Proxy {
    fn record_resolved(&self, name: &str, address: SocketAddr) {
        let mut exempt = lock(&self.exempt);
        if self.env.exempts(name) && !exempt.contains(&address) {
            exempt.push_front(address);
            exempt.truncate(RESOLVED_MAX);
        }
    }

    /// Races a direct connection, which has a head start, against the proxy. An exempt address is only dialled directly.
    async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        if self.env.exempts(&address.ip().to_string()) || lock(&self.exempt).contains(&address) {
            return dial(address).await;
        }
        // What the error says about the proxy. Each step updates it, since the timeout may cancel the attempt at any point.
        let mut proxy_problem = String::new();
        let tunnelled = async {
            let server = self
                .env
                .server()
                .inspect_err(|problem| proxy_problem.clone_from(problem))
                .map_err(io::Error::other)?;
            let name = format!("the proxy http://{}/", server.authority);
            proxy_problem = format!("{name} does not respond");
            tunnel(&server, address).await.inspect_err(|error| proxy_problem = format!("{name}: {error}"))
        };
        let race = first_of(vec![dial(address).boxed(), tunnelled.boxed()], HEAD_START);
        // A firewall that drops the direct attempt must not hide the proxy's error.
        let connected = tokio::time::timeout(TIMEOUT, race).await.ok().and_then(Result::ok);
        connected.ok_or_else(|| io::Error::other(format!("no direct connection, and {proxy_problem}")))
    }
}

/// Sends CONNECT. hyper-util's tunnel would not report the status of a refusal.
async fn tunnel(server: &Server, target: SocketAddr) -> io::Result<TcpStream> {
    let ports = server.authority.port_u16().map_or(DEFAULT_PORTS.to_vec(), |port| vec![port]);
    let host = server.authority.host();
    let attempts: Vec<_> = ports.into_iter().map(|port| connect(format!("{host}:{port}"))).collect();
    let mut stream = first_address(attempts).await?;
    let credentials =
        server.credentials.as_ref().map(|encoded| format!("Proxy-Authorization: Basic {encoded}\r\n"));
    let request =
        format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{}\r\n", credentials.unwrap_or_default());
    stream.write_all(request.as_bytes()).await?;
    loop {
        match read_status(&mut stream).await? {
            status if status.is_success() => return Ok(stream),
            status if status.is_informational() => {}
            status => return Err(io::Error::other(format!("CONNECT refused with status {status}"))),
        }
    }
}

/// Reads the head of a response, and returns its status. Reads byte by byte, because what follows belongs to the tunnel.
async fn read_status(stream: &mut TcpStream) -> io::Result<StatusCode> {
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if head.len() == RESPONSE_MAX {
            return Err(io::Error::other("its response is too large"));
        }
        head.push(stream.read_u8().await?);
    }
    let status_line = head.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
    let mut response = httparse::Response::new(&mut []);
    let status = response.parse(status_line).ok().and_then(|_| StatusCode::from_u16(response.code?).ok());
    status.ok_or_else(|| io::Error::other("its response is not HTTP"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::proxy_env::tests::env;
    use tokio::net::{TcpListener, TcpSocket};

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
            let env =
                env(&[("https_proxy", &format!("http://ada:{password}@{proxy}")), ("no_proxy", exempt)]);
            let proxy = Proxy { env, exempt: Mutex::default() };
            proxy.record_resolved("c1.corp.test", target.local_addr().unwrap());
            proxy.connect(target.local_addr().unwrap()).await
        };
        assert_eq!(connect("s3cret", "example.org").await.unwrap().peer_addr().unwrap(), proxy);
        for exempt in ["127.0.0.0/8", "corp.test"] {
            assert_eq!(connect("s3cret", exempt).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        }
        let refused = connect("wr0ng", "").await.unwrap_err().to_string();
        assert!(refused.contains(&proxy.to_string()) && refused.contains("status 407"), "{refused}");
        assert!(!refused.contains("wr0ng"), "{refused}");
    }
}
