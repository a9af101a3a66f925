//! Whether a configuration will work: loads and probes what it names, and changes nothing.
//!
//! | caller | how it handles an issue |
//! |---|---|
//! | a start | runs without that listener, access log or service, and retries it |
//! | a reload | refuses, unless the node already runs without that part |
//! | [`check`] | an error, or a warning if the issue depends on the host and the node may run on another |
//!
//! A start and a reload compare with the current configuration, which at a start is the new configuration itself. So a start
//! probes nothing that it is about to open anyway.
//!
//! The systemd unit is *hardened*: it denies the node most paths and low ports. [`hardening`] has the advice for each.

mod probe;

use super::{ReloadError, error::listen_error};
use p2p_config::{
    Config, ConfigError, ConfigErrors, Origin, Problem, UpstreamAddress, UpstreamConfig, audit::AuditTarget,
    hardening,
};
use p2p_identity::{FileError, IdentityError, IdentityFiles, UnixTime, configured, public::PublicFiles};
use p2p_persist::MAX_FILE_LEN;
use p2p_proxy::upstream::Definition;
use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    path::{Path, PathBuf},
};

/// Values of a log's key that were probably not meant as the name of a file.
const NOT_FILE_NAMES: [&str; 9] = ["off", "on", "no", "yes", "none", "false", "true", "stdout", "-"];

/// How an error names the node's file, whose path a [`Config`] does not have.
const MAIN_FILE: &str = "the configuration";

/// Disk space for the other files of a start, and for what the stopping process adds, in bytes.
const STATE_MARGIN: u64 = 64 * 1024;

/// How the process that checks a configuration relates to the node that will use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CheckContext {
    /// The process has the node's host and user.
    Node,
    /// The node is this host's systemd unit.
    Unit,
    /// The node may be on another host, unless its key and its state are here.
    Unknown,
}

/// The result of [`check`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct PreflightResult {
    /// What the node would refuse.
    pub errors: Vec<String>,
    /// What may not work.
    pub warnings: Vec<String>,
    /// Whether the node could not start with its certificates or its state, even if that is only among the warnings. An edit is
    /// then written anyway, since the certificates may be issued afterwards.
    pub prevents_start: bool,
    /// Copies of the errors and warnings about listeners that this process could not open. A caller that is about to reload the
    /// node can leave those to the node, which knows whether it can listen.
    pub unbound_listeners: Vec<String>,
}

/// Checks `config`, or only what differs from `previous`. Relative paths start at the working directory. Blocks.
pub fn check(config: &Config, previous: Option<&Config>, context: CheckContext) -> PreflightResult {
    let existing = previous.unwrap_or(config);
    let has_files_here = existing.ssl_key_file.exists() && existing.state_directory.exists();
    let is_on_nodes_host = context != CheckContext::Unknown || has_files_here;
    let prepared = Preflight::new(config, previous, context).run(&[]);
    let mut result = PreflightResult {
        warnings: prepared.warnings,
        unbound_listeners: prepared.unbound_listeners,
        ..PreflightResult::default()
    };
    for issue in prepared.issues {
        // An issue is an error only if the node is sure to meet it, too.
        let is_certain = match issue.cause {
            IssueCause::Content => true,
            IssueCause::Host => is_on_nodes_host,
            // Any other user than the node's may lack rights that the node has.
            IssueCause::User => context == CheckContext::Node,
            // An edit may name certificates that are issued afterwards.
            IssueCause::Identity => previous.is_none(),
        };
        // An edit is not refused for a part that was broken before.
        let was_there_before = previous.is_some_and(|previous| issue.concerns_part_of(previous));
        if is_certain && !was_there_before {
            result.errors.push(issue.message());
        } else {
            result.warnings.push(issue.message());
        }
        if matches!(issue.cause, IssueCause::Identity) {
            result.prevents_start = true;
        }
        if matches!(issue.part, Some(OptionalPart::Listener(_))) {
            result.unbound_listeners.push(issue.message());
        }
    }
    result
}

