//! The pool of connections to an upstream.
//!
//! A connection is *silent* if it stops responding. That may be the fault of the connection alone, as when a firewall has
//! forgotten it. So a second connection is dialled, and the process is blamed only if that one does not respond either.

use super::{
    dial::{DialError, Dialler},
    http_client::HttpClient,
    mysql_login::MySqlLogins,
    own::OwnAddresses,
};
use crate::upstream::{
    Settings,
    hosting::{PendingCheck, PendingRequest},
    problem::Problem,
};
use p2p_config::{
    UpstreamAddress,
    service::{HealthUrl, UpstreamTarget},
};
use p2p_transport::{
    connection::Connection,
    liveness::{Liveness, with_background},
    pool::{Connector, Pool},
};
use p2p_types::Protocol;
use std::{
    future::pending,
    sync::{Arc, Weak, atomic::AtomicBool},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::watch,
    time::sleep,
};

/// How long a second connection may take to respond before the process is blamed for the silence of the first.
const REPLACEMENT_GRACE: Duration = Duration::from_millis(200);
/// How long a probe waits for the server to close its side.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a connection must stay open to show that a server is behind its port.
const CONFIRM_TIME: Duration = Duration::from_millis(300);

pub(crate) type Channel = Arc<Pool<UpstreamConnector>>;

/// The pool of connections to the process of `settings`, without any connection yet.
pub(crate) fn open(settings: &Settings, own: &Arc<OwnAddresses>) -> Result<Channel, Problem> {
    let may_probe = settings.health != p2p_config::HealthCheck::None;
    let dialler = Arc::new(Dialler::new(settings, own.clone())?);
    let health_url = match &settings.health_url {
        Some(url) => Some(HealthEndpoint::new(url.clone(), settings, own)?),
        None => None,
    };
    Ok(Pool::new(UpstreamConnector {
        http: HttpClient::new(dialler.clone()),
        dialler,
        health_url,
        source_changes: own.sources.changes(),
        pending_check: PendingCheck::default(),
        is_check_denied: AtomicBool::new(false),
        mysql_logins: Arc::default(),
        pending_request: PendingRequest::default(),
        may_probe,
        silent_connections: watch::Sender::default(),
    }))
}

/// A health URL with its dialler. The dialler keeps the last known addresses, so that an outage of DNS fails no check.
#[derive(Debug)]
pub(crate) struct HealthEndpoint {
    pub(crate) url: HealthUrl,
    pub(crate) dialler: Arc<Dialler>,
}

impl HealthEndpoint {
    fn new(url: HealthUrl, settings: &Settings, own: &Arc<OwnAddresses>) -> Result<Self, Problem> {
        // A health URL that is only a path is requested from the process itself.
        let dialler = if url.is_relative() {
            Dialler::for_checks(settings, own.clone())?
        } else {
            let server = UpstreamTarget::plain(UpstreamAddress::Tcp(url.server.clone()), Protocol::Http);
            Dialler::at(server, settings)?
        };
        Ok(Self { url, dialler: Arc::new(dialler) })
    }
}

/// Opens the connections of a [`Channel`], and holds what the calls and checks of one upstream share.
#[derive(Debug)]
pub(crate) struct UpstreamConnector {
    pub(crate) dialler: Arc<Dialler>,
    /// The pool of an HTTP service, whose connections are not HTTP/2.
    pub(crate) http: HttpClient,
    pub(crate) health_url: Option<HealthEndpoint>,
    /// A database's health check that has timed out. The next check waits for it, instead of opening another connection.
    pub(crate) pending_check: PendingCheck,
    /// Whether PostgreSQL's `pg_hba.conf` has denied the last check in its protocol.
    pub(crate) is_check_denied: AtomicBool,
    pub(crate) mysql_logins: Arc<MySqlLogins>,
    /// The request that waits for the first response of an HTTP server.
    pub(crate) pending_request: PendingRequest,
    /// Signals each change of the source address since this channel was opened.
    source_changes: watch::Receiver<()>,
    /// Whether connections are monitored for silence. With `health: none`, the process is sent no probes, so they are not.
    may_probe: bool,
    /// The number of silent connections for which no replacement responds, either.
    silent_connections: watch::Sender<usize>,
}

