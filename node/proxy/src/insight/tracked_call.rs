//! What is learned about one call on its way. The server and the router fill in a [`TrackedCall`], and dropping its
//! [`StatsGuard`] counts the call. Until then, the call is in one of these states of [`CallFacts`]:
//!
//! | state | `node` | `queued` | `has_response` |
//! |---|---|---|---|
//! | not yet routed | `None` | `None` | false |
//! | in the queue, to which it may return after an attempt | `None` | set | false |
//! | at an instance | set | either | false |
//! | responding | set | either | true |
//!
//! An ended call gets five verdicts, because they answer different questions:
//!
//! | verdict | question | used for |
//! |---|---|---|
//! | `code` | which status has ended the call? | its record, unless that shows an HTTP status |
//! | `outcome` | what has caused that end? | `failed` and `is_success`; metrics by method and spans, through `release` |
//! | `error` | under which name is it listed as an error? | the counts of errors; taps and logs that want only errors |
//! | `failed` | is the service or the cluster at fault? | a row's `failed`, from which problems are judged; unserved calls |
//! | `is_success` | was the caller served? | `result` in the metrics by service; a row's last success |
//!
//! So a service's NOT_FOUND is an error, but also a success. A denied call is an error, and is neither failed nor a success.
//!
//! A call whose caller has waited in vain and then left is also *unanswered*. Only the instance's node knows whether the server is
//! at fault, so `stats::verdict` decides whether such a call has failed.

use super::{Insight, LoggedCall};
use crate::{
    stats::{Key, NOWHERE, Table, Window, durations},
    upstream::hang_up,
};
use http::{HeaderMap, HeaderName, HeaderValue};
use p2p_auth::{Caller, SERVED_BY};
use p2p_config::InstanceName;
use p2p_proto::v1::{CallRecord, Denial, StatsRow};
use p2p_telemetry::code_label;
use p2p_transport::{
    error::{ERROR_DOMAIN, Fault, Reason, call_outcome},
    http_call,
    lookup::Lookup as _,
    status, tcp,
};
use p2p_types::{
    MethodPath, NodeId, lock,
    method::StreamingKind,
    outcome::{CallOutcome, MIN_TIMEOUT, http_error_name},
};
use std::{
    sync::{Arc, Mutex, Weak},
    time::{Duration, Instant, SystemTime},
};
use tonic::{Code, body::Body};
use tonic_types::StatusExt as _;

/// Response header: the instance that has served the call, unless it is its node's default one.
pub(crate) const INSTANCE: HeaderName = HeaderName::from_static("p2p-instance");

/// The caller of a call whose credentials were refused.
const UNKNOWN_CALLER: &str = "(unauthenticated)";
/// The reason of a call whose TCP connection goes on in another call.
const DETACHED: &str = "DETACHED";
/// A client's own timer may cancel a call this much before the node's, plus a fiftieth for rounding.
const CLIENT_TIMER_LEAD: Duration = Duration::from_millis(10);
/// The maximum length of a recorded HTTP path, in bytes.
const PATH_MAX: usize = 512;

/// The record of one call in flight, which the server and the router fill in.
#[derive(Debug)]
pub(crate) struct TrackedCall {
    path: MethodPath,
    streaming: StreamingKind,
    call_id: Option<HeaderValue>,
    began: Instant,
    facts: Mutex<CallFacts>,
}

/// What has been learned about a call so far.
#[derive(Debug, Default)]
struct CallFacts {
    caller: Option<Arc<str>>,
    deadline: Option<Instant>,
    /// Whether the call carries a TCP connection.
    tcp: bool,
    /// Whether it resumes a connection that was counted before.
    is_resumed: bool,
    is_long_poll: bool,
    /// When it first waited for its `queue_timeout`.
    queued: Option<Instant>,
    /// Whether its client has cut the request off while it waited.
    is_abandoned: bool,
    attempts: u32,
    has_response: bool,
    /// When its server began the response. For a TCP connection, only bytes are an answer.
    answered: Option<Instant>,
    /// For a TCP connection: since when its client has waited for bytes of the server.
    awaits_bytes_since: Option<Instant>,
    /// Whether it is in its rows already, as a TCP connection whose client has closed its side without an answer.
    is_counted_unanswered: bool,
    /// The node of the latest attempt, or of the response; `None` before any attempt, and in the queue.
    node: Option<NodeId>,
    /// `NODE/INSTANCE`, if that has a name.
    instance: Option<String>,
    /// The status that has ended the call; `None` if there is none yet, or the caller has left without one.
    code: Option<Code>,
    /// Why a node has ended the call, if a node has.
    reason: Option<&'static str>,
    /// The error, if a node has denied the call.
    denial: Option<Box<str>>,
    outcome: Option<CallOutcome>,
    http: Option<Box<HttpFacts>>,
    /// Set if the access log follows the call as a connection or stream.
    logged_call: Weak<LoggedCall>,
}