/// Prepares `config` for a node whose configuration is `current`. Services among `loaded` are not read again. Blocks.
pub(super) fn prepare(config: &Config, current: &Config, loaded: &[LoadedService]) -> Prepared {
    Preflight::new(config, Some(current), CheckContext::Node).run(loaded)
}

/// An entry of `services`, with the contents of its files.
#[derive(Clone, Debug)]
pub(super) struct LoadedService {
    entry: UpstreamConfig,
    definition: Definition,
}

/// A configuration that is ready to be applied, except for its issues.
#[derive(Debug)]
pub(super) struct Prepared {
    pub(super) config: Config,
    pub(super) services: Vec<LoadedService>,
    pub(super) issues: Vec<Issue>,
    pub(super) warnings: Vec<String>,
    unbound_listeners: Vec<String>,
}

impl Prepared {
    pub(super) fn definitions(&self) -> Vec<Definition> {
        self.services.iter().map(|service| service.definition.clone()).collect()
    }

    pub(super) fn log_warnings(&self) {
        self.warnings.iter().for_each(|warning| tracing::warn!(%warning, "check the configuration"));
    }
}

/// A part of the configuration that a node can run without.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum OptionalPart {
    Listener(SocketAddr),
    AccessLog(Option<AuditTarget>),
    Service(Box<UpstreamConfig>),
}

impl OptionalPart {
    fn is_in(&self, config: &Config) -> bool {
        match self {
            Self::Listener(address) => config.listeners.iter().any(|listener| listener.listen == *address),
            Self::AccessLog(target) => config.access_log == *target,
            Self::Service(entry) => config.services.entries().contains(entry),
        }
    }
}

/// What an issue depends on.
#[derive(Clone, Copy, Debug)]
enum IssueCause {
    /// The configuration or a file that it names, on any host.
    Content,
    /// The files and ports of this host.
    Host,
    /// The rights of the user who checks.
    User,
    /// The node's certificates, or the name in its state.
    Identity,
}

impl From<&io::Error> for IssueCause {
    fn from(error: &io::Error) -> Self {
        if error.kind() == ErrorKind::PermissionDenied { Self::User } else { Self::Host }
    }
}

/// Something that does not work as configured.
#[derive(Debug)]
pub(super) struct Issue {
    pub(super) part: Option<OptionalPart>,
    pub(super) error: ReloadError,
    cause: IssueCause,
}

impl Issue {
    fn new(key: &str, message: String, cause: IssueCause) -> Self {
        let origin = Origin::File { name: MAIN_FILE.into(), line: 0 };
        let errors = vec![ConfigError { origin, key: Some(key.to_owned()), problem: Problem::Rule(message) }];
        Self { part: None, error: ConfigErrors { errors }.into(), cause }
    }

    pub(super) fn listener(config: &Config, address: SocketAddr, error: &io::Error) -> Self {
        let issue = Self::new("listeners", listen_error(&address, error), error.into());
        let index = config.listeners.iter().position(|listener| listener.listen == address);
        Self { part: Some(OptionalPart::Listener(address)), ..issue }.in_item(config, "listeners", index)
    }

    /// Names the drop-in, if item `index` of `key` comes from one.
    fn in_item(self, config: &Config, key: &'static str, index: Option<usize>) -> Self {
        let Some(name) = index.and_then(|index| config.drop_in_of(key, index)) else { return self };
        let origin = Origin::File { name: name.into(), line: 0 };
        let errors = vec![ConfigError { origin, key: None, problem: Problem::Rule(self.message()) }];
        Self { error: ConfigErrors { errors }.into(), ..self }
    }

    pub(super) fn access_log(config: &Config, message: String) -> Self {
        let message =
            with_hint(message, &config.access_log.as_ref().map(AuditTarget::path).unwrap_or_default());
        Self {
            part: Some(OptionalPart::AccessLog(config.access_log.clone())),
            ..Self::new("access_log", message, IssueCause::Host)
        }
    }

    /// Whether the issue is about a listener, access log or service that `config` has, too.
    fn concerns_part_of(&self, config: &Config) -> bool {
        self.part.as_ref().is_some_and(|part| part.is_in(config))
    }

