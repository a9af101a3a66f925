//! The first response of an HTTP server that has no health URL.
//!
//! An open port proves little: gunicorn opens it before it loads the application. So each new process must respond once, with any
//! status, to `HEAD /` or to a client's request. Until then, it is only a last resort.

use super::health::{CheckFailure, Remedy};
use crate::upstream::{
    Settings,
    connection::channel::{self, Channel},
    problem::Problem,
};
use p2p_config::HealthCheck;
use p2p_types::{Protocol, lock};
use std::{sync::Mutex, time::Duration};
use tokio::{task::JoinSet, time::timeout};

/// How long one check waits for the response. It is short, since a new process gets no call until its first check has ended.
const WAIT: Duration = Duration::from_secs(1);

/// The task of the open `HEAD /`, if any. It outlasts checks, so that a slow server gets one request and all the time it needs.
#[derive(Debug, Default)]
pub(crate) struct PendingRequest(Mutex<JoinSet<()>>);

fn is_required(settings: &Settings) -> bool {
    settings.protocol() == Protocol::Http
        && settings.health == HealthCheck::Auto
        && settings.health_url.is_none()
}

/// Passes if the process has responded, or need not. Otherwise makes sure that a request is open, and waits briefly.
pub(super) async fn check(settings: &Settings, channel: &Channel) -> Result<(), CheckFailure> {
    let http = &channel.connector().http;
    if !is_required(settings) || http.has_responded() {
        return Ok(());
    }
    request_unless_pending(channel);
    if timeout(WAIT, http.until_responded()).await.is_ok() {
        return Ok(());
    }
    Err(CheckFailure { remedy: Some(Remedy::CheckOnlyPort), ..Problem::NoResponseYet.into() })
}

fn request_unless_pending(channel: &Channel) {
    let connector = channel.connector();
    let mut pending = lock(&connector.pending_request.0);
    while pending.try_join_next().is_some() {}
    if !pending.is_empty() {
        return;
    }
    let http = connector.http.clone();
    pending.spawn(async move {
        tokio::select! {
            () = http.request_head() => {}
            () = http.until_responded() => {}
        }
    });
}

/// Requires a new response, because another process may listen now. Responses over older connections do not count.
pub(super) fn require_anew(settings: &Settings, channel: &Channel) {
    if !is_required(settings) {
        return;
    }
    let connector = channel.connector();
    // Dropping the set aborts its task.
    *lock(&connector.pending_request.0) = JoinSet::new();
    channel::reconnect(channel);
    connector.http.set_responded(false);
}