/// What is known of a request to an HTTP service.
#[derive(Debug, Default)]
struct HttpFacts {
    /// Without the query, which may hold secrets.
    path: String,
    status: Option<u16>,
    /// A WebSocket, or server-sent events.
    is_stream: bool,
}

/// How a call has ended.
struct CallEnd {
    code: Code,
    outcome: CallOutcome,
    /// The name of its status, unless that is a success.
    error: Option<&'static str>,
    is_stream: bool,
}

impl CallEnd {
    /// The end of a call that has `waited` in the queue, and was still there. If its caller has cancelled it after so long that
    /// it counts as failed, its error is UNAVAILABLE.
    fn in_queue(self, waited: Duration) -> Self {
        let outcome = self.outcome.in_queue(waited);
        let is_unserved = outcome.class().failed && self.code == Code::Cancelled;
        Self {
            outcome,
            error: if is_unserved { Some(code_label(Code::Unavailable)) } else { self.error },
            ..self
        }
    }

    /// Whether the caller was served: the call has no error, the service itself has rejected the request, or the caller has left
    /// a stream or a response. Callers that are denied, or give up on a hung server, are not served, although no call fails.
    fn is_success(&self, facts: &CallFacts) -> bool {
        let is_rejected_by_service = self.outcome == CallOutcome::ClientError && facts.reason.is_none();
        let has_caller_left =
            self.outcome == CallOutcome::Cancelled && (self.is_stream || facts.has_response);
        self.error.is_none() || is_rejected_by_service || has_caller_left
    }
}

impl CallFacts {
    /// The status of an HTTP server, unless a node has cut its response. An end that the client or the server has chosen keeps
    /// the status: a client need not read the whole response (no code, or CANCELLED), and either side may reset an upgraded
    /// connection such as a WebSocket (ABORTED).
    fn http_status(&self) -> Option<u16> {
        let status = self.http.as_ref()?.status?;
        let is_cut_by_node = !matches!(self.code, None | Some(Code::Ok | Code::Cancelled | Code::Aborted));
        if is_cut_by_node { None } else { Some(status) }
    }

    /// Who has ended the call, as its record names them.
    fn ended_by(&self) -> &'static str {
        if self.http_status().is_some() {
            return "service";
        }
        if self.code.is_none() {
            return "caller";
        }
        if self.reason.is_some() { "node" } else { "service" }
    }

    /// Since when the call has waited in the queue, if it is still there.
    fn in_queue_since(&self) -> Option<Instant> {
        if self.node.is_some() { None } else { self.queued }
    }

    /// Whether the call is at no instance, or its last attempt has reached none.
    fn lacks_instance(&self) -> bool {
        let reasons = [
            Reason::NoProvider,
            Reason::NotProvided,
            Reason::ProviderBusy,
            Reason::ProviderUnreachable,
            Reason::ShuttingDown,
        ];
        self.node.is_none() || reasons.iter().any(|reason| self.reason == Some(reason.row().label))
    }

    /// Whether this is a TCP connection that its client or server has ended, rather than a node or the network.
    fn is_tcp_ended_by_a_program(&self) -> bool {
        self.tcp && self.in_queue_since().is_none() && self.code.is_none_or(tcp::is_program_close)
    }

    /// The outcome of a call that ends with `code`.
    fn outcome_of(&self, code: Code) -> CallOutcome {
        // Before any attempt, these codes mean the caller's own limit, or its malformed request.
        if self.attempts == 0 && matches!(code, Code::ResourceExhausted | Code::Internal) {
            return CallOutcome::Denied;
        }
        self.outcome.unwrap_or(CallOutcome::of_status(code))
    }

    /// Sets `instance` from the header value `name` and the current node, also in the access log. Without a valid name, it is
    /// cleared.
    fn set_instance(&mut self, name: Option<&HeaderValue>) {
        let name = name.and_then(|name| name.to_str().ok()?.parse::<InstanceName>().ok());
        if let Some(logged_call) = self.logged_call.upgrade()
            && let Some(node) = &self.node
        {
            logged_call.record_instance(node, name.as_ref().map_or("", InstanceName::as_str));
        }
        self.instance = match (&self.node, name) {
            (Some(node), Some(name)) => Some([node.as_str(), name.as_str()].join("/")),
            (None, _) | (_, None) => None,
        };
    }
}

