//! The records of single calls, for taps and the access log. Neither ever makes a call wait.
//!
//! A *tap* streams the calls that match its filters to an admin as they end, as for `p2pctl rpc tap`.

use super::Insight;
use arc_swap::ArcSwap;
use p2p_auth::audit::{self, AuditError};
use p2p_config::Config;
use p2p_proto::v1::{CallRecord, TapRequest, tap_response::Event};
use p2p_telemetry::{
    Metrics,
    lines::{LineCounts, LineWriter},
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{lock, scope::MethodGlob};
use std::{
    cell::LazyCell,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

const TAPS_MAX: usize = 32;
/// The maximum number of records that wait for a tap's reader.
const QUEUED_MAX: usize = 1024;

/// The sending side of a [`Tap`].
#[derive(Debug)]
struct TapSender {
    request: TapRequest,
    methods: Option<MethodGlob>,
    records: mpsc::Sender<CallRecord>,
    /// The records that found the queue full, since the last report of missed records.
    missed: AtomicU64,
}

impl TapSender {
    /// Whether `record` passes the filters of the tap. A caller matches by its full name, or by the last part of the name.
    fn wants(&self, record: &CallRecord) -> bool {
        let TapRequest { caller, slower_than_seconds, .. } = &self.request;
        let short_name = record.caller.rsplit([':', '/']).next();
        self.methods.as_ref().is_none_or(|glob| glob.matches(&record.method))
            && record.duration_seconds >= *slower_than_seconds
            && (caller.is_empty() || *caller == record.caller || short_name == Some(caller))
    }

    /// Queues `record`, or counts it as missed: no call waits for a slow reader.
    fn send(&self, record: &CallRecord) {
        if let Ok(permit) = self.records.try_reserve() {
            permit.send(record.clone());
        } else {
            self.missed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// An open access log.
#[derive(Debug)]
pub struct AccessLog {
    writer: LineWriter,
    errors_only: bool,
}

#[derive(Clone, Debug, Default)]
struct Readers {
    log: Option<Arc<AccessLog>>,
    taps: Vec<Arc<TapSender>>,
}

#[derive(Debug)]
pub(super) struct Records {
    readers: ArcSwap<Readers>,
    /// One permit for each tap that may still be opened.
    tap_permits: Arc<Semaphore>,
    lines: LineCounts,
    /// Whether the access log takes `event` lines. Calls read this, which costs less than loading `readers`.
    logs_events: AtomicBool,
    /// The `start` line, until an access log has taken it. The log may be opened long after the start.
    pending_start: Mutex<Option<String>>,
}

impl Records {
    pub(super) fn new(metrics: &Metrics) -> Self {
        let lines = LineCounts::default();
        lines.register(metrics, "access_log_lines", "the access log");
        Self {
            readers: ArcSwap::default(),
            tap_permits: Arc::new(Semaphore::new(TAPS_MAX)),
            lines,
            logs_events: AtomicBool::new(false),
            pending_start: Mutex::default(),
        }
    }

    fn change(&self, change: impl Fn(&mut Readers)) {
        self.readers.rcu(|readers| {
            let mut readers = Readers::clone(readers);
            change(&mut readers);
            readers
        });
    }

    /// Writes a `line` with an `event` to the access log, unless that takes only errors.
    pub(super) fn write_event(&self, line: &str) {
        let readers = self.readers.load();
        if let Some(log) = &readers.log
            && !log.errors_only
        {
            log.writer.write(line);
        }
    }

    /// Writes the `start` line now, or as soon as an access log takes it.
    pub(super) fn write_start(&self, line: String) {
        let mut pending_start = lock(&self.pending_start);
        if self.logs_events.load(Ordering::Relaxed) {
            self.write_event(&line);
        } else {
            *pending_start = Some(line);
        }
    }

    /// Passes the record of a call to the access log and the taps. The record is built only if one of them may want it.
    pub(super) fn offer(&self, is_ok: bool, record: impl FnOnce() -> CallRecord) {
        let readers = self.readers.load();
        let record = LazyCell::new(record);
        if let Some(log) = &readers.log {
            let is_left_out = is_ok && log.errors_only;
            if !is_left_out {
                let line = serde_json::to_string(&*record).expect("texts and numbers are JSON") + "\n";
                log.writer.write(&line);
            }
        }
        for tap in &readers.taps {
            let is_left_out = is_ok && tap.request.errors;
            if !is_left_out && tap.wants(&record) {
                tap.send(&record);
            }
        }
    }
}

/// The calls of this node that end from now on.
#[derive(Debug)]
pub struct Tap {
    insight: Arc<Insight>,
    tap_sender: Arc<TapSender>,
    records: mpsc::Receiver<CallRecord>,
    _permit: OwnedSemaphorePermit,
}

impl Tap {
    /// The next call, or how many were left out.
    pub async fn next(&mut self) -> Option<Event> {
        match self.tap_sender.missed.swap(0, Ordering::Relaxed) {
            0 => self.records.recv().await.map(Event::Call),
            missed => Some(Event::Missed(missed)),
        }
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        self.insight.records.change(|readers| readers.taps.retain(|tap| !Arc::ptr_eq(tap, &self.tap_sender)));
    }
}

impl Insight {
    /// Begins to tap the calls that `request` selects.
    pub fn tap(self: &Arc<Self>, request: TapRequest) -> Result<Tap, Fault> {
        let mut methods = None;
        if !request.methods.is_empty() {
            let glob = request.methods.parse::<MethodGlob>();
            methods = Some(glob.map_err(|error| Fault::new(Reason::InvalidArgument, error.to_string()))?);
        }
        let full = |_| Fault::new(Reason::TooManyCalls, format!("{TAPS_MAX} taps are open at {}", self.node));
        let permit = self.records.tap_permits.clone().try_acquire_owned().map_err(full)?;
        let (sender, records) = mpsc::channel(QUEUED_MAX);
        let tap_sender = Arc::new(TapSender { request, methods, records: sender, missed: AtomicU64::new(0) });
        self.records.change(|readers| readers.taps.push(tap_sender.clone()));
        Ok(Tap { insight: self.clone(), tap_sender, records, _permit: permit })
    }

    /// Opens the access log of `config`. It blocks.
    pub fn open_log(&self, config: &Config) -> Result<Option<AccessLog>, AuditError> {
        let Some(target) = &config.access_log else { return Ok(None) };
        let writer = audit::open("the access log", "access_log", target, self.records.lines.clone())?;
        Ok(Some(AccessLog { writer, errors_only: config.access_log_errors_only }))
    }

    /// Replaces the access log.
    pub fn log_to(&self, log: Option<AccessLog>) {
        let logs_events = log.as_ref().is_some_and(|log| !log.errors_only);
        let log = log.map(Arc::new);
        let mut pending_start = lock(&self.records.pending_start);
        self.records.change(|readers| readers.log.clone_from(&log));
        // The start comes first, or a reader would take it for the end of the connections before it.
        if logs_events && let Some(line) = pending_start.take() {
            self.records.write_event(&line);
        }
        self.records.logs_events.store(logs_events, Ordering::Relaxed);
    }

    /// Whether the access log has lines for the opening and the end of connections and streams.
    pub fn logs_connections(&self) -> bool {
        self.records.logs_events.load(Ordering::Relaxed)
    }

    /// Waits until the access log is written, for at most a second.
    pub async fn flush(&self) {
        let Some(log) = self.records.readers.load().log.clone() else { return };
        if !tokio::task::spawn_blocking(move || log.writer.flush()).await.unwrap_or_default() {
            p2p_types::warn!("the access log was not written completely");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_types::method::StreamingKind;

    #[tokio::test]
    async fn a_tap_that_is_not_read_reports_how_many_calls_it_has_missed() {
        let insight = Arc::new(Insight::new("w1".parse().unwrap(), &Metrics::default()));
        let request = TapRequest { methods: "shop.Stock/*".to_owned(), ..TapRequest::default() };
        let mut tap = insight.tap(request).unwrap();
        for path in ["shop.Stock/Get", "shop.Orders/Get"].repeat(QUEUED_MAX + 7) {
            drop(insight.track(
                &path.parse().unwrap(),
                StreamingKind::Unary,
                None,
                std::time::Instant::now(),
            ));
        }
        assert_eq!(tap.next().await, Some(Event::Missed(7)));
        assert_eq!(tap.records.len(), QUEUED_MAX);
        drop(tap);
        assert!(insight.records.readers.load().taps.is_empty());
    }
}
