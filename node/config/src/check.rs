//! Rules that go beyond the type of a single value.

use super::{
    audit::AuditTarget,
    duration::format_duration,
    error::{ConfigError, Problem},
    keys::Parsed,
    name::FileName,
    sources::Sources,
};
use p2p_core::suggest::nearest;
use std::{net::IpAddr, ops::RangeInclusive, path::PathBuf, time::Duration};
use tracing_subscriber::EnvFilter;

/// Maximum length of a zone name, in bytes.
const MAX_ZONE_LEN: usize = 63;
/// Smallest useful message limit, in bytes: room for a call with its metadata.
const MIN_MESSAGE_BYTES: u32 = 1024;
/// Smallest useful budget for waiting data, in bytes.
const MIN_BUFFER_BYTES: u32 = 16 << 20;

/// A node accepts 64 connections from another. Each call thread has one, and two while a certificate is renewed.
const CALL_THREADS_MAX: u32 = 24;

/// Shortest lifetime of an enrolled certificate: it leaves time for a renewal and a few retries.
const MIN_CERTIFICATE_TTL: Duration = Duration::from_secs(10);
/// Shortest `member_absent_after`: a restart must fit into it.
const MIN_ABSENCE: Duration = Duration::from_secs(10);
/// Lifetimes of a token signer. Revocations are kept for as long as the tokens of the longest one last.
const SIGNER_TTL: RangeInclusive<Duration> = Duration::from_secs(30)..=Duration::from_hours(90 * 24);
const MAX_COORDINATOR_CA_TTL: Duration = Duration::from_hours(365 * 24);

/// Whether `text` is a valid zone. Other nodes may publish anything.
pub fn is_zone(text: &str) -> bool {
    text.len() <= MAX_ZONE_LEN && !text.contains(char::is_control)
}

/// All violations. A rule is skipped if a value that it needs is itself invalid.
pub(super) fn across_keys(parsed: &Parsed, sources: &Sources) -> Vec<ConfigError> {
    let mut check = Check { sources, errors: Vec::new() };
    check.gossip_intervals(parsed);
    check.positive_durations(parsed);
    check.plain_text_on_loopback(parsed);
    check.bursts(parsed);
    check.distinct_files(parsed);
    check.texts(parsed);
    if let Some(bytes @ ..MIN_MESSAGE_BYTES) = parsed.rpc_max_message_bytes {
        check.refuse(
            &["rpc_max_message_bytes"],
            format!("found {bytes}, expected at least {MIN_MESSAGE_BYTES}"),
        );
    }
    if let Some(bytes @ ..MIN_BUFFER_BYTES) = parsed.buffer_max_bytes {
        check.refuse(&["buffer_max_bytes"], format!("found {bytes}, expected at least {MIN_BUFFER_BYTES}"));
    }
    if let Some(threads) = parsed.call_threads.flatten().filter(|threads| *threads > CALL_THREADS_MAX) {
        check.refuse(&["call_threads"], format!("found {threads}, expected at most {CALL_THREADS_MAX}"));
    }
    for (key, time, least) in [
        ("enrolled_certificate_ttl", parsed.enrolled_certificate_ttl, MIN_CERTIFICATE_TTL),
        ("member_absent_after", parsed.member_absent_after, MIN_ABSENCE),
    ] {
        if time.is_some_and(|time| time < least) {
            check.refuse(&[key], format!("expected a duration of at least {}", format_duration(least)));
        }
    }
    if parsed.ephemeral == Some(Some(true)) && parsed.coordinator_mode == Some(true) {
        check.refuse(&["ephemeral"], "only a worker can be ephemeral".to_owned());
    }
    let signer_ttl = parsed.token_signer_ttl.filter(|ttl| SIGNER_TTL.contains(ttl));
    // A CA is renewed with a third of its lifetime left, into which a new signer must still fit.
    let ca_ttl = signer_ttl.unwrap_or(*SIGNER_TTL.start()) * 3..=MAX_COORDINATOR_CA_TTL;
    for (key, ttl, range) in [
        ("token_signer_ttl", parsed.token_signer_ttl, SIGNER_TTL),
        ("coordinator_ca_ttl", parsed.coordinator_ca_ttl, ca_ttl),
    ] {
        if ttl.is_some_and(|ttl| !range.contains(&ttl)) {
            let least = format_duration(*range.start());
            let most = format_duration(*range.end());
            check.refuse(&[key], format!("expected a duration from {least} to {most}"));
        }
    }
    check.loops(parsed);
    if parsed.outbound_only == Some(true) {
        if parsed.coordinator_mode == Some(true) {
            check.refuse(
                &["outbound_only"],
                "hosts must reach a coordinator to join, so it cannot be outbound-only".to_owned(),
            );
        } else if parsed.advertise_addresses.as_ref().is_some_and(|addresses| !addresses.is_empty()) {
            check.refuse(
                &["outbound_only"],
                "nobody dials an outbound-only node; remove advertise_addresses".to_owned(),
            );
        }
    }
    if let (Some(cert), Some(key)) = (&parsed.public_cert_file, &parsed.public_key_file)
        && cert.is_some() != key.is_some()
    {
        check.refuse(
            &["public_cert_file", "public_key_file"],
            "set both public_cert_file and public_key_file, or neither".to_owned(),
        );
    }
    check.errors
}

