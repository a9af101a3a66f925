//! Rules that go beyond the type of a single value.

use super::{
    duration::format_duration,
    error::{ConfigError, Problem},
    keys::Parsed,
    sources::Sources,
};
use p2p_types::suggest::nearest;
use std::{
    net::IpAddr,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    time::Duration,
};
use tracing_subscriber::EnvFilter;

/// Maximum length of a zone name, in bytes.
const MAX_ZONE_LEN: usize = 63;
/// Smallest useful message limit, in bytes: enough for a call with its metadata.
const MIN_MESSAGE_BYTES: u32 = 1024;
/// Smallest useful budget for waiting data, in bytes.
const MIN_BUFFER_BYTES: u32 = 16 << 20;

/// A node accepts 64 connections from another node. Each call thread has one connection, and two while a certificate is renewed.
const CALL_THREADS_MAX: u32 = 24;

/// Shortest lifetime of an enrolled certificate: it leaves time for a renewal and a few retries.
const MIN_CERTIFICATE_TTL: Duration = Duration::from_secs(10);
/// Shortest `member_absent_after`: a restart must fit into it.
const MIN_ABSENCE: Duration = Duration::from_secs(10);
/// Lifetimes of a token signer. Revocations are retained for as long as the tokens of the longest-lived signer last.
const SIGNER_TTL: RangeInclusive<Duration> = Duration::from_secs(30)..=Duration::from_hours(90 * 24);
const MAX_COORDINATOR_CA_TTL: Duration = Duration::from_hours(365 * 24);

/// Whether `text` is a valid zone. Other nodes may publish anything.
pub fn is_zone(text: &str) -> bool {
    text.len() <= MAX_ZONE_LEN && !text.contains(char::is_control)
}

/// All violations. A rule is skipped if a value that it needs is itself invalid.
pub(super) fn across_keys(parsed: &Parsed, sources: &Sources) -> Vec<ConfigError> {
    let mut validator = Validator { sources, errors: Vec::new() };
    validator.gossip_intervals(parsed);
    validator.positive_durations(parsed);
    validator.plain_text_on_loopback(parsed);
    validator.positive_bursts(parsed);
    validator.distinct_files(parsed);
    validator.zone_and_log_level(parsed);
    validator.sizes(parsed);
    validator.minimum_durations(parsed);
    validator.only_workers_are_ephemeral(parsed);
    validator.only_coordinators_exchange_tokens(parsed);
    validator.issuer_lifetimes(parsed);
    validator.no_upstream_loops(parsed);
    validator.outbound_only(parsed);
    validator.public_certificate(parsed);
    validator.errors
}

/// Applies the rules, one method for each, and collects their violations.
struct Validator<'a> {
    sources: &'a Sources,
    errors: Vec<ConfigError>,
}