impl TrackedCall {
    pub(super) fn new(
        path: MethodPath,
        streaming: StreamingKind,
        call_id: Option<HeaderValue>,
        began: Instant,
    ) -> Self {
        Self { path, streaming, call_id, began, facts: Mutex::default() }
    }

    /// Tells `logged_call` from now on at which instance the call is.
    pub(super) fn report_to(&self, logged_call: &Arc<LoggedCall>) {
        lock(&self.facts).logged_call = Arc::downgrade(logged_call);
    }

    /// Records an attempt at `node`. The `instance` is known only if it is at this node.
    pub(crate) fn record_attempt(&self, node: &NodeId, instance: Option<&HeaderValue>) {
        let mut facts = lock(&self.facts);
        facts.attempts += 1;
        facts.node = Some(node.clone());
        facts.set_instance(instance);
    }

    /// Records that the call waits in the queue. Until its next attempt, it is attributed to no instance.
    pub(crate) fn record_queued(&self) {
        let mut facts = lock(&self.facts);
        facts.queued.get_or_insert_with(Instant::now);
        facts.node = None;
        facts.instance = None;
        facts.has_response = false;
        facts.answered = None;
    }

    /// Records that the client has given up, whatever status it is still sent.
    pub(crate) fn record_abandoned(&self) {
        lock(&self.facts).is_abandoned = true;
    }

    /// Marks the call as a stream, whose duration and deadline say nothing about the service.
    pub(crate) fn record_long_poll(&self) {
        lock(&self.facts).is_long_poll = true;
    }

    /// Records the response that the caller gets, which need not be that of the last attempt.
    pub(crate) fn record_response(&self, node: &NodeId, headers: &HeaderMap) {
        let mut facts = lock(&self.facts);
        facts.node = Some(node.clone());
        facts.has_response = true;
        let is_made_by_node = status::code(headers).is_some() && reason_in(headers).is_some();
        facts.answered = if facts.tcp || is_made_by_node { None } else { Some(Instant::now()) };
        facts.set_instance(headers.value(INSTANCE));
        if let Some(http) = &mut facts.http {
            http.status = http_call::status(headers).map(|status| status.as_u16());
            http.is_stream = http_call::is_endless(headers);
        }
    }

    /// Applies `change` to the rows of this call in `table`: the rows of its method, its instance and its caller.
    pub(super) fn update_rows(&self, table: &mut Table, change: impl Fn(&mut StatsRow)) {
        let facts = lock(&self.facts);
        table.update(self.key(&facts), |row| {
            row.tcp = facts.tcp;
            row.http = facts.http.is_some();
            change(row);
        });
    }

    /// Counts the call in `table` if a node has denied it. `entry_node` is the node at which it has entered.
    fn count_denial(&self, table: &mut Table, entry_node: &NodeId) {
        let facts = lock(&self.facts);
        if let Some(reason) = &facts.denial {
            let denial = Denial { entry_node: entry_node.to_string(), reason: reason.to_string() };
            table.record_denial(self.key(&facts), &denial);
        }
    }

