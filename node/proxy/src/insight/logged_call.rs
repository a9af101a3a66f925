//! The `event` lines of the access log, which say who was connected at a given time. The entry node and the provider each write
//! their own, and need nothing from the other's log.
//!
//! | `event` | written when |
//! |---|---|
//! | `open` | a connection or stream has reached an instance; [`Opening`] has the rules |
//! | `close` | its [`LoggedCall`] is dropped. A parked TCP connection keeps that alive, so a restart does not close it |
//! | `start` | the node starts. Every earlier connection has ended, except those that the line lists as `parked` |

use super::{Insight, TrackedCall};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use p2p_auth::Caller;
use p2p_transport::{http_call, status, tcp};
use p2p_types::{MethodPath, NodeId, lock, method::StreamingKind};
use serde::{Deserialize, Serialize};
use std::{
    net::IpAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};
use tokio::task::AbortHandle;
use tonic::body::Body;

/// A call without a schema is taken for a stream once it has lasted this long.
const LASTING: Duration = Duration::from_secs(1);
/// The maximum length of a logged call id, in bytes. Another node may have chosen the id.
const CALL_ID_MAX: usize = 64;

/// When a call is logged as open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// A TCP connection: when its server has accepted it.
    Accepted,
    /// An HTTP request: only if its response is a WebSocket or an event stream.
    EndlessResponse,
    /// A gRPC stream: when it is sent, since its response may not begin before the stream ends.
    Sent,
    /// A gRPC call without a schema: only if it lasts.
    Lasting,
}

/// A call that may be logged as a connection or stream.
#[derive(Clone, Copy, Debug)]
pub struct CallToLog<'a> {
    /// When it counts as open.
    pub opening: Opening,
    /// Its method.
    pub path: &'a MethodPath,
    /// Its id, from its entry node.
    pub call_id: &'a HeaderValue,
    /// Who calls.
    pub caller: &'a Caller,
    /// The client's address, if the call is forwarded and its entry node has reported that.
    pub reported_address: Option<IpAddr>,
}

/// The fields of both `open` and `close`. The next process reads them after a restart, and it may be of another release.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Description {
    call_id: String,
    caller: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    token_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    client_address: Option<IpAddr>,
    entry_node: String,
    method: String,
    /// Empty until the first attempt.
    node: String,
    instance: String,
    /// The fields for which this node has only the word of the entry node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    claimed: Vec<String>,
}

impl Description {
    fn of(call: CallToLog<'_>, own_node: &NodeId) -> Self {
        let caller = call.caller;
        let call_id = call.call_id.to_str().unwrap_or_default();
        let mut description = Self {
            call_id: call_id.chars().take(CALL_ID_MAX).collect(),
            caller: caller.name(),
            token_id: caller.token().map(|token| token.holder.jti.to_string()),
            client_address: Some(caller.address),
            entry_node: own_node.to_string(),
            method: call.path.to_string(),
            ..Self::default()
        };
        let Some(entry_node) = &caller.forwarded_by else { return description };
        description.entry_node = entry_node.to_string();
        description.client_address = call.reported_address;
        description.claimed.push("call_id".to_owned());
        // The provider verifies a token itself.
        if caller.token().is_none() {
            description.claimed.push("caller".to_owned());
        }
        if call.reported_address.is_some() {
            description.claimed.push("client_address".to_owned());
        }
        description
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ByteCounts {
    request_bytes: u64,
    response_bytes: u64,
}

#[derive(Serialize)]
#[serde(tag = "event", rename_all = "lowercase")]
enum Event<'a> {
    Open {
        #[serde(flatten)]
        description: &'a Description,
    },
    Close {
        #[serde(flatten)]
        description: &'a Description,
        #[serde(flatten)]
        bytes: ByteCounts,
    },
    Start {
        node: &'a str,
        parked: Vec<String>,
    },
}

impl Event<'_> {
    /// The line for this event, which happens now.
    fn into_line(self) -> String {
        #[derive(Serialize)]
        struct Line<'a> {
            time: String,
            #[serde(flatten)]
            event: Event<'a>,
        }
        let time = prost_types::Timestamp::from(SystemTime::now()).to_string();
        serde_json::to_string(&Line { time, event: self }).expect("texts and numbers are JSON") + "\n"
    }
}

/// An open connection, as a process leaves it to the next one.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    description: Description,
    bytes: ByteCounts,
}

#[derive(Debug, Default)]
struct Progress {
    /// Where the lines go. `None` once another call or process has taken the connection over, and for an inherited connection
    /// until [`Insight::log_start`].
    insight: Option<Arc<Insight>>,
    description: Description,
    opens_when_sent: bool,
    is_open: bool,
}