    /// The error without [`MAIN_FILE`], for callers that name the real file themselves.
    pub(super) fn message(&self) -> String {
        self.error.to_string().trim_start_matches(&format!("{MAIN_FILE}: ")).to_owned()
    }
}

/// What a TCP port is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PortUse {
    Node,
    Listener,
}

impl PortUse {
    fn key(self) -> &'static str {
        match self {
            Self::Node => "port",
            Self::Listener => "listeners",
        }
    }
}

/// Whether the probe of a path has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProbeOutcome {
    Failed,
    PassedOrUntested,
}

impl ProbeOutcome {
    fn of<T, E>(result: &Result<T, E>) -> Self {
        if result.is_err() { Self::Failed } else { Self::PassedOrUntested }
    }
}

/// One run of all probes, and what they have found.
struct Preflight<'a> {
    config: &'a Config,
    /// The configuration to compare with. A port or file that it names, too, is not probed: the node has it open already.
    previous: Option<&'a Config>,
    context: CheckContext,
    issues: Vec<Issue>,
    warnings: Vec<String>,
    unbound_listeners: Vec<String>,
}

impl<'a> Preflight<'a> {
    fn new(config: &'a Config, previous: Option<&'a Config>, context: CheckContext) -> Self {
        Self {
            config,
            previous,
            context,
            issues: Vec::new(),
            warnings: Vec::new(),
            unbound_listeners: Vec::new(),
        }
    }

    /// Runs all probes, and loads the services that are not among `loaded`.
    fn run(mut self, loaded: &[LoadedService]) -> Prepared {
        let config = self.config;
        self.check_identity();
        self.check_owner_of_state();
        self.check_port();
        self.check_listeners();
        self.check_log("audit_log", "the audit log", config.audit_log.as_ref());
        self.check_log("access_log", "the access log", config.access_log.as_ref());
        self.check_writable("state_directory", "the directory", &config.state_directory, probe::directory);
        self.check_space_for_state();
        self.check_issuer_cas();
        self.warnings.extend_from_slice(config.ignored());
        if let Some(path) = &config.listen_socket {
            self.check_writable("listen_socket", "the socket", path, probe::socket);
        }
        let mut services = Vec::new();
        for entry in config.services.entries() {
            match loaded.iter().find(|service| service.entry == *entry) {
                Some(service) => services.push(service.clone()),
                None => services.extend(self.load_service(entry)),
            }
        }
        Prepared {
            config: config.clone(),
            services,
            issues: self.issues,
            warnings: self.warnings,
            unbound_listeners: self.unbound_listeners,
        }
    }

    /// Whether a key that starts with one of `prefixes` differs from the previous configuration. Without a previous
    /// configuration, every key differs.
    fn changed(&self, prefixes: &[&str]) -> bool {
        self.previous.is_none_or(|previous| {
            let keys = previous.differences(self.config);
            keys.iter().any(|key| prefixes.iter().any(|prefix| key.name.starts_with(prefix)))
        })
    }

    /// Warns if the unit's hardening denies `path`, which `key` names; `advice_for` returns advice for a denied path. The warning
    /// is due after a probe has failed inside the unit, or for a new path when this process is outside the unit, where a probe
    /// proves nothing.
    fn warn_of_hardening(
        &mut self,
        key: &str,
        path: &Path,
        outcome: ProbeOutcome,
        advice_for: fn(&Path) -> Option<String>,
    ) {
        let may_be_cause = outcome == ProbeOutcome::Failed && hardening::under_systemd();
        let is_untested = self.context == CheckContext::Unit && self.changed(&[key]);
        if !may_be_cause && !is_untested {
            return;
        }
        if let Ok(absolute) = std::path::absolute(path)
            && let Some(advice) = advice_for(&absolute)
        {
            self.warnings.push(format!("{key}: {}: {advice}", path.display()));
        }
    }