    fn key<'a>(&'a self, facts: &'a CallFacts) -> Key<'a> {
        let instance = facts.instance.as_deref().or(facts.node.as_ref().map(NodeId::as_str));
        let caller = facts.caller.as_deref().unwrap_or(UNKNOWN_CALLER);
        let names = [self.path.method(), instance.unwrap_or(NOWHERE), caller];
        Key { service: self.path.service(), names }
    }

    /// Whether the call may rightly stay open: a long poll, an endless HTTP response, or a streaming method.
    fn is_stream(&self, facts: &CallFacts) -> bool {
        if facts.is_long_poll {
            return true;
        }
        match &facts.http {
            Some(http) => http.is_stream,
            None => !matches!(self.streaming, StreamingKind::Unary | StreamingKind::Unspecified),
        }
    }

    /// When the call began, if it already shows that its service works: its response has begun, whatever its kind, or it is a
    /// stream that an instance has taken. The statistics treat that as a success, since a connection pool may end no call for a
    /// long time.
    pub(super) fn stream_opened(&self) -> Option<Instant> {
        let facts = lock(&self.facts);
        let is_stream_at_instance = facts.node.is_some() && self.is_stream(&facts);
        if facts.has_response || is_stream_at_instance { Some(self.began) } else { None }
    }

    /// When its server began the response, if it has.
    pub(super) fn answered(&self) -> Option<Instant> {
        lock(&self.facts).answered
    }

    /// Whether the call is at an instance, and has waited for an answer so long that its caller would not be leaving early.
    pub(super) fn is_waiting(&self, now: Instant) -> bool {
        let facts = lock(&self.facts);
        if facts.node.is_none() || facts.is_long_poll {
            return false;
        }
        if facts.tcp {
            return facts.awaits_bytes_since.is_some_and(|since| now - since >= MIN_TIMEOUT);
        }
        facts.answered.is_none() && !self.is_stream(&facts) && now - self.began >= MIN_TIMEOUT
    }

    /// Records that the client of a TCP connection has closed its side. Returns whether that leaves the connection unanswered. A
    /// frozen server never closes the other side, so the statistics cannot wait for the end of the call.
    fn record_client_close(&self, now: Instant) -> bool {
        let is_waiting = self.is_waiting(now);
        let mut facts = lock(&self.facts);
        let is_unanswered = is_waiting && !facts.is_counted_unanswered;
        facts.awaits_bytes_since = None;
        facts.is_counted_unanswered |= is_unanswered;
        is_unanswered
    }

    /// Records that `bytes` of a TCP connection pass at `now`, or none if that direction has ended. Returns whether the
    /// connection has become unanswered.
    fn record_bytes(&self, is_request: bool, bytes: usize, now: Instant) -> bool {
        if bytes == 0 {
            return is_request && self.record_client_close(now);
        }
        let mut facts = lock(&self.facts);
        if is_request {
            facts.awaits_bytes_since.get_or_insert(now);
        } else {
            facts.awaits_bytes_since = None;
        }
        false
    }

    /// How the call is judged if it ends at `now`. The call of an HTTP response is OK whatever its HTTP status, so that status
    /// decides instead. For a TCP connection, a close or a reset by its own programs is the ordinary end.
    fn end(&self, now: Instant) -> CallEnd {
        let facts = lock(&self.facts);
        let is_stream = self.is_stream(&facts);
        if let Some(status) = facts.http_status() {
            return CallEnd {
                code: Code::Ok,
                outcome: CallOutcome::of_http(status),
                error: http_error_name(status),
                is_stream,
            };
        }
        if facts.is_tcp_ended_by_a_program() {
            return CallEnd { code: Code::Ok, outcome: CallOutcome::Success, error: None, is_stream };
        }
        let code = match facts.code {
            Some(code) => code,
            None => self.code_of_cancellation(facts.deadline, now),
        };
        let outcome = facts.outcome_of(code);
        let timeout = facts.deadline.map(|deadline| deadline - self.began);
        // Clients open a stream again, so its end by a restart or a drain is no error of the service.
        let is_planned = (is_stream || facts.is_resumed) && outcome == CallOutcome::Planned;
        let error = if code == Code::Ok || is_planned { None } else { Some(code_label(code)) };
        let end = CallEnd { code, outcome: outcome.with_timeout(timeout, is_stream), error, is_stream };
        match facts.in_queue_since() {
            Some(since) => end.in_queue(now - since),
            None => end,
        }
    }