impl Progress {
    fn open(&mut self) {
        if !self.is_open
            && let Some(insight) = &self.insight
        {
            self.is_open = true;
            insight.records.write_event(&Event::Open { description: &self.description }.into_line());
        }
    }
}

/// A connection or stream in the access log. If it was logged as open, dropping it logs its end.
#[derive(Debug)]
pub struct LoggedCall {
    opening: Opening,
    progress: Mutex<Progress>,
    /// Shared with the request's body, which may outlive the call and must not delay its `close`.
    request_bytes: Arc<AtomicU64>,
    response_bytes: AtomicU64,
    /// The timer of [`Opening::Lasting`].
    timer: OnceLock<AbortHandle>,
}

impl Insight {
    /// Follows `call` for the access log. Its `request` gets its bytes counted, and lets the router report where it goes.
    pub fn log_call(self: &Arc<Self>, call: CallToLog<'_>, request: &mut Request<Body>) -> Arc<LoggedCall> {
        let progress = Progress {
            insight: Some(self.clone()),
            description: Description::of(call, &self.node),
            opens_when_sent: call.opening == Opening::Sent,
            is_open: false,
        };
        let logged_call = LoggedCall::new(call.opening, progress);
        // A provider keeps no statistics, so its calls are not tracked yet.
        let tracked_call = request.extensions_mut().get_or_insert_with(|| {
            Arc::new(TrackedCall::new(call.path.clone(), StreamingKind::Unspecified, None, Instant::now()))
        });
        tracked_call.report_to(&logged_call);

        let request_bytes = logged_call.request_bytes.clone();
        let body = std::mem::take(request.body_mut());
        *request.body_mut() = counted(body, call.opening, move |bytes| {
            request_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        });
        if call.opening == Opening::Lasting {
            logged_call.open_if_lasting();
        }
        logged_call
    }

    /// Logs that this process has started, with the connections that the previous process has left `parked`.
    pub fn log_start<'a>(self: &Arc<Self>, parked: impl Iterator<Item = &'a Arc<LoggedCall>>) {
        let mut call_ids = Vec::new();
        for logged_call in parked {
            let mut progress = lock(&logged_call.progress);
            progress.insight = Some(self.clone());
            call_ids.push(progress.description.call_id.clone());
        }
        self.records.write_start(Event::Start { node: self.node.as_str(), parked: call_ids }.into_line());
    }
}

impl LoggedCall {
    fn new(opening: Opening, progress: Progress) -> Arc<Self> {
        Arc::new(Self {
            opening,
            progress: Mutex::new(progress),
            request_bytes: Arc::default(),
            response_bytes: AtomicU64::new(0),
            timer: OnceLock::new(),
        })
    }

    fn open_if_lasting(self: &Arc<Self>) {
        let logged_call = Arc::downgrade(self);
        let timer = tokio::spawn(async move {
            tokio::time::sleep(LASTING).await;
            let Some(logged_call) = logged_call.upgrade() else { return };
            let mut progress = lock(&logged_call.progress);
            progress.opens_when_sent = true;
            if !progress.description.node.is_empty() {
                progress.open();
            }
        });
        self.timer.get_or_init(|| timer.abort_handle());
    }

    /// Records that the call is at `instance` of `node`. The name is empty for the default instance, or if it is not known yet.
    pub(super) fn record_instance(&self, node: &NodeId, instance: &str) {
        let mut progress = lock(&self.progress);
        progress.description.node = node.to_string();
        instance.clone_into(&mut progress.description.instance);
        if progress.opens_when_sent {
            progress.open();
        }
    }

    /// Logs the call as open if the `headers` of its response make it so. Returns false if the call has nothing more to log
    /// while its response lasts.
    pub fn record_response(&self, headers: &HeaderMap) -> bool {
        // A status in the headers ends the call.
        if status::code(headers).is_some() {
            return false;
        }
        match self.opening {
            Opening::EndlessResponse if !http_call::is_endless(headers) => return false,
            Opening::Accepted | Opening::EndlessResponse => lock(&self.progress).open(),
            Opening::Sent | Opening::Lasting => {}
        }
        true
    }

    /// Counts the bytes in the `body` of the response, and keeps the call open until that body is dropped.
    pub fn follow(self: Arc<Self>, body: Body) -> Body {
        counted(body, self.opening, move |bytes| {
            self.response_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        })
    }

