//! Self-diagnosis: what is wrong with this node and its host. `p2pctl doctor` requests it from each node.
//!
//! | file | what it checks |
//! |---|---|
//! | `files` | file permissions, the state directory, the backup and expiry of the CA |
//! | `legs` | which members respond to this node |
//! | `package` | files that take precedence over the package; an outdated unit |
//! | `root` | a lost holder of the root's key, and a stalled rotation |
//! | `seeds` | `coordinator_addresses` that lead to no coordinator |
//! | `policy` | a missing or discarded policy, and members that cannot enforce it |
//! | `instances` `ports` `report` | its upstreams, the ports of members, and its listeners, for the cluster's findings |
//!
//! A check is a function from its inputs to findings. None changes anything; the probe of the state directory
//! removes its file again.

mod files;
pub(crate) mod instances;
mod legs;
mod package;
pub(crate) mod policy;
pub(crate) mod ports;
pub(crate) mod report;
mod root;
mod seeds;

pub(crate) use legs::Connections;
pub use package::hidden_package;

use crate::{local_node::LocalNode, server::listener::lacks_address};
use p2p_cluster::enrol::{Enrolment, Rotation};
use p2p_config::{Config, Listener, ReloadResult, RunningConfig};
use p2p_identity::{rfc3339, schedule::time_left};
use p2p_proto::v1::{ExamineResponse, Finding};
use p2p_types::{NodeId, Role, release::OLDEST_MEMBER};
use policy::PolicyChecks;
use rustls_pki_types::UnixTime;
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

/// How long a node reports that another process holds its id. While both run, this is noticed every minute.
const DUPLICATE_ID_REMEMBERED: Duration = Duration::from_secs(600);
/// How late a renewal may be at most: nodes retry at least once an hour.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(86_400);
/// The percentage of the open file limit above which usage is reported.
const FILES_USED_MAX: u64 = 80;

/// Runs the checks that `p2pctl doctor` requests.
#[derive(Debug)]
pub(crate) struct Examiner {
    pub local: LocalNode,
    pub running: RunningConfig,
    pub policy: PolicyChecks,
    pub rotation: Arc<Rotation>,
    pub enrolment: Arc<Enrolment>,
}

impl Examiner {
    /// Runs all checks. Takes as long as the slower of a disk and a member that does not respond, within their limits.
    /// Calls the members over these `connections`.
    pub(crate) async fn examine(&self, connections: Connections) -> ExamineResponse {
        let mut response = examine_host(&self.local, &self.running, connections).await;
        response.findings.extend(self.policy.findings());
        response.findings.extend(self.policy.doubtful_callers());
        response.findings.extend(root::findings(&self.local, &self.rotation));
        response.findings.extend(self.enrolment.refused_renewals().into_iter().map(refused_renewal));
        response
    }
}

/// Checks this node's files, configuration and certificate, and its connections to the members. *Drift* is a difference between
/// the configuration's file and what the node runs with.
async fn examine_host(
    local: &LocalNode,
    running: &RunningConfig,
    connections: Connections,
) -> ExamineResponse {
    let LocalNode { id: node, gossip, revocations, .. } = local;
    let role = local.role;
    let config = running.current();
    let file = running.file().map(ToOwned::to_owned);
    let on_disk = {
        let config = config.clone();
        tokio::task::spawn_blocking(move || files::all(&config, role, file.as_deref()))
    };
    let views = gossip.view();
    let dry_run = true;
    let (on_disk, drift, mut reachability, seeds) = tokio::join!(
        on_disk,
        running.reload(dry_run),
        legs::call_all(gossip.pool(), connections, node, &views),
        seeds::check(role, gossip)
    );

    let mut findings = on_disk.unwrap_or_default();
    // The dry run has seen the files as they are now.
    let ignored = if let Ok(Ok(report)) = &drift { report.ignored.as_slice() } else { config.ignored() };
    findings.extend(ignored.iter().map(|warning| files::ignored_rules(warning)));
    findings.extend(drift.ok().and_then(|response| config_drift(&response, running)));
    findings.extend(running.unavailable().into_iter().map(unavailable));
    findings.extend(config.listeners.iter().filter(|listener| lacks_address(listener)).map(without_address));
    findings.extend(seeds);
    findings.extend(open_files(&config, running.file(), OpenFiles::now()));
    findings.extend(duplicate_id(gossip.duplicate_id_noticed(), SystemTime::now()));
    let identity = gossip.pool().identity().current();
    findings.extend(late_renewal(identity.renewal_time(), identity.not_after(), UnixTime::now()));
    if revocations.is_incomplete() {
        findings.push(lost_revocations());
    }
    // A leg is the path to one member. It has no `reason` if the member has responded, but is not considered alive.
    let silent = reachability.broken.iter().filter(|leg| !leg.reason.is_empty()).count();
    let reaches_nobody = silent == reachability.called as usize;
    // A node may not have heard of its own eviction, so it also asks whether that is why it reaches nobody.
    if revocations.is_evicted(node) || (reaches_nobody && gossip.is_refused_as_evicted().await) {
        // Other nodes refuse an evicted node, so this finding replaces the list of broken paths.
        reachability.broken.clear();
        findings.push(evicted(node, role));
    }
    for finding in &mut findings {
        finding.subject = node.to_string();
    }
    // These findings are about other members, so they come after the subjects are set.
    findings.extend(gossip.refused_as_too_old().into_iter().map(too_old));
    ExamineResponse {
        node_id: node.to_string(),
        findings,
        called: reachability.called,
        legs: reachability.broken,
    }
}