impl Validator<'_> {
    /// Reports a violation at the first of `keys` that was set explicitly.
    fn add_error(&mut self, keys: &[&'static str], reason: String) {
        let given_key = keys.iter().copied().find(|key| self.sources.is_given(key));
        if let Some(key) = given_key.or(keys.first().copied()) {
            let origin = self.sources.origin(key);
            self.errors.push(ConfigError {
                origin,
                key: Some(key.to_owned()),
                problem: Problem::Rule(reason),
            });
        }
    }

    /// The byte limits are large enough to work, and there are not too many call threads.
    fn sizes(&mut self, parsed: &Parsed) {
        for (key, bytes, min) in [
            ("rpc_max_message_bytes", parsed.rpc_max_message_bytes, MIN_MESSAGE_BYTES),
            ("buffer_max_bytes", parsed.buffer_max_bytes, MIN_BUFFER_BYTES),
        ] {
            if let Some(bytes) = bytes
                && bytes < min
            {
                self.add_error(&[key], format!("found {bytes}, expected at least {min}"));
            }
        }
        if let Some(Some(threads)) = parsed.call_threads
            && threads > CALL_THREADS_MAX
        {
            self.add_error(
                &["call_threads"],
                format!("found {threads}, expected at most {CALL_THREADS_MAX}"),
            );
        }
    }

    fn minimum_durations(&mut self, parsed: &Parsed) {
        for (key, duration, min) in [
            ("enrolled_certificate_ttl", parsed.enrolled_certificate_ttl, MIN_CERTIFICATE_TTL),
            ("member_absent_after", parsed.member_absent_after, MIN_ABSENCE),
        ] {
            if duration.is_some_and(|duration| duration < min) {
                self.add_error(&[key], format!("expected a duration of at least {}", format_duration(min)));
            }
        }
    }

    fn only_workers_are_ephemeral(&mut self, parsed: &Parsed) {
        // The key's own type is `Option<bool>`, and `Parsed` wraps each key in a second `Option`.
        if parsed.ephemeral == Some(Some(true)) && parsed.coordinator_mode == Some(true) {
            self.add_error(&["ephemeral"], "only a worker can be ephemeral".to_owned());
        }
    }

    fn only_coordinators_exchange_tokens(&mut self, parsed: &Parsed) {
        let has_rules = parsed.token_exchange.as_ref().is_some_and(|rules| !rules.is_empty());
        if has_rules && parsed.coordinator_mode == Some(false) {
            self.errors.push(ConfigError {
                origin: self.sources.item_origin("token_exchange", 0),
                key: Some("token_exchange".to_owned()),
                problem: Problem::Rule("only a coordinator issues tokens; move the rules there".to_owned()),
            });
        }
    }

    /// A coordinator's CA lives at least three times as long as its token signers: it is renewed with a third of its lifetime
    /// left, into which a new signer must still fit.
    fn issuer_lifetimes(&mut self, parsed: &Parsed) {
        self.duration_within("token_signer_ttl", parsed.token_signer_ttl, SIGNER_TTL);
        let signer_ttl = match parsed.token_signer_ttl {
            Some(ttl) if SIGNER_TTL.contains(&ttl) => ttl,
            Some(_) | None => *SIGNER_TTL.start(),
        };
        let ca_ttl = signer_ttl * 3..=MAX_COORDINATOR_CA_TTL;
        self.duration_within("coordinator_ca_ttl", parsed.coordinator_ca_ttl, ca_ttl);
    }

    fn duration_within(
        &mut self,
        key: &'static str,
        duration: Option<Duration>,
        range: RangeInclusive<Duration>,
    ) {
        if duration.is_some_and(|duration| !range.contains(&duration)) {
            let min = format_duration(*range.start());
            let max = format_duration(*range.end());
            self.add_error(&[key], format!("expected a duration from {min} to {max}"));
        }
    }

    /// An outbound-only node is no coordinator, and advertises no address.
    fn outbound_only(&mut self, parsed: &Parsed) {
        if parsed.outbound_only != Some(true) {
            return;
        }
        if parsed.coordinator_mode == Some(true) {
            let reason = "hosts must reach a coordinator to join, so it cannot be outbound-only";
            self.add_error(&["outbound_only"], reason.to_owned());
        } else if parsed.advertise_addresses.as_ref().is_some_and(|addresses| !addresses.is_empty()) {
            let reason = "nobody dials an outbound-only node; remove advertise_addresses";
            self.add_error(&["outbound_only"], reason.to_owned());
        }
    }

    /// The public certificate comes with its key.
    fn public_certificate(&mut self, parsed: &Parsed) {
        let (Some(cert), Some(key)) = (&parsed.public_cert_file, &parsed.public_key_file) else { return };
        if cert.is_some() != key.is_some() {
            let reason = "set both public_cert_file and public_key_file, or neither";
            self.add_error(&["public_cert_file", "public_key_file"], reason.to_owned());
        }
    }

    /// No upstream or health URL is one of the node's own listeners, and no upstream is its socket.
    fn no_upstream_loops(&mut self, parsed: &Parsed) {
        let Some(services) = &parsed.services else { return };
        for (index, entry) in services.entries().iter().enumerate() {
            let origin_of_listener_at = |address: &crate::UpstreamAddress| {
                let listener =
                    parsed.listeners.iter().flatten().position(|own| own.is_reached_at(address))?;
                Some(self.sources.item_origin("listeners", listener))
            };
            let reason = if let Some(origin) = origin_of_listener_at(&entry.upstream) {
                format!("an upstream is this node's own listener ({origin})")
            } else if let Some(url) = &entry.health_url
                && let Some(address) = url.address()
                && let Some(origin) = origin_of_listener_at(&address)
            {
                format!("a health_url is this node's own listener ({origin})")
            } else if parsed.listen_socket.iter().flatten().any(|socket| entry.upstream.is_socket(socket)) {
                "an upstream is this node's own listen_socket".to_owned()
            } else {
                continue;
            };
            self.errors.push(ConfigError {
                origin: self.sources.item_origin("services", index),
                key: Some("services".to_owned()),
                problem: Problem::Rule(reason),
            });
        }
    }

    /// The shortest, the initial and the longest interval are in that order. An initial interval that is not given is derived
    /// from the other two, so it needs no check.
    fn gossip_intervals(&mut self, parsed: &Parsed) {
        let mut ascending = vec![("gossip_interval_min", parsed.gossip_interval_min)];
        if self.sources.is_given("gossip_interval_current") {
            ascending.push(("gossip_interval_current", parsed.gossip_interval_current));
        }
        ascending.push(("gossip_interval_max", parsed.gossip_interval_max));
        for pair in ascending.windows(2) {
            let &[(low, Some(low_value)), (high, Some(high_value))] = pair else { continue };
            if low_value > high_value {
                let reason = format!(
                    "{low} ({}) is above {high} ({}), expected gossip_interval_min <= gossip_interval_current \
                     <= gossip_interval_max",
                    format_duration(low_value),
                    format_duration(high_value),
                );
                self.add_error(&[high, low], reason);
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
                self.add_error(&[key], "found 0, expected a duration above zero".to_owned());
            }
        }
    }

    /// A node without TLS listens on loopback only.
    fn plain_text_on_loopback(&mut self, parsed: &Parsed) {
        let (Some(false), Some(bind)) = (parsed.https_enabled, parsed.bind_address) else { return };
        if !bind.to_canonical().is_loopback() {
            let loopback = if matches!(bind, IpAddr::V4(_)) { "127.0.0.1" } else { "::1" };
            let reason = format!(
                "without TLS a node listens on loopback only and bind_address is {bind}, expected https_enabled: \
                 true or bind_address: \"{loopback}\""
            );
            self.add_error(&["https_enabled"], reason);
        }
    }

    /// While rate limits are enabled, no burst is 0.
    fn positive_bursts(&mut self, parsed: &Parsed) {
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
                let reason = "a burst of 0 lets no request through, expected at least 1, or rate_limit_enabled: \
                              false for no limits";
                self.add_error(&[key], reason.to_owned());
            }
        }
    }

    /// A file that the node writes as a whole, or appends to, must not be named by any other key.
    fn distinct_files(&mut self, parsed: &Parsed) {
        let mut files_in_use = files_read(parsed);
        for file in files_written(parsed) {
            for other in files_in_use.iter().filter(|other| other.path == file.path) {
                let reason =
                    format!("{} and {} name the same file, expected one for each", other.key, file.key);
                self.add_error(&[file.key, other.key], reason);
            }
            files_in_use.push(file);
        }
    }

    /// The zone and the log level are well-formed.
    fn zone_and_log_level(&mut self, parsed: &Parsed) {
        if let Some(zone) = &parsed.zone
            && !is_zone(zone)
        {
            let reason = format!("expected at most {MAX_ZONE_LEN} bytes without control characters");
            self.add_error(&["zone"], reason);
        }
        if let Some(reason) = parsed.log_level.as_deref().and_then(log_level_error) {
            self.add_error(&["log_level"], reason);
        }
    }
}