    /// The status of a call that its client leaves at `now`. Shortly before the `deadline`, the client's own timer has fired.
    fn code_of_cancellation(&self, deadline: Option<Instant>, now: Instant) -> Code {
        let Some(deadline) = deadline else { return Code::Cancelled };
        let tolerance = CLIENT_TIMER_LEAD + (now - self.began) / 50;
        if now + tolerance >= deadline { Code::DeadlineExceeded } else { Code::Cancelled }
    }

    /// The record of the call for taps and the access log. `entry_node` is the node at which it has entered.
    fn record(&self, entry_node: &NodeId, code: Code, duration: Duration) -> CallRecord {
        let facts = lock(&self.facts);
        CallRecord {
            time: Some(SystemTime::now().into()),
            caller: facts.caller.as_deref().unwrap_or(UNKNOWN_CALLER).to_owned(),
            entry_node: entry_node.to_string(),
            method: self.path.to_string(),
            node: facts.node.as_ref().map(NodeId::to_string).unwrap_or_default(),
            instance: facts
                .instance
                .as_ref()
                .and_then(|instance| instance.split('/').nth(1))
                .unwrap_or_default()
                .to_owned(),
            status: facts
                .http_status()
                .map_or_else(|| code_label(code).to_owned(), |status| format!("HTTP {status}")),
            http_status: facts.http.as_ref().and_then(|http| http.status).unwrap_or_default().into(),
            http_path: facts.http.as_ref().map(|http| http.path.clone()).unwrap_or_default(),
            source: facts.ended_by().to_owned(),
            reason: facts.reason.unwrap_or_default().to_owned(),
            duration_seconds: duration.as_micros() as f64 / 1e6,
            attempts: facts.attempts,
            call_id: self.call_id.as_ref().and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned(),
        }
    }
}

/// The reason that a node has given in the status of `headers`. Only a known [`Reason`] is accepted, since a service could put
/// any text there.
pub(crate) fn reason_in(headers: &HeaderMap) -> Option<Reason> {
    let info = status::read(headers)?.get_details_error_info().filter(|info| info.domain == ERROR_DOMAIN)?;
    let reason = Reason::ALL.into_iter().find(|reason| reason.row().label == info.reason)?;
    // With `SERVED_BY`, a service has responded, and may have passed on the status of a call of its own. Such a status is a
    // node's only if its reason says that the node has replaced the response.
    let replaces_a_response =
        [Reason::UpstreamInvalid, Reason::HeadersTooLarge, Reason::ProviderLost].contains(&reason);
    if headers.contains_key(SERVED_BY) && !replaces_a_response {
        return None;
    }
    Some(reason)
}

/// A call in flight. It is counted when this is dropped.
#[derive(Debug)]
pub struct StatsGuard {
    pub(super) insight: Arc<Insight>,
    pub(super) tracked_call: Arc<TrackedCall>,
    pub(super) shard: usize,
    /// Its key in the `in_flight` of its shard.
    pub(super) slab_key: usize,
    /// The time of its end, if [`Self::release`] has set one; otherwise that is the time of the drop.
    pub(super) ended: Option<Instant>,
}

impl StatsGuard {
    /// Records who calls.
    pub fn record_caller(&self, caller: &Caller) {
        lock(&self.tracked_call.facts).caller =
            Some(caller.subject().map_or_else(|| caller.name().into(), |subject| subject.shared()));
    }

    /// Records that the call resumes a TCP connection. It then counts only if it fails.
    pub fn record_resumed(&self) {
        lock(&self.tracked_call.facts).is_resumed = true;
    }

    /// Records that the call with `headers` is a request to an HTTP service.
    pub fn record_http_request(&self, headers: &HeaderMap) {
        let path = http_call::path(headers).unwrap_or_default();
        let path = path[..path.floor_char_boundary(PATH_MAX)].to_owned();
        lock(&self.tracked_call.facts).http = Some(Box::new(HttpFacts { path, ..HttpFacts::default() }));
    }