struct Check<'a> {
    sources: &'a Sources,
    errors: Vec<ConfigError>,
}

impl Check<'_> {
    /// Reports a violation at the first of `keys` that was set explicitly.
    fn refuse(&mut self, keys: &[&'static str], why: String) {
        let set = keys.iter().copied().find(|key| self.sources.is_given(key));
        if let Some(key) = set.or(keys.first().copied()) {
            let origin = self.sources.origin(key);
            self.errors.push(ConfigError { origin, key: Some(key.to_owned()), problem: Problem::Rule(why) });
        }
    }

    fn loops(&mut self, parsed: &Parsed) {
        let Some(services) = &parsed.services else { return };
        for (index, entry) in services.entries().iter().enumerate() {
            let listener = parsed.listeners.iter().flatten().position(|it| it.is(&entry.upstream));
            let own = if let Some(listener) = listener {
                format!("listener ({})", self.sources.item_origin("listeners", listener))
            } else if parsed.listen_socket.iter().flatten().any(|socket| entry.upstream.is_socket(socket)) {
                "listen_socket".to_owned()
            } else {
                continue;
            };
            self.errors.push(ConfigError {
                origin: self.sources.item_origin("services", index),
                key: Some("services".to_owned()),
                problem: Problem::Rule(format!("an upstream is this node's own {own}")),
            });
        }
    }

    fn gossip_intervals(&mut self, parsed: &Parsed) {
        let min = ("gossip_interval_min", parsed.gossip_interval_min);
        let current = ("gossip_interval_current", parsed.gossip_interval_current);
        let max = ("gossip_interval_max", parsed.gossip_interval_max);
        let pairs = if self.sources.is_given(current.0) {
            vec![(min, current), (current, max)]
        } else {
            vec![(min, max)]
        };
        for ((low, low_value), (high, high_value)) in pairs {
            let (Some(low_value), Some(high_value)) = (low_value, high_value) else { continue };
            if low_value > high_value {
                let why = format!(
                    "{low} ({}) is above {high} ({}), expected gossip_interval_min <= gossip_interval_current \
                     <= gossip_interval_max",
                    format_duration(low_value),
                    format_duration(high_value),
                );
                self.refuse(&[high, low], why);
            }
        }
    }

    /// A grace period of zero is valid; an interval or timeout of zero would keep the node from working.
    fn positive_durations(&mut self, parsed: &Parsed) {
        for (key, value) in [
            ("gossip_interval_min", parsed.gossip_interval_min),
            ("gossip_interval_max", parsed.gossip_interval_max),
            ("gossip_interval_current", parsed.gossip_interval_current),
            ("state_autosave_interval", parsed.state_autosave_interval),
            ("tls_handshake_timeout", parsed.tls_handshake_timeout),
            ("http_preface_timeout", parsed.http_preface_timeout),
        ] {
            if value == Some(Duration::ZERO) {
                self.refuse(&[key], "found 0, expected a duration above zero".to_owned());
            }
        }
    }

    fn plain_text_on_loopback(&mut self, parsed: &Parsed) {
        let (Some(false), Some(bind)) = (parsed.https_enabled, parsed.bind_address) else { return };
        if !bind.to_canonical().is_loopback() {
            let loopback = if matches!(bind, IpAddr::V4(_)) { "127.0.0.1" } else { "::1" };
            let why = format!(
                "without TLS a node listens on loopback only and bind_address is {bind}, expected https_enabled: \
                 true or bind_address: \"{loopback}\""
            );
            self.refuse(&["https_enabled"], why);
        }
    }

    fn bursts(&mut self, parsed: &Parsed) {
        if parsed.rate_limit_enabled != Some(true) {
            return;
        }
        for (key, burst) in [
            ("rate_limit_rpc_burst", parsed.rate_limit_rpc_burst),
            ("rate_limit_health_burst", parsed.rate_limit_health_burst),
            ("rate_limit_metrics_burst", parsed.rate_limit_metrics_burst),
            ("rate_limit_grpc_burst", parsed.rate_limit_grpc_burst),
            ("rate_limit_default_burst", parsed.rate_limit_default_burst),
        ] {
            if burst == Some(0) {
                let why = "a burst of 0 lets no request through, expected at least 1, or rate_limit_enabled: \
                           false for no limits";
                self.refuse(&[key], why.to_owned());
            }
        }
    }

    /// A file that the node writes as a whole, or appends to, has no room for anything else.
    fn distinct_files(&mut self, parsed: &Parsed) {
        let directory = parsed.state_directory.clone().unwrap_or_default();
        let directory = directory.canonicalize().or_else(|_| std::path::absolute(directory)).ok();
        // A state file that is a link is replaced, not followed.
        let state = |(key, name): (&'static str, &Option<FileName>)| {
            Some((key, directory.as_ref()?.join(name.as_ref()?.to_string())))
        };
        let log = |target: &Option<Option<AuditTarget>>| Some(target.as_ref()?.as_ref()?.file()?.to_owned());
        let resolved = |(key, path): (&'static str, Option<PathBuf>)| {
            Some((
                key,
                path.and_then(|path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok())?,
            ))
        };
        let read = [
            ("ssl_cert_file", parsed.ssl_cert_file.clone()),
            ("ssl_key_file", parsed.ssl_key_file.clone()),
            ("ssl_ca_cert_file", parsed.ssl_ca_cert_file.clone()),
            ("ssl_ca_key_file", parsed.ssl_ca_key_file.clone()),
            ("public_cert_file", parsed.public_cert_file.clone().flatten()),
            ("public_key_file", parsed.public_key_file.clone().flatten()),
            ("join_token_file", parsed.join_token_file.clone().flatten()),
        ];
        let written = [
            resolved(("listen_socket", parsed.listen_socket.clone().flatten())),
            state(("jwt_blacklist_file", &parsed.jwt_blacklist_file)),
            state(("gossip_state_file", &parsed.gossip_state_file)),
            state(("service_state_file", &parsed.service_state_file)),
            resolved(("audit_log", log(&parsed.audit_log))),
            resolved(("access_log", log(&parsed.access_log))),
        ];
        let mut taken: Vec<_> = read.into_iter().filter_map(resolved).collect();
        for (key, path) in written.into_iter().flatten() {
            for (other, _) in taken.iter().filter(|(_, other)| *other == path) {
                self.refuse(
                    &[key, other],
                    format!("{other} and {key} name the same file, expected one for each"),
                );
            }
            taken.push((key, path));
        }
    }

    fn texts(&mut self, parsed: &Parsed) {
        if let Some(zone) = &parsed.zone
            && !is_zone(zone)
        {
            let why = format!("expected at most {MAX_ZONE_LEN} bytes without control characters");
            self.refuse(&["zone"], why);
        }
        if let Some(why) = parsed.log_level.as_deref().and_then(wrong_log_level) {
            self.refuse(&["log_level"], why);
        }
    }
}

/// Why `text` is not a valid log filter. The filter takes any single word for a target, so mistyped levels are caught here.
fn wrong_log_level(text: &str) -> Option<String> {
    const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
    let expected = "expected error, warn, info, debug, trace, or a filter such as info,p2p_node=debug";
    if text.trim().is_empty() {
        return Some(format!("found {text:?}, {expected}"));
    }
    let filter = p2p_runtime::telemetry::standard_levels(text);
    if let Err(error) = EnvFilter::builder().parse(&filter) {
        return Some(format!("found {text:?} ({error}), {expected}"));
    }
    let is_level = |word: &str| LEVELS.iter().any(|level| level.eq_ignore_ascii_case(word));
    let mistyped = filter.split(',').map(str::trim).find_map(|word| {
        nearest(&word.to_ascii_lowercase(), LEVELS).filter(|_| !is_level(word)).map(|level| (word, level))
    });
    mistyped.map(|(word, level)| format!("found {word:?}, did you mean {level}?"))
}