/// A file, and the key that names it.
struct NamedFile {
    key: &'static str,
    path: PathBuf,
}

impl NamedFile {
    /// The file at `path`, if the key has a value.
    fn at(key: &'static str, path: Option<&Path>) -> Option<Self> {
        Some(Self { key, path: resolved(path?)? })
    }
}

/// The absolute form of `path`, without links if the file exists.
fn resolved(path: &Path) -> Option<PathBuf> {
    path.canonicalize().or_else(|_| std::path::absolute(path)).ok()
}

/// The certificates, the keys and the join token.
fn files_read(parsed: &Parsed) -> Vec<NamedFile> {
    let files = [
        NamedFile::at("ssl_cert_file", parsed.ssl_cert_file.as_deref()),
        NamedFile::at("ssl_key_file", parsed.ssl_key_file.as_deref()),
        NamedFile::at("ssl_ca_cert_file", parsed.ssl_ca_cert_file.as_deref()),
        NamedFile::at("ssl_ca_key_file", parsed.ssl_ca_key_file.as_deref()),
        NamedFile::at("public_cert_file", optional_path(&parsed.public_cert_file)),
        NamedFile::at("public_key_file", optional_path(&parsed.public_key_file)),
        NamedFile::at("join_token_file", optional_path(&parsed.join_token_file)),
    ];
    files.into_iter().flatten().collect()
}

/// The socket, the state files and the logs.
fn files_written(parsed: &Parsed) -> Vec<NamedFile> {
    let mut files = Vec::new();
    files.extend(NamedFile::at("listen_socket", optional_path(&parsed.listen_socket)));
    if let Some(directory) = parsed.state_directory.as_deref().and_then(resolved) {
        for (key, name) in [
            ("jwt_blacklist_file", &parsed.jwt_blacklist_file),
            ("gossip_state_file", &parsed.gossip_state_file),
            ("service_state_file", &parsed.service_state_file),
        ] {
            // A state file that is a link is replaced, not followed, so only its directory is resolved.
            if let Some(name) = name {
                files.push(NamedFile { key, path: directory.join(name) });
            }
        }
    }
    for (key, target) in [("audit_log", &parsed.audit_log), ("access_log", &parsed.access_log)] {
        if let Some(Some(target)) = target {
            files.extend(NamedFile::at(key, target.file()));
        }
    }
    files
}

/// The path of an optional key. In `parsed`, the outer `None` means an invalid value, and the inner `None` an unset key.
fn optional_path(parsed: &Option<Option<PathBuf>>) -> Option<&Path> {
    parsed.as_ref()?.as_deref()
}

/// Why `text` is not a valid log filter. The filter takes any single word for a log target, so mistyped levels are caught here.
fn log_level_error(text: &str) -> Option<String> {
    const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
    let expected = "expected error, warn, info, debug, trace, or a filter such as info,p2p_node=debug";
    if text.trim().is_empty() {
        return Some(format!("found {text:?}, {expected}"));
    }
    let filter = p2p_types::log::standard_levels(text);
    if let Err(error) = EnvFilter::builder().parse(&filter) {
        return Some(format!("found {text:?} ({error}), {expected}"));
    }
    for directive in filter.split(',').map(str::trim) {
        let lower = directive.to_ascii_lowercase();
        if !LEVELS.contains(&lower.as_str())
            && let Some(level) = nearest(&lower, LEVELS)
        {
            return Some(format!("found {directive:?}, did you mean {level}?"));
        }
    }
    None
}