/// Checks that the port which calls use accepts connections.
pub(crate) async fn probe(channel: &Channel, protocol: Protocol) -> Result<(), Problem> {
    if protocol.is_grpc() {
        drop(channel.get(()).await?);
    } else if channel.connector().url().address.is_tls() {
        // Only a handshake shows a wrong CA or an expired certificate.
        let mut stream = channel.connector().dialler.dial_http().await.map_err(Arc::new)?;
        let close = async {
            stream.shutdown().await?;
            // Unread session tickets would reset the connection, which servers log.
            stream.read_u8().await
        };
        tokio::time::timeout(CLOSE_TIMEOUT, close).await.ok();
    } else {
        channel.connector().knock().await?;
    }
    Ok(())
}

/// Makes the next calls dial. Calls in flight finish.
pub(crate) fn reconnect(channel: &Channel) {
    channel.retain(|_| false);
    channel.connector().http.clear();
}

/// Closes the pooled connections whenever the source address changes. Connections from loopback would let clients pass for local,
/// and connections from an address that is gone would hang.
pub(crate) async fn follow_source(channel: &Channel) {
    let mut changes = channel.connector().source_changes.clone();
    while changes.changed().await.is_ok() {
        reconnect(channel);
    }
}

impl UpstreamConnector {
    /// The URL of the process.
    pub(crate) fn url(&self) -> &UpstreamTarget {
        &self.dialler.url
    }

    /// Watches the number of silent connections without a replacement. It is above zero while the process does not respond.
    pub(crate) fn silence(&self) -> watch::Receiver<usize> {
        self.silent_connections.subscribe()
    }

    /// Opens a connection for a TCP service.
    pub(crate) async fn dial_tcp(&self) -> Result<TcpStream, DialError> {
        self.dialler.dial_tcp().await
    }

    /// Tests whether the process accepts connections, by opening and closing one.
    pub(crate) async fn knock(&self) -> Result<(), Arc<DialError>> {
        self.dialler.knock().await.map_err(Arc::new)
    }

    /// Tests whether a full connection stays open briefly, or sends a byte. A proxy without a server behind it closes at once.
    /// A Unix socket only has to accept the connection.
    pub(crate) async fn confirm_port(&self) -> Result<(), Problem> {
        if matches!(self.url().address, p2p_config::UpstreamAddress::Unix(_)) {
            return Ok(self.knock().await?);
        }
        let mut stream = self.dialler.dial_tcp().await.map_err(Arc::new)?;
        match tokio::time::timeout(CONFIRM_TIME, stream.read_u8()).await {
            Ok(Ok(_)) | Err(_) => Ok(()),
            Ok(Err(_)) => Err(Problem::Broken(
                "each connection at once, as a published port does while nothing listens behind it"
                    .to_owned(),
            )),
        }
    }
}

impl Connector for UpstreamConnector {
    type Connection = Connection;
    type Error = DialError;
    type Options = ();

    async fn connect(&self, (): ()) -> Result<Connection, DialError> {
        self.dialler.dial().await
    }

    fn added(channel: &Channel, connection: &Connection) {
        // An idle connection on which the server has reset many streams may refuse new ones, so it makes way for this one.
        channel.retain(|open| !open.is_exhausted());
        if channel.connector().may_probe {
            let pool = Arc::downgrade(channel);
            let liveness = connection.liveness().clone();
            connection.monitor(move || replace_silent(pool.clone(), liveness.clone()));
        }
    }
}

/// Dials until a new connection responds, to replace the silent connection that has this `liveness`. If that takes longer than
/// [`REPLACEMENT_GRACE`], the process itself is reported as silent meanwhile.
async fn replace_silent(pool: Weak<Pool<UpstreamConnector>>, liveness: Arc<Liveness>) {
    let Some(count) = pool.upgrade().map(|pool| pool.connector().silent_connections.clone()) else { return };
    let report_silence = async {
        sleep(REPLACEMENT_GRACE).await;
        let _guard = SilenceGuard::new(count);
        pending().await
    };
    if with_background(report_silence, Pool::restore(pool)).await {
        liveness.replaced.cancel();
    }
}

/// Adds one to [`UpstreamConnector::silence`] until it is dropped.
struct SilenceGuard(watch::Sender<usize>);

impl SilenceGuard {
    fn new(count: watch::Sender<usize>) -> Self {
        count.send_modify(|count| *count += 1);
        Self(count)
    }
}

impl Drop for SilenceGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}