    /// Lets the router record its attempts for `request`.
    pub fn attach_to(&self, request: &mut http::Request<Body>, deadline: Option<tokio::time::Instant>) {
        lock(&self.tracked_call.facts).deadline = deadline.map(tokio::time::Instant::into_std);
        request.extensions_mut().insert(self.tracked_call.clone());
    }

    /// Counts the bytes in the `body` of a TCP connection's request, or else of its response.
    pub fn count_bytes(&self, body: Body, is_request: bool) -> Body {
        {
            let mut facts = lock(&self.tracked_call.facts);
            // The client of a new connection may wait for a greeting, as with MySQL.
            if !facts.tcp && !facts.is_resumed {
                facts.awaits_bytes_since = Some(self.tracked_call.began);
            }
            facts.tcp = true;
        }
        let insight = self.insight.clone();
        let tracked_call = self.tracked_call.clone();
        let shard = self.shard;
        tcp::counted(body, move |bytes| {
            let instant = Instant::now();
            let is_unanswered = tracked_call.record_bytes(is_request, bytes, instant);
            let now = insight.monotonic_time(instant);
            let [request, response] = if is_request { [bytes as u64, 0] } else { [0, bytes as u64] };
            let responded = (response > 0).then(|| Window::stamp(now));
            let mut shard = lock(&insight.shards[shard]);
            tracked_call.update_rows(shard.ended.at(now), |row| {
                row.request_bytes += request;
                row.response_bytes += response;
                row.last_success_ms = row.last_success_ms.max(responded);
                row.last_answer_ms = row.last_answer_ms.max(responded);
                row.calls += u64::from(is_unanswered);
                row.unanswered += u64::from(is_unanswered);
            });
            shard.unexported.update(tracked_call.path.service(), |total| {
                total.request_bytes += request;
                total.response_bytes += response;
            });
        })
    }

    /// Records the status, if these headers or trailers have one and the client has not given up. A TCP connection whose hang-up
    /// a node has judged to be a failure counts as UNAVAILABLE, whatever its status.
    pub fn record_status(&self, headers: &HeaderMap) {
        let Some(status) = p2p_transport::status::code(headers) else { return };
        let code = Code::from_bytes(status.as_bytes());
        let mut facts = lock(&self.tracked_call.facts);
        if facts.is_abandoned {
            return;
        }
        facts.code = Some(code);
        if facts.tcp && hang_up::has_failed(headers) {
            // 1. The server's hang-up is a failure.
            facts.code = Some(Code::Unavailable);
            facts.outcome = Some(CallOutcome::Reset);
        } else if facts.tcp && tcp::ParkId::of_trailers(headers).is_some() {
            // 2. The connection is parked, and goes on in another call.
            facts.reason = Some(DETACHED);
        } else if code != Code::Ok {
            // 3. Any other error. If a node has caused it, the status has a reason.
            facts.outcome = call_outcome(headers);
            let reason = reason_in(headers);
            facts.reason = reason.map(|reason| reason.row().label);
            if matches!(reason, Some(Reason::Denied | Reason::Unauthenticated)) {
                facts.denial = status::read(headers).map(|status| status.message().into());
            }
        }
    }

    /// Whether an instance may have received the request.
    pub fn is_sent(&self) -> bool {
        lock(&self.tracked_call.facts).node.is_some()
    }

    /// Gives up this reference, and returns the outcome that the call has at `now`. If it is the last reference, the call is
    /// counted as ended at `now`.
    pub fn release(mut self: Arc<Self>, now: Instant) -> CallOutcome {
        if let Some(last) = Arc::get_mut(&mut self) {
            last.ended = Some(now);
        }
        self.tracked_call.end(now).outcome
    }

    /// Records that this node has ended the call.
    pub(crate) fn fail(&self, fault: &Fault) {
        self.record_status(&fault.to_trailers());
    }
}