    /// Warns of certificate files that the unit may not read, and loads the certificates whose keys have changed.
    fn check_identity(&mut self) {
        let config = self.config;
        // A node that has a certificate does not read its join token.
        let join_token = if config.ssl_cert_file.exists() { None } else { config.join_token_file.as_ref() };
        for (key, path) in [
            ("ssl_cert_file", Some(&config.ssl_cert_file)),
            ("ssl_key_file", Some(&config.ssl_key_file)),
            ("ssl_ca_cert_file", Some(&config.ssl_ca_cert_file)),
            ("public_cert_file", config.public_cert_file.as_ref()),
            ("public_key_file", config.public_key_file.as_ref()),
            ("join_token_file", join_token),
        ] {
            let Some(path) = path else { continue };
            self.warn_of_hardening(key, path, ProbeOutcome::of(&probe::readable(path)), hardening::read_hint);
        }
        if self.changed(&["public_"])
            && let Some(Err(error)) = PublicFiles::of(config).map(|files| files.load())
        {
            let cause = cause_in(config.public_cert_file.iter().chain(&config.public_key_file));
            self.issues.push(Issue { part: None, error: error.into(), cause });
        }
        if !self.changed(&["ssl_", "node_id", "cluster_id", "coordinator_mode", "https_enabled"]) {
            return;
        }
        match configured::usable(config, &IdentityFiles::of(config), UnixTime::now()) {
            Ok(warnings) => self.warnings.extend(warnings),
            // Hosts are configured before they join.
            Err(error @ IdentityError::NoCertificate { .. }) if self.previous.is_none() => {
                self.warnings.push(error.to_string());
            }
            Err(IdentityError::File { source: FileError::Read { path, source }, .. })
                if source.kind() == ErrorKind::PermissionDenied && self.context != CheckContext::Node =>
            {
                self.warnings.push(format!(
                    "the certificates were not checked, because your user may not read {}; try again as root",
                    path.display()
                ));
            }
            Err(error) => {
                self.issues.push(Issue { part: None, error: error.into(), cause: IssueCause::Identity })
            }
        }
    }

    /// Reports a state directory that is another node's.
    fn check_owner_of_state(&mut self) {
        if self.changed(&["node_id", "state_directory"])
            && let Err(error) = super::state::check_owner(self.config)
        {
            // After an edit, the operator may still move the state away, as with certificates. Otherwise the node meets it now.
            let cause = if self.previous.is_some() { IssueCause::Identity } else { IssueCause::Host };
            self.issues.push(Issue::new("state_directory", error.to_string(), cause));
        }
    }

    /// Reports a disk that is too full for a start, which stores its epoch beside the old gossip state. A running node goes on
    /// with a full disk, so a reload checks only a new directory.
    fn check_space_for_state(&mut self) {
        if !self.changed(&["state_directory"]) {
            return;
        }
        let directory = &self.config.state_directory;
        let stored = directory
            .join(self.config.gossip_state_file.as_str())
            .metadata()
            .map_or(0, |metadata| metadata.len());
        let needed = stored.min(MAX_FILE_LEN) + STATE_MARGIN;
        // Other errors are those of the directory, which has a probe of its own.
        if let Err(error) = probe::free_space(directory, needed)
            && matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        {
            let message = format!(
                "the disk of {} is full: a start may need {} KiB and a few inodes ({error}); free some space",
                directory.display(),
                needed.div_ceil(1024)
            );
            self.issues.push(Issue::new("state_directory", message, IssueCause::Host));
        }
    }

    /// Reads each `ca_file` of `token_exchange`. A failure is an issue if the rules have changed. A start treats the rules as
    /// unchanged, so the node only warns, and runs without that issuer.
    fn check_issuer_cas(&mut self) {
        const KEY: &str = "token_exchange";
        let config = self.config;
        for (index, rule) in config.token_exchange.iter().enumerate() {
            let Some(path) = &rule.ca_file else { continue };
            let result = p2p_auth::exchange::read_cas(path);
            self.warn_of_hardening(KEY, path, ProbeOutcome::of(&result), hardening::read_hint);
            let Err(message) = result else { continue };
            if self.changed(&[KEY]) {
                let issue = Issue::new(KEY, message, cause_in(std::iter::once(path)));
                self.issues.push(issue.in_item(config, KEY, Some(index)));
            } else {
                self.warnings.push(format!("{KEY}: {message}"));
            }
        }
    }

