//! A node as a process: configuration, signals, exit codes.

use super::{Node, NodeBuilder, ReloadError, error::StartError, reload::log_report, systemd};
use crate::server::{build_runtime, resume::handover, stop::fdstore};
use p2p_config::{ConfigFile, LogFormat, ReloadReport, ReloadRequest, ReloadSource};
use p2p_proxy::registry::ServiceError;
use p2p_telemetry::LogFilter;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{
    io::Write as _,
    path::Path,
    pin::pin,
    process::ExitCode,
    sync::atomic::{AtomicBool, Ordering},
};
use tokio::{
    runtime::{Builder, Runtime},
    signal::unix::{Signal, SignalKind, signal},
};

/// Exit code for an invalid configuration, or a copy of a host (`EX_CONFIG` of sysexits.h). systemd does not restart the node.
pub const EXIT_CONFIG: u8 = 78;
/// Exit code for any other failure.
pub(crate) const EXIT_FAILURE: u8 = 1;

/// Runs the node described by a configuration file, with the built-in services, until a signal stops it.
pub fn main_with(file: &Path) -> ExitCode {
    run_with_services(ConfigFile::new(file, Vec::new()), Ok)
}

/// Runs the node described by a configuration file, with the services that `add` adds, until a signal stops it. SIGTERM and
/// SIGINT shut it down gracefully, a second signal at once. SIGHUP and `SystemService/Reload` reload the configuration.
pub fn run_with_services(
    file: ConfigFile,
    add: impl FnOnce(NodeBuilder) -> Result<NodeBuilder, ServiceError>,
) -> ExitCode {
    let mut is_started = false;
    let code = run(file, Box::new(add), &mut is_started);
    if !is_started && code != ExitCode::SUCCESS {
        // The next start may fail, too. Without the sockets that systemd stores, clients are refused meanwhile, and do not hang.
        fdstore::release();
    }
    code
}

type AddServices<'a> = Box<dyn FnOnce(NodeBuilder) -> Result<NodeBuilder, ServiceError> + 'a>;

/// Loads the configuration, starts logging and the runtime, and serves. Sets `is_started` once the node has started. This
/// function is not generic, or every program that calls it would compile the node's start and its tasks again.
#[inline(never)]
fn run(file: ConfigFile, add: AddServices<'_>, is_started: &mut bool) -> ExitCode {
    // Takes over the sockets that systemd has stored for the previous process. That changes the environment, so it must come
    // before any other thread runs.
    fdstore::inherit();
    p2p_persist::owner::enable_if_root();
    raise_open_files_limit();
    // The TCP connections that the previous process has held open for this one.
    let parked = handover::inherit();
    let config = match file.load() {
        Ok(config) => config,
        Err(errors) => {
            print_error(&errors.to_string());
            return ExitCode::from(EXIT_CONFIG);
        }
    };
    let logging = p2p_telemetry::start_logging(&config.log_level, config.log_format == LogFormat::Json);
    let log = match logging {
        Ok(log) => log,
        Err(error) => {
            print_error(&error);
            return ExitCode::from(EXIT_CONFIG);
        }
    };
    p2p_telemetry::count_panics();
    let parked = parked
        .inspect_err(|error| tracing::warn!(%error, "the TCP connections of the previous process are reset"))
        .unwrap_or_default();
    // Closes the stored sockets that are no longer configured. `None`: the policy is not known yet, so the sockets that it may
    // declare stay open.
    fdstore::retain(&config, None);
    let builder = add(NodeBuilder::new(config)).map(|builder| builder.resume(parked));
    let is_without_calls = builder.as_ref().is_ok_and(NodeBuilder::keeps_calls_off_main_runtime);
    let runtime = match runtime(is_without_calls) {
        Ok(runtime) => runtime,
        Err(error) => {
            print_error(&format!("cannot start the runtime: {error}"));
            return ExitCode::from(EXIT_FAILURE);
        }
    };
    let outcome = match builder {
        Ok(builder) => runtime.block_on(serve(builder, &file, &log, is_started)),
        Err(error) => Err(StartError::Service(error)),
    };
    // Blocking work that is still running, such as a name lookup, must not keep the process alive.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if tracing::enabled!(tracing::Level::ERROR) {
                tracing::error!(%error, "the node stops");
            } else {
                print_error(&format!("the node stops: {error}"));
            }
            let is_copy = matches!(error, StartError::CopiedHost { .. });
            ExitCode::from(if is_copy { EXIT_CONFIG } else { EXIT_FAILURE })
        }
    }
}

/// Raises the soft limit to the hard one. The usual 1,024 protects programs that use select(2), which a node does not.
fn raise_open_files_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
    {
        tracing::debug!(%error, "the limit of open files stays as it is");
    }
}