impl Drop for StatsGuard {
    fn drop(&mut self) {
        let Self { insight, tracked_call, shard, slab_key, ended } = &*self;
        let now = ended.unwrap_or_else(Instant::now);
        let end = tracked_call.end(now);
        let is_success = end.is_success(&lock(&tracked_call.facts));
        let CallEnd { code, outcome, error, is_stream } = end;
        let ended_at = insight.monotonic_time(now);
        let stamp = Some(Window::stamp(ended_at));
        let failed = outcome.class().failed;
        let duration = now - tracked_call.began;
        let bucket = if is_stream { None } else { Some(durations::bucket(duration) as u32) };
        // A resumed connection was counted before, so it counts again only with an error.
        let is_new = error.is_some() || !lock(&tracked_call.facts).is_resumed;
        let is_left_by_caller = outcome == CallOutcome::Cancelled || lock(&tracked_call.facts).tcp;
        let is_unanswered = is_left_by_caller && !failed && tracked_call.is_waiting(now);
        let is_in_rows = lock(&tracked_call.facts).is_counted_unanswered && error.is_none();
        let answered = tracked_call.answered().map(|at| Window::stamp(insight.monotonic_time(at)));

        // 1. Move the call from the calls in flight to the statistics of the last minute.
        let mut shard = lock(&insight.shards[*shard]);
        shard.in_flight.remove(*slab_key);
        tracked_call.update_rows(shard.ended.at(ended_at), |row| {
            if !is_in_rows {
                row.calls += u64::from(is_new || is_unanswered);
                row.unanswered += u64::from(is_unanswered);
            }
            // A timeout may be the word of the provider's node.
            if outcome != CallOutcome::Timeout {
                row.last_answer_ms = row.last_answer_ms.max(answered);
            }
            if failed {
                row.failed += 1;
                row.last_failure_ms = stamp;
            } else if is_success {
                row.last_success_ms = stamp;
            }
            if let Some(error) = error {
                *row.errors.entry(error.to_owned()).or_default() += 1;
            }
            if let Some(bucket) = bucket {
                *row.durations.entry(bucket).or_default() += 1;
            }
        });
        if error.is_some() {
            tracked_call.count_denial(shard.ended.at(ended_at), &insight.node);
        }

        // 2. Add it to the metrics of its service.
        shard.unexported.update(tracked_call.path.service(), |total| {
            if is_success {
                total.successes += u64::from(is_new);
            } else {
                total.failures += u64::from(is_new);
            }
            if let Some(error) = error {
                *total.errors.entry(error).or_default() += 1;
            }
        });
        drop(shard);

        // 3. Count it for deploys if it found no instance, and offer its record to taps and the access log.
        if failed && lock(&tracked_call.facts).lacks_instance() {
            lock(&insight.unserved).add(ended_at, tracked_call.path.service());
        }
        insight.records.offer(error.is_none(), || tracked_call.record(&insight.node, code, duration));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE: Duration = Duration::from_secs(1);

    fn call_at_instance(streaming: StreamingKind, began: Instant) -> TrackedCall {
        let call = TrackedCall::new("shop.Stock/Get".parse().unwrap(), streaming, None, began);
        call.record_attempt(&"w1".parse().unwrap(), None);
        call
    }

    #[test]
    fn an_early_an_answered_and_a_long_polling_call_are_not_waiting() {
        let began = Instant::now();
        let call = call_at_instance(StreamingKind::Unary, began);
        assert!(!call.is_waiting(began + MIN_TIMEOUT / 2));
        assert!(call.is_waiting(began + LATE));
        call.record_long_poll();
        assert!(!call.is_waiting(began + LATE));

        let answered = call_at_instance(StreamingKind::Unary, began);
        answered.record_response(&"w1".parse().unwrap(), &HeaderMap::new());
        assert!(!answered.is_waiting(began + LATE));
    }

    #[test]
    fn a_pooled_connection_is_unanswered_if_its_client_closes_while_it_waits() {
        let began = Instant::now();
        let call = call_at_instance(StreamingKind::Unspecified, began);
        lock(&call.facts).tcp = true;
        call.record_bytes(true, 6, began);
        call.record_bytes(false, 7, began);
        assert!(!call.is_waiting(began + LATE), "it is idle");
        call.record_bytes(true, 6, began + LATE);
        assert!(call.is_waiting(began + 2 * LATE));
        assert!(call.record_bytes(true, 0, began + 2 * LATE));
        assert!(!call.record_bytes(true, 0, began + 3 * LATE), "it counts once");
    }
}