    fn check_port(&mut self) {
        let address = SocketAddr::new(self.config.bind_address, self.config.port);
        if self.changed(&["port", "bind_address"])
            && let Err(error) = self.try_bind(PortUse::Node, address)
        {
            let key = if error.kind() == ErrorKind::AddrNotAvailable { "bind_address" } else { "port" };
            self.issues.push(Issue::new(key, listen_error(&address, &error), (&error).into()));
        }
    }

    /// Reports listeners on the node's own port, and new listeners that cannot be bound.
    fn check_listeners(&mut self) {
        let config = self.config;
        let own = config.bind_address.to_canonical();
        for (index, listener) in config.listeners.iter().enumerate() {
            let address = listener.listen;
            let ip = address.ip().to_canonical();
            let is_new =
                self.previous.is_none_or(|previous| !OptionalPart::Listener(address).is_in(previous));
            let shares_address = ip == own || listener.overlaps(SocketAddr::new(own, config.port));
            let is_own_port = shares_address && address.port() == config.port;
            if is_own_port && (is_new || self.changed(&["port", "bind_address"])) {
                let message =
                    format!("cannot listen on {address}: it is the node's own port; choose another");
                let issue = Issue::new("listeners", message, IssueCause::Content);
                self.issues.push(issue.in_item(config, "listeners", Some(index)));
            } else if is_new && let Err(error) = self.try_bind(PortUse::Listener, address) {
                // The node binds an address that the host does not have yet with `IP_FREEBIND`.
                let may_wait_for_address = error.kind() == ErrorKind::AddrNotAvailable && !ip.is_loopback();
                if !may_wait_for_address {
                    self.issues.push(Issue::listener(config, address, &error));
                }
            }
        }
    }

    /// Probes `address`, and fails only if the node would: the node may hold the port itself, or start with a capability that
    /// this process lacks.
    fn try_bind(&mut self, port: PortUse, address: SocketAddr) -> io::Result<()> {
        let key = port.key();
        // The directory in /proc of the node's process, if that runs.
        let process = probe::running_node(&self.previous.unwrap_or(self.config).state_directory);
        let Err(error) = probe::port(address) else {
            self.hint_at_low_port(key, address, process.as_deref());
            return Ok(());
        };
        let is_in_use = error.kind() == ErrorKind::AddrInUse;
        let is_denied = error.kind() == ErrorKind::PermissionDenied;
        // `None` if no process of the node was found, or this user may not look at its sockets.
        let is_held_by_node = process.as_ref().and_then(|process| probe::holds_port(process, address.port()));
        if (is_in_use || is_denied) && is_held_by_node == Some(true) {
            return Ok(());
        }
        let is_holder_unknown = is_held_by_node.is_none();
        if is_in_use && is_holder_unknown {
            self.warnings.push(format!("{key}: {address} is in use, by this node or by another process"));
            return Ok(());
        }
        // This process may not bind the port, but the node may have CAP_NET_BIND_SERVICE. The kernel hides the sockets of a node
        // that has it. And a new `port` takes a restart, at which the operator can grant it.
        let needs_restart = port == PortUse::Node && self.previous.is_some();
        let may_be_privileged = process.is_some() && (is_holder_unknown || needs_restart);
        if is_denied && may_be_privileged {
            let warning = format!("{key}: {}", listen_error(&address, &error));
            if port == PortUse::Listener {
                self.unbound_listeners.push(warning.clone());
            }
            self.warnings.push(warning);
            return Ok(());
        }
        Err(error)
    }

    /// Warns if the unit may not bind a port that this process could, unless its running `node` has the capability.
    fn hint_at_low_port(&mut self, key: &str, address: SocketAddr, node: Option<&Path>) {
        let Some(hint) = hardening::port_hint(address.port()) else { return };
        if self.context == CheckContext::Unit && !node.is_some_and(probe::may_bind_low_ports) {
            self.warnings.push(format!("{key}: {address}: {hint}"));
        }
    }

