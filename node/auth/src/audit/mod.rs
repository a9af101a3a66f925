//! The audit log: who took which action that changes who may do what, from where, and with what result. One JSON object per
//! line, in a file or on standard error; off unless `audit_log` is set.
//!
//! A line never contains a token, key or join secret: only the caller's name, the method, and a note by the service on what
//! it acted on. A separate thread writes the lines, so that a slow disk delays no call. Lines that the thread cannot queue or
//! write are counted as missing, and an error is logged.

use p2p_config::AuditTarget;
use p2p_telemetry::{
    Metrics,
    lines::{LineCounts, LineWriter},
};
use serde::Serialize;
use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::SystemTime,
};

/// Maximum length of a note, in bytes.
const NOTE_MAX: usize = 1024;

/// The file cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("{log_name} {} cannot be opened: {error}; set {key} to a file in a directory that this user may write to", path.display())]
pub struct AuditError {
    log_name: &'static str,
    key: &'static str,
    path: PathBuf,
    error: io::Error,
}

/// Opens the log `log_name`, whose `target` is the value of `key`.
pub fn open(
    log_name: &'static str,
    key: &'static str,
    target: &AuditTarget,
    counts: LineCounts,
) -> Result<LineWriter, AuditError> {
    LineWriter::open(log_name, target.file(), counts).map_err(|error| AuditError {
        log_name,
        key,
        path: target.path(),
        error,
    })
}

/// The contents of a line.
#[derive(Clone, Debug, Default, Serialize)]
pub struct AuditEntry {
    /// The method.
    #[serde(rename = "act")]
    pub action: String,
    /// The caller: a SPIFFE id, the subject of a token, or `anonymous`.
    #[serde(rename = "by")]
    pub caller: String,
    /// What proves the caller: `certificate`, `token`, `local` or `none`.
    pub evidence: &'static str,
    /// The id of the token, not the token itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_id: Option<String>,
    /// The user of this host, for calls through the local socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// Where the call came from.
    pub address: String,
    /// The node that forwarded the call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_by: Option<String>,
}

/// A service's note on whom or what the action concerned, found in the extensions of audited requests.
#[derive(Clone, Debug, Default)]
pub struct AuditNote(Arc<NoteParts>);

#[derive(Debug, Default)]
struct NoteParts {
    /// Whom or what the action concerned.
    subject: OnceLock<String>,
    /// What the action has created.
    made: OnceLock<String>,
    /// The verified claims of the ID token that the caller has presented.
    claims: OnceLock<BTreeMap<&'static str, String>>,
}

/// Redacts `text`, and cuts it to `NOTE_MAX` bytes.
fn printable(text: &str) -> String {
    let mut text = p2p_types::redact::message(text);
    text.truncate(text.floor_char_boundary(NOTE_MAX));
    text
}

impl AuditNote {
    /// Sets the note. Only the first call has an effect.
    pub fn set(&self, text: String) {
        self.0.subject.get_or_init(|| printable(&text));
    }

    /// Names what the action has created; never a secret.
    pub fn set_created(&self, text: &str) {
        self.0.made.get_or_init(|| printable(text));
    }

    /// Records who the caller is to the issuer of its ID token.
    pub fn set_claims(&self, claims: BTreeMap<&'static str, String>) {
        self.0.claims.get_or_init(|| claims);
    }

    fn get(&self) -> Option<&str> {
        self.0.subject.get().map(String::as_str)
    }
}

/// One line of the log, as JSON.
#[derive(Serialize)]
struct Line<'a> {
    time: String,
    #[serde(flatten)]
    entry: &'a AuditEntry,
    result: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    made: Option<&'a String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    claims: Option<&'a BTreeMap<&'static str, String>>,
}

/// The audit log of a node; without a target, it records nothing.
#[derive(Debug)]
pub struct Audit {
    writer: Option<Arc<LineWriter>>,
}

impl Audit {
    /// Opens the log.
    ///
    /// # Errors
    ///
    /// If the file cannot be opened for appending.
    pub fn open(target: Option<&AuditTarget>, metrics: &Metrics) -> Result<Arc<Self>, AuditError> {
        let counts = LineCounts::default();
        counts.register(metrics, "audit_lines", "the audit log");
        let open = |target| open("the audit log", "audit_log", target, counts);
        Ok(Arc::new(Self { writer: target.map(open).transpose()?.map(Arc::new) }))
    }

    /// Whether actions are recorded.
    pub fn is_on(&self) -> bool {
        self.writer.is_some()
    }

    /// Records that `entry` ended with `result`, the name of a gRPC status.
    fn record(&self, entry: &AuditEntry, result: &str, note: &AuditNote) {
        let Some(writer) = &self.writer else { return };
        let now = time::OffsetDateTime::from(SystemTime::now());
        let time = now.format(&time::format_description::well_known::Rfc3339).unwrap_or_default();
        let line = Line {
            time,
            entry,
            result,
            note: note.get(),
            made: note.0.made.get(),
            claims: note.0.claims.get(),
        };
        writer.write(&(serde_json::to_string(&line).expect("texts and numbers are JSON") + "\n"));
    }

