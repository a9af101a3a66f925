//! Finds a database that lets the node in without a password. The policy would be the only login of such a server.

use crate::{
    database::{
        self, CheckStep,
        mysql::LoginResult::{Accepted, NeedsTls},
    },
    upstream::{
        Settings, UpstreamId,
        connection::channel::{Channel, UpstreamConnector},
        hosting::Hosting,
    },
};
use futures_util::future::join_all;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{Database, PASSWORDLESS};
use std::{collections::BTreeMap, net::IpAddr, time::Duration};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// How long the server's response is awaited. MySQL may delay a denial for much longer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The warning for a server that asks for no password. There is none if the node connects from loopback: the server then trusts
/// its clients as local, which `register` says already.
pub(super) async fn warning(id: &UpstreamId, settings: &Settings, channel: &Channel) -> Option<String> {
    let database = settings.checked_database()?;
    let connector = channel.connector();
    if connector.dialler.source().is_some_and(is_loopback) {
        return None;
    }
    let attempt = async {
        match database {
            Database::MySql => enter_mysql(connector).await,
            Database::Postgres | Database::Redis => enter(database, connector).await,
            Database::Memcached | Database::Amqp => None,
        }
    };
    let source = tokio::time::timeout(RESPONSE_TIMEOUT, attempt).await.ok()??;
    // A host name may have led to loopback.
    if is_loopback(source) {
        return None;
    }
    Some(format!(
        "{id} at {} asks for no password from {source}, so every client that the policy allows gets in without one; {}",
        settings.declared_target(),
        database.how_to_require_password()?
    ))
}

/// The [`warning`] of each upstream in the configuration.
pub(in crate::upstream) async fn configured_warnings(hosting: &Hosting) -> Vec<String> {
    let mut upstreams = Vec::new();
    for hosted in hosting.services().values() {
        if hosted.registrant.is_none() {
            upstreams.push(hosted.upstream.clone());
        }
    }
    let mut attempts = Vec::new();
    for upstream in &upstreams {
        attempts.push(warning(&upstream.id, &upstream.settings, &upstream.channel));
    }
    join_all(attempts).await.into_iter().flatten().collect()
}

/// Refuses a registration because of its `warning`. The fault also carries the settings that the registration would have
/// `dropped`, so that the user sees all that one consent covers.
pub(super) fn refusal(warning: &str, dropped: &BTreeMap<String, String>) -> Fault {
    let json = serde_json::to_string(dropped).expect("a map of strings is JSON");
    Fault {
        metadata: Some(Box::new((PASSWORDLESS, json))),
        ..Fault::new(Reason::Precondition, warning.to_owned())
    }
}

fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

/// Sends the request of a health check. Returns the node's address if the server has let it in.
async fn enter(database: Database, connector: &UpstreamConnector) -> Option<IpAddr> {
    let mut stream = connector.dialler.dial_tcp().await.ok()?;
    let source = stream.local_addr().ok()?.ip();
    stream.write_all(&database::request(database)).await.ok()?;
    let mut response = Vec::with_capacity(database::RESPONSE_MAX);
    while database::next_step(database, &response) == CheckStep::Read {
        if stream.read_buf(&mut response).await.ok()? == 0 {
            return None;
        }
    }
    if database::needs_no_password(database, &response) { Some(source) } else { None }
}

/// [`enter`] for MySQL. If the server demands TLS, a second login uses it.
async fn enter_mysql(connector: &UpstreamConnector) -> Option<IpAddr> {
    for _ in 0..2 {
        let stream = connector.dialler.dial_tcp().await.ok()?;
        let source = stream.local_addr().ok()?.ip();
        let result = connector.mysql_logins.start(stream, Vec::new()).await.ok()?;
        if result == Accepted {
            return Some(source);
        }
        if result != NeedsTls {
            return None;
        }
    }
    None
}