    /// Probes the file of a log, and objects to a name such as `off`. `description` names the log in messages.
    fn check_log(&mut self, key: &str, description: &str, target: Option<&AuditTarget>) {
        let Some(path) = target.and_then(AuditTarget::file) else { return };
        if NOT_FILE_NAMES.iter().any(|value| path.as_os_str().eq_ignore_ascii_case(value)) {
            let name = path.display();
            let message = format!(
                "{name} is taken for the name of a file; remove the key for no log, or set stderr or ./{name}"
            );
            // A file that has worked keeps working.
            if self.previous.is_some() && self.changed(&[key]) {
                return self.issues.push(Issue::new(key, message, IssueCause::Content));
            }
            self.warnings.push(format!("{key}: {message}"));
        }
        self.check_writable(key, description, path, probe::log);
    }

    /// Probes a path that the node writes to. A failure is an issue only if `key` is new.
    fn check_writable(
        &mut self,
        key: &str,
        description: &str,
        path: &Path,
        probe: fn(&Path) -> io::Result<()>,
    ) {
        let Err(error) = probe(path) else {
            return self.warn_of_hardening(key, path, ProbeOutcome::PassedOrUntested, hardening::write_hint);
        };
        if !self.changed(&[key]) {
            return self.warn_of_hardening(key, path, ProbeOutcome::Failed, hardening::write_hint);
        }
        let message = format!("{description} {} cannot be opened: {error}", path.display());
        // The path, or its parent, is a directory that systemd has yet to create.
        if path.ancestors().take(2).any(|directory| hardening::is_managed(directory) && !directory.exists()) {
            return self.warnings.push(format!("{key}: {message}; the systemd unit creates the directory"));
        }
        let message = with_hint(
            format!("{message}; choose a path in a directory that the node's user may write to"),
            path,
        );
        self.issues.push(Issue::new(key, message, (&error).into()));
    }

    /// Reads the files of one entry of `services`; a failure becomes an issue.
    fn load_service(&mut self, entry: &UpstreamConfig) -> Option<LoadedService> {
        let files =
            [&entry.descriptors, &entry.tls_ca, &entry.tls_cert, &entry.tls_key].into_iter().flatten();
        let files = files.chain(&entry.proto).chain(&entry.import_paths);
        // A real failure to load or to dial carries the advice in its own error, so only untested paths get a warning.
        for path in files.clone() {
            self.warn_of_hardening("services", path, ProbeOutcome::PassedOrUntested, hardening::read_hint);
        }
        if let UpstreamAddress::Unix(path) = &entry.upstream {
            self.warn_of_hardening("services", path, ProbeOutcome::PassedOrUntested, hardening::read_hint);
        }
        match Definition::load(entry) {
            Ok(definition) => Some(LoadedService { entry: entry.clone(), definition }),
            Err(error) => {
                let part = Some(OptionalPart::Service(Box::new(entry.clone())));
                let issue = Issue { part, error: error.into(), cause: cause_in(files) };
                let index = self.config.services.entries().iter().position(|other| other == entry);
                self.issues.push(issue.in_item(self.config, "services", index));
                None
            }
        }
    }
}

/// The cause of a failure to load `files`: the first file that cannot be read, or else their content.
fn cause_in<'a>(files: impl Iterator<Item = &'a PathBuf>) -> IssueCause {
    for path in files {
        if let Err(error) = probe::readable(path) {
            return IssueCause::from(&error);
        }
    }
    IssueCause::Content
}

/// Adds the advice on the unit's hardening to the reason why `path` cannot be written.
fn with_hint(message: String, path: &Path) -> String {
    if hardening::under_systemd()
        && let Ok(path) = std::path::absolute(path)
        && let Some(hint) = hardening::write_hint(&path)
    {
        return format!("{message}; {hint}");
    }
    message
}