/// Builds the main runtime, which is single-threaded on a single CPU: there is no other worker to share tasks with, and the
/// overhead of sharing is an eighth of the cost of a hop.
///
/// A runtime `without_calls` has one worker. Gossip would move between several workers, and each worker would keep the memory
/// used there.
fn runtime(without_calls: bool) -> std::io::Result<Runtime> {
    let has_one_cpu = std::thread::available_parallelism().is_ok_and(|processors| processors.get() == 1);
    let mut builder = if has_one_cpu { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    if without_calls {
        builder.worker_threads(1);
    }
    build_runtime(builder)
}

/// Starts the node, handles reloads and the watchdog until a signal arrives, and then shuts the node down.
async fn serve(
    builder: NodeBuilder,
    file: &ConfigFile,
    log: &LogFilter,
    is_started: &mut bool,
) -> Result<(), StartError> {
    let mut stop = StopSignals::new().map_err(|error| StartError::Signals { error })?;
    let mut hangup = signal(SignalKind::hangup()).map_err(|error| StartError::Signals { error })?;
    let (source, mut requests) = ReloadSource::new(file.path());
    let builder = builder.reload_from(source);
    // Set just before other nodes can hear of this one.
    let is_visible = AtomicBool::default();
    let mut start = pin!(builder.start_announcing(&is_visible));
    let mut node = tokio::select! {
        node = &mut start => node?,
        () = stop.received() => {
            // A member that exits without leaving looks as if it had crashed.
            return if is_visible.load(Ordering::Relaxed) { shut_down(start, stop).await } else { Ok(()) };
        }
    };
    *is_started = true;
    systemd::ready(&node);
    let mut watchdog = systemd::Watchdog::from_environment();
    loop {
        // SIGHUP is a reload request without a recipient for its response.
        let request = tokio::select! {
            () = stop.received() => break,
            _ = hangup.recv() => ReloadRequest::default(),
            Some(request) = requests.recv() => request,
            timeout = watchdog.due() => {
                watchdog.check(&node, timeout).await;
                continue;
            }
            part = node.broken() => return Err(StartError::Broken { part }),
        };
        let mut reload = pin!(reload(&node, file, log, request));
        // A slow disk may hold up the reload, so the watchdog and the signals are served meanwhile.
        let stopped = loop {
            tokio::select! {
                () = &mut reload => break false,
                () = stop.received() => break true,
                timeout = watchdog.due() => watchdog.check(&node, timeout).await,
            }
        };
        if stopped {
            break;
        }
    }
    shut_down(async { Ok(node) }, stop).await
}

/// Stops `node` gracefully, after its start if that is still under way. A second signal ends the wait.
async fn shut_down(
    node: impl Future<Output = Result<Node, StartError>>,
    mut stop: StopSignals,
) -> Result<(), StartError> {
    let is_restart = stop.is_interrupted && fdstore::is_available();
    systemd::stopping();
    tracing::info!("shutting down; a second signal ends the node at once");
    let shutdown = async {
        let node = node.await?;
        if is_restart {
            node.plan_restart();
        }
        systemd::extend_timeout(super::stop::longest(node.config().shutdown_grace));
        node.shutdown().await;
        Ok(())
    };
    tokio::select! {
        result = shutdown => result,
        () = stop.received() => Err(StartError::Hurried),
    }
}

/// Handles a reload request and sends its response.
async fn reload(node: &Node, file: &ConfigFile, log: &LogFilter, request: ReloadRequest) {
    let source = file.clone();
    let outcome = if request.dry_run {
        node.preview_reload(move || source.load()).await
    } else {
        systemd::reloading();
        let outcome = node.reload(move || source.load()).await;
        log_outcome(node, log, &outcome);
        systemd::ready(node);
        outcome
    };
    if let Some(response) = request.response {
        // The caller may have gone away.
        response.send(outcome.map_err(|error| error.messages())).ok();
    }
}

/// Logs the outcome of a reload, after applying a new `log_level`.
fn log_outcome(node: &Node, log: &LogFilter, outcome: &Result<ReloadReport, ReloadError>) {
    let report = match outcome {
        Ok(report) => report,
        Err(ReloadError::Config(errors)) => {
            for error in &errors.errors {
                tracing::error!(%error, "reload: invalid configuration");
            }
            return tracing::error!(mistakes = errors.errors.len(), "reload refused; nothing has changed");
        }
        Err(error) => return tracing::error!(%error, "reload refused; nothing has changed"),
    };
    if report.applied.contains(&"log_level")
        && let Err(error) = log.set(&node.config().log_level)
    {
        tracing::error!(error, "the log level could not be changed");
    }
    log_report(report);
}

/// Signals that ask the node to stop.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// Whether SIGINT has come, which the unit sends for a restart.
    is_interrupted: bool,
}

impl StopSignals {
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            is_interrupted: false,
        })
    }

    async fn received(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => self.is_interrupted = true,
        }
    }
}

/// Prints an error to stderr, for failures before logging has started.
fn print_error(text: &str) {
    // The journal reads the prefix `<3>` as the priority of an error.
    let priority = if p2p_telemetry::stderr_is_journal() { "<3>" } else { "" };
    // If stderr is closed, the exit code has to do.
    for line in text.lines() {
        writeln!(std::io::stderr(), "{priority}{line}").ok();
    }
}