/// A finding about this node. `what` describes the problem.
fn finding(check: &str, what: String, impact: &str, fix: String) -> Finding {
    Finding { check: check.to_owned(), what, why: impact.to_owned(), fix, ..Finding::default() }
}

/// The finding about a node whose stored revocations were damaged or missing.
fn lost_revocations() -> Finding {
    finding(
        "state_directory",
        "revocations were lost, and no other node has restored them yet".to_owned(),
        "it accepts no admin certificates and no access tokens, because any of them may have been revoked",
        "make sure that a coordinator is alive, which resolves this; if this is the only node, start it once with \
         `p2p-node --accept-state-loss`"
            .to_owned(),
    )
}

fn evicted(node: &NodeId, role: Role) -> Finding {
    let token = if role == Role::Coordinator {
        "under a new name, with a token of `p2pctl cluster join-token create --role coordinator --node NAME`"
            .to_owned()
    } else {
        format!("with a token of `p2pctl cluster join-token create --node {node} --replace`")
    };
    finding(
        "evicted",
        "it is evicted, or so is the coordinator that enrolled it, or another host has taken its name"
            .to_owned(),
        "other nodes refuse its certificate: it can neither serve nor call",
        format!(
            "if it was itself evicted by mistake, run `p2pctl cluster readmit {node}` at a coordinator; otherwise move its \
             certificate and key away, and join again {token}"
        ),
    )
}

/// A listener, log or service that the node could not open.
fn unavailable(error: String) -> Finding {
    finding(
        "config_unavailable",
        error,
        "it runs without this part of its configuration",
        "on its host, fix the cause, and the node opens it by itself; or change the setting, then `p2pctl config reload`"
            .to_owned(),
    )
}

/// A listener whose address no interface has. That is no alert, since its containers may be down on purpose.
fn without_address(listener: &Listener) -> Finding {
    let listen = listener.listen;
    finding(
        "listener_address",
        format!("no interface has the address of its listener {listen}"),
        "no client can reach it; Docker may have given the network another subnet, and may give this one to another project",
        format!(
            "start that network; or on its host, `p2pctl listeners remove --listen {listen}`, and add the listener at \
             0.0.0.0:{}, where the policy knows containers by their bridge",
            listen.port()
        ),
    )
}

/// The finding about settings in the file that the node has not applied, according to a dry run of a reload.
fn config_drift(response: &ReloadResult, running: &RunningConfig) -> Option<Finding> {
    let shell_argument = files::shell_argument(running.file()?);
    let file = running.file()?.display();
    let report = match response {
        Ok(report) => report,
        Err(errors) => {
            let first = errors.first().map(String::as_str).unwrap_or_default();
            let more = errors.len().saturating_sub(1);
            let others = if more == 0 { String::new() } else { format!(" (and {more} more)") };
            return Some(finding(
                "config_drift",
                format!("its configuration is not valid: {first}{others}"),
                "it still runs with its previous configuration, but would not start again, or only in part",
                format!(
                    "on its host, `p2pctl config validate --file {shell_argument}` lists the mistakes; fix them, then `p2pctl config reload`"
                ),
            ));
        }
    };
    let needs_reload = !report.applied.is_empty() || report.certificates;
    let needs_restart = !report.needs_restart.is_empty();
    let fix = match (needs_reload, needs_restart) {
        (false, false) => return None,
        (true, false) => "`p2pctl config reload` at this node".to_owned(),
        (false, true) => "`systemctl restart p2p-node` on its host".to_owned(),
        (true, true) => {
            "`systemctl restart p2p-node` on its host; `p2pctl config reload` applies what it can at once"
                .to_owned()
        }
    };
    let mut changed_keys: Vec<&str> = report.applied.iter().chain(&report.needs_restart).copied().collect();
    if report.certificates {
        changed_keys.push("certificates");
    }
    Some(finding(
        "config_drift",
        format!("part of {file} is not in force: {}", changed_keys.join(", ")),
        "the file does not show what the node does now, but what it will do after a restart",
        fix,
    ))
}