    /// Waits until everything is written, for at most a second.
    pub async fn flush(&self) {
        let Some(writer) = self.writer.clone() else { return };
        if !tokio::task::spawn_blocking(move || writer.flush()).await.unwrap_or_default() {
            p2p_types::warn!("the audit log was not written completely");
        }
    }
}

/// An audited action in progress. Dropping the event writes it to the log: with its result, or else as CANCELLED, since the
/// action may have been carried out although its caller did not wait.
#[derive(Debug)]
pub struct AuditEvent {
    audit: Arc<Audit>,
    entry: AuditEntry,
    note: AuditNote,
    result: &'static str,
}

impl AuditEvent {
    /// Starts the action that `entry` describes.
    pub fn start(audit: &Arc<Audit>, entry: AuditEntry) -> Self {
        Self { audit: audit.clone(), entry, note: AuditNote::default(), result: "CANCELLED" }
    }

    /// The note for the service that acts; put it into the extensions of the request.
    pub fn note(&self) -> &AuditNote {
        &self.note
    }

    /// Sets the result, the name of a gRPC status.
    pub fn set_result(&mut self, result: &'static str) {
        self.result = result;
    }
}

impl Drop for AuditEvent {
    fn drop(&mut self) {
        self.audit.record(&self.entry, self.result, &self.note);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::PermissionsExt as _};

    fn entry(caller: &str) -> AuditEntry {
        AuditEntry {
            action: "p2p.v1.ClusterService/Evict".to_owned(),
            caller: caller.to_owned(),
            evidence: "certificate",
            address: "192.0.2.1".to_owned(),
            ..AuditEntry::default()
        }
    }

    fn lines(path: &std::path::Path) -> Vec<serde_json::Value> {
        let text = fs::read_to_string(path).expect("a file");
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }

    #[tokio::test]
    async fn a_line_says_who_did_what_from_where_with_what_result() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("audit.jsonl");
        let target: AuditTarget = path.display().to_string().parse().expect("a target");
        let audit = Audit::open(Some(&target), &Metrics::default()).expect("opened");
        let note = AuditNote::default();
        note.set("node w2".to_owned());
        note.set("too late".to_owned());
        audit.record(&entry("spiffe://c/admin/a\n\"b"), "OK", &note);
        audit.flush().await;
        let written = lines(&path);
        assert_eq!(written.len(), 1, "a name with a line break is still one line");
        let line = &written[0];
        assert!(line["time"].as_str().is_some_and(|time| time.starts_with("20") && time.ends_with('Z')));
        assert_eq!(line["act"], "p2p.v1.ClusterService/Evict");
        assert_eq!(line["by"], "spiffe://c/admin/a\n\"b");
        assert_eq!((&line["result"], &line["note"]), (&"OK".into(), &"node w2".into()));
        assert!(line.get("uid").is_none() && line.get("token_id").is_none());
        assert_eq!(fs::metadata(&path).expect("a file").permissions().mode() & 0o777, 0o600);
    }

    #[tokio::test]
    async fn a_file_that_is_moved_away_is_followed_by_a_new_one() {
        let directory = tempfile::tempdir().expect("a directory");
        let (path, old) = (directory.path().join("audit.jsonl"), directory.path().join("audit.jsonl.1"));
        let target: AuditTarget = path.display().to_string().parse().expect("a target");
        let metrics = Metrics::default();
        let audit = Audit::open(Some(&target), &metrics).expect("opened");
        audit.record(&entry("a"), "OK", &AuditNote::default());
        audit.flush().await;
        fs::rename(&path, &old).expect("moved");
        audit.record(&entry("b"), "PERMISSION_DENIED", &AuditNote::default());
        audit.flush().await;
        assert_eq!((lines(&old).len(), lines(&path).len()), (1, 1));
        assert_eq!(lines(&path)[0]["by"], "b");
        let text = metrics.encode(p2p_telemetry::Format::Prometheus).expect("text");
        assert!(
            text.contains("{result=\"written\"} 2\n") && text.contains("{result=\"missing\"} 0\n"),
            "{text}"
        );
    }

    #[tokio::test]
    async fn what_its_caller_did_not_wait_for_is_written_too() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("audit.jsonl");
        let target: AuditTarget = path.display().to_string().parse().expect("a target");
        let audit = Audit::open(Some(&target), &Metrics::default()).expect("opened");
        drop(AuditEvent::start(&audit, entry("a")));
        AuditEvent::start(&audit, entry("b")).set_result("OK");
        audit.flush().await;
        let written: Vec<_> =
            lines(&path).iter().map(|line| (line["by"].clone(), line["result"].clone())).collect();
        assert_eq!(written, [("a".into(), "CANCELLED".into()), ("b".into(), "OK".into())]);
    }

    #[test]
    fn a_file_that_cannot_be_opened_is_reported_at_start() {
        let target: AuditTarget = "/no/such/directory/audit.jsonl".parse().expect("a target");
        let error = Audit::open(Some(&target), &Metrics::default()).expect_err("refused").to_string();
        assert!(
            error.contains("/no/such/directory/audit.jsonl") && error.contains("set audit_log"),
            "{error}"
        );
    }
}