    /// Takes over the id and the bytes of the parked connection `previous`, unless `response` refuses to resume it.
    pub fn resume(&self, previous: &Self, response: &Response<Body>) {
        if status::code(response.headers()).is_some() {
            return;
        }
        let previous_progress = std::mem::take(&mut *lock(&previous.progress));
        if previous_progress.is_open {
            *lock(&self.progress) = previous_progress;
            self.add_bytes(previous.bytes());
        }
    }

    /// The text from which the next process restores this connection with [`Self::inherit`].
    pub fn to_stored(&self) -> String {
        let stored = Stored { description: lock(&self.progress).description.clone(), bytes: self.bytes() };
        serde_json::to_string(&stored).expect("texts and numbers are JSON")
    }

    /// Leaves the `close` line to the next process.
    pub fn hand_over(&self) {
        lock(&self.progress).insight = None;
    }

    /// The open connection that the previous process has `stored`; `None` if the text is empty or invalid.
    pub fn inherit(stored: &str) -> Option<Arc<Self>> {
        let Stored { description, bytes } = serde_json::from_str(stored).ok()?;
        let progress = Progress { description, is_open: true, ..Progress::default() };
        let logged_call = Self::new(Opening::Accepted, progress);
        logged_call.add_bytes(bytes);
        Some(logged_call)
    }

    fn bytes(&self) -> ByteCounts {
        ByteCounts {
            request_bytes: self.request_bytes.load(Ordering::Relaxed),
            response_bytes: self.response_bytes.load(Ordering::Relaxed),
        }
    }

    fn add_bytes(&self, bytes: ByteCounts) {
        self.request_bytes.fetch_add(bytes.request_bytes, Ordering::Relaxed);
        self.response_bytes.fetch_add(bytes.response_bytes, Ordering::Relaxed);
    }
}

impl Drop for LoggedCall {
    fn drop(&mut self) {
        if let Some(timer) = self.timer.get() {
            timer.abort();
        }
        let progress = lock(&self.progress);
        if progress.is_open
            && let Some(insight) = &progress.insight
        {
            let close = Event::Close { description: &progress.description, bytes: self.bytes() };
            insight.records.write_event(&close.into_line());
        }
    }
}

/// Wraps `body`, and calls `count` with the bytes of each frame: for a TCP connection, only those of its payload.
fn counted(body: Body, opening: Opening, count: impl Fn(usize) + Send + 'static) -> Body {
    if opening == Opening::Accepted {
        return tcp::counted(body, count);
    }
    Body::new(body.inspect_frame(move |frame| count(frame.data_ref().map_or(0, bytes::Bytes::len))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_telemetry::Metrics;
    use p2p_types::Principal;

    /// A call that `w1` has forwarded, and that has reached an instance.
    fn forwarded(opening: Opening) -> Arc<LoggedCall> {
        let node: NodeId = "w2".parse().unwrap();
        let insight = Arc::new(Insight::new(node.clone(), &Metrics::default()));
        let mut caller = Caller::of(Principal::Anonymous, [10, 0, 0, 1].into());
        caller.forwarded_by = Some("w1".parse().unwrap());
        let call = CallToLog {
            opening,
            path: &"shop.Stock/Watch".parse().unwrap(),
            call_id: &HeaderValue::from_static("1f"),
            caller: &caller,
            reported_address: None,
        };
        let mut request = Request::new(Body::empty());
        let logged_call = insight.log_call(call, &mut request);
        request.extensions().get::<Arc<TrackedCall>>().unwrap().record_attempt(&node, None);
        logged_call
    }

    fn is_open(logged_call: &LoggedCall) -> bool {
        lock(&logged_call.progress).is_open
    }

    #[test]
    fn a_grpc_stream_is_open_before_its_response_and_a_connection_only_with_it() {
        assert!(is_open(&forwarded(Opening::Sent)));
        let connection = forwarded(Opening::Accepted);
        assert!(!is_open(&connection));
        assert!(connection.record_response(&HeaderMap::new()));
        assert!(is_open(&connection));
    }

    #[test]
    fn an_ordinary_http_request_is_never_open() {
        let request = forwarded(Opening::EndlessResponse);
        assert!(!request.record_response(&HeaderMap::new()));
        assert!(!is_open(&request));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_without_a_schema_is_open_once_it_has_lasted() {
        let call = forwarded(Opening::Lasting);
        tokio::time::sleep(LASTING / 2).await;
        assert!(!is_open(&call));
        tokio::time::sleep(LASTING).await;
        assert!(is_open(&call));
    }

    #[test]
    fn a_provider_does_not_take_the_entry_nodes_address_for_the_clients() {
        let description = lock(&forwarded(Opening::Sent).progress).description.clone();
        assert_eq!(description.client_address, None);
        assert_eq!(description.claimed, ["call_id", "caller"]);
    }
}