/// The number of open files, and the limit on it.
#[derive(Clone, Copy, Debug)]
struct OpenFiles {
    used: Option<u64>,
    limit: Option<u64>,
}

impl OpenFiles {
    fn now() -> Self {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        // Reading the directory opens one more file.
        let used =
            std::fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count().saturating_sub(1) as u64);
        Self { used, limit }
    }
}

/// The finding if the node is close to its limit of open files, or the limit is less than twice `connections_max`.
fn open_files(config: &Config, file: Option<&Path>, files: OpenFiles) -> Option<Finding> {
    let limit = files.limit?;
    let needed = u64::from(config.connections_max.get()).saturating_mul(2);
    let used = files.used.filter(|used| used.saturating_mul(100) > limit.saturating_mul(FILES_USED_MAX));
    let what = match used {
        Some(used) => format!("it has {used} of at most {limit} files open"),
        None if limit < needed => {
            format!(
                "it may have {limit} files open, but connections_max ({}) needs {needed}",
                config.connections_max
            )
        }
        None => return None,
    };
    let option = file.map(|file| format!(" --file {}", files::shell_argument(file))).unwrap_or_default();
    Some(finding(
        "open_files",
        what,
        "a node without file descriptors accepts no connections, and cannot write its state",
        format!(
            "raise LimitNOFILE= of its unit (or `ulimit -n`) to {} and restart it; or, on its host, `p2pctl config set \
             connections_max {} --reload{option}`",
            needed.max(limit.saturating_mul(2)),
            (limit / 2).max(1)
        ),
    ))
}

/// A certificate whose renewal is overdue: by a day or, if that is less, by half of the time that was left until it expires.
fn late_renewal(due: UnixTime, ends: UnixTime, now: UnixTime) -> Option<Finding> {
    let tolerance = RENEWAL_TIMEOUT.min(time_left(ends, due) / 2);
    if time_left(now, due) <= tolerance {
        return None;
    }
    Some(finding(
        "certificate_renewal",
        format!("its certificate was due for renewal on {}, and expires on {}", rfc3339(due), rfc3339(ends)),
        "once it has expired, no other node accepts this one: it can neither serve nor call",
        "make sure that a coordinator with the CA's key is running, and that this node can reach it (`p2pctl cluster nodes`); the \
         node's log says why the last attempt failed"
            .to_owned(),
    ))
}

/// The finding about a node, this or another, that cannot renew its certificate.
fn refused_renewal((node, reason): (NodeId, String)) -> Finding {
    let general = finding(
        "certificate_renewal",
        format!("it cannot renew its certificate: {reason}"),
        "once it has expired, no other node accepts this one: it can neither serve nor call",
        format!(
            "make sure that it reaches a coordinator, and that only one host runs as {node}. If it is still refused, move its \
             certificate and key away, and join with a token of `p2pctl cluster join-token create --node {node} --replace`"
        ),
    );
    Finding { subject: node.to_string(), ..general }
}

/// The finding about another member, which this node refuses for its release.
fn too_old((node, release): (NodeId, String)) -> Finding {
    let general = finding(
        "version_too_old",
        format!("it runs release {release:?}, and nodes of releases after {OLDEST_MEMBER} refuse it"),
        "it hears of no revocations, so it still accepts revoked admins and tokens",
        format!("upgrade it to {OLDEST_MEMBER} first; see docs/upgrading.md#upgrade-from-an-older-release"),
    );
    Finding { subject: node.to_string(), ..general }
}

/// The finding if another process was recently noticed to hold this node's id.
fn duplicate_id(noticed: Option<SystemTime>, now: SystemTime) -> Option<Finding> {
    let ago = now.duration_since(noticed?).unwrap_or_default();
    if ago >= DUPLICATE_ID_REMEMBERED {
        return None;
    }
    Some(finding(
        "duplicate_id",
        format!("another process holds its id and key; noticed {} s ago", ago.as_secs()),
        "they keep replacing each other: either one may get the calls, and a copy may get nearly all of them",
        "stop one of them, and give it a name and certificate of its own: `p2pctl cluster join-token create --node NAME`, \
         then `p2p-node --join` with that name as node_id"
            .to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_config::{ReloadReport, ReloadSource};
    use tokio::sync::watch;

    fn config(text: &str) -> Config {
        Config::from_yaml(&format!("node_id: a\n{text}"), "test").expect("valid")
    }

    #[test]
    fn the_limit_of_open_files_is_measured_by_the_connections() {
        let config = config("connections_max: 100\n");
        let description =
            |used, limit| open_files(&config, None, OpenFiles { used, limit }).map(|finding| finding.what);
        assert_eq!(description(Some(10), Some(200)), None);
        assert_eq!(description(Some(10), None), None);
        assert_eq!(
            description(None, Some(199)).expect("too few"),
            "it may have 199 files open, but connections_max (100) needs 200"
        );
        assert_eq!(
            description(Some(321), Some(400)).expect("nearly all"),
            "it has 321 of at most 400 files open"
        );
        assert_eq!(description(Some(320), Some(400)), None);
        let (file, files) = (Path::new("/etc/p2p/node.yaml"), OpenFiles { used: None, limit: Some(150) });
        let fix = open_files(&config, Some(file), files).expect("too few").fix;
        assert!(fix.contains("to 300 and restart"), "{fix}");
        assert!(fix.ends_with("connections_max 75 --reload --file /etc/p2p/node.yaml`"), "{fix}");
    }

    #[test]
    fn an_overdue_renewal_is_reported() {
        let hour = |hour: u64| UnixTime::since_unix_epoch(Duration::from_secs(hour * 3600));
        let day = |day: u64| hour(24 * day);
        assert_eq!(late_renewal(day(20), day(30), day(19)), None);
        assert_eq!(late_renewal(day(20), day(30), day(21)), None);
        let reported = late_renewal(day(20), day(30), day(23)).expect("late");
        assert_eq!(
            reported.what,
            "its certificate was due for renewal on 1970-01-21T00:00:00Z, and expires on 1970-01-31T00:00:00Z"
        );
        // A certificate that lives for a day would expire before it is a day late.
        assert_eq!(late_renewal(hour(16), hour(24), hour(20)), None);
        assert!(late_renewal(hour(16), hour(24), hour(21)).is_some());
    }

    #[test]
    fn a_duplicate_id_is_reported_for_a_while() {
        let now = SystemTime::now();
        let ago = |seconds| duplicate_id(Some(now - Duration::from_secs(seconds)), now);
        assert!(duplicate_id(None, now).is_none() && ago(600).is_none());
        assert!(ago(12).expect("just now").what.ends_with("noticed 12 s ago"));
    }

    #[test]
    fn config_drift_names_the_command_that_applies_the_file() {
        let (source, _requests) = ReloadSource::new(Path::new("/etc/p2p/node.yaml"));
        let running = RunningConfig::new(watch::channel(config("")).1, Some(source));
        let report = |applied: &[&'static str], needs_restart: &[&'static str], certificates| {
            let response = Ok(ReloadReport {
                applied: applied.into(),
                needs_restart: needs_restart.into(),
                certificates,
                ignored: Vec::new(),
                warnings: Vec::new(),
            });
            config_drift(&response, &running)
        };
        assert_eq!(report(&[], &[], false), None);
        let reported = report(&["zone"], &[], true).expect("drift");
        assert_eq!(reported.what, "part of /etc/p2p/node.yaml is not in force: zone, certificates");
        assert!(reported.fix.starts_with("`p2pctl config reload`"));
        assert!(report(&[], &["port"], false).expect("drift").fix.starts_with("`systemctl restart"));
        assert!(report(&["zone"], &["port"], false).expect("drift").fix.contains("applies what it can"));
        let wrong =
            config_drift(&Err(vec!["node.yaml:1: a".into(), "b".into()]), &running).expect("a finding");
        assert_eq!(wrong.what, "its configuration is not valid: node.yaml:1: a (and 1 more)");
    }
}
