//! The checks that concern the whole cluster. They need only the entry node, to which p2pctl is connected.

use super::DoctorArgs;
use crate::{
    commands::{
        services::stats,
        token::records::{self, Records},
    },
    error::Failure,
    output::{Output, printable, progress::with_progress},
    session::Session,
};
use futures_util::{StreamExt as _, stream};
use p2p_client::{CallError, Connection, ErrorKind};
use p2p_config::policy::providers;
use p2p_node::diagnose::{
    access_tokens, cluster::FINDINGS_MAX, expiry, join_tokens, leases, open_policy, versions,
};
use p2p_policy::DefaultAccess;
use p2p_proto::v1::{Finding, GetPolicyRequest, NodeInfo, ServiceState, Stats};
use p2pctl_edit::policy::Draft;
use std::{collections::BTreeSet, time::Duration};

/// The number of concurrent requests.
const CONCURRENT_REQUESTS: usize = 16;
/// The maximum number of services without an entry of `providers` that are reported.
const SERVICES_MAX: usize = 20;
/// The default of `--expires-within` for nodes: only expired certificates, because each node itself reports a late renewal.
const NODE_EXPIRY_NOTICE: Duration = Duration::ZERO;

/// The findings that need only the `entry` node: on calls, leases, certificates, tokens, versions and the policy.
pub(super) async fn findings(
    args: &DoctorArgs,
    entry: &Connection,
    nodes: &[NodeInfo],
    session: &Session<'_>,
    output: &Output,
    now: i64,
) -> Vec<Finding> {
    let all_services = "";
    let stats = with_progress("asking for the statistics of calls", entry.stats(all_services)).await;
    let stats = match stats {
        Ok(stats) => stats,
        Err(error) => {
            output.note(&format!("Calls were not examined: {error}"));
            Stats::default()
        }
    };
    if let Some(gap) = stats::describe_missing(stats.missing.len()) {
        output.note(&format!("This report lacks {gap}."));
    }
    let mut findings = stats.findings;
    if findings.len() >= FINDINGS_MAX {
        output.note(&format!(
            "This report has only the {FINDINGS_MAX} most urgent findings about services and members. \
             `p2pctl services list` and `p2pctl cluster nodes` show the state of all."
        ));
    }
    match with_progress("asking for leases", expiring_leases(entry, session, output, now)).await {
        Ok(expiring) => expiring.into_iter().for_each(|lease| leases::add(lease, &mut findings)),
        Err(error) => output.note(&format!("Leases were not examined: {error}")),
    }
    findings.extend(expiry::of_nodes(nodes, args.expires_within.unwrap_or(NODE_EXPIRY_NOTICE), now));
    // No access token may list tokens, and each attempt would be a denial in the audit log.
    if let Some(within) = args.expires_within
        && session.global().token.is_none()
    {
        match with_progress("asking for join tokens", expiring_join_tokens(entry, within, now)).await {
            Ok(expiring) => findings.extend(expiring),
            Err(error) => output.note(&format!("Join tokens were not examined: {error}")),
        }
        match expiring_access_tokens(entry, within, session, output, now).await {
            Ok(expiring) => findings.extend(expiring),
            Err(failure) => output.note(&format!("Access tokens were not examined: {}", failure.message)),
        }
    }
    findings.extend(versions::too_old(nodes));
    findings.extend(versions::mixed(nodes));
    match with_progress("asking for the policy", policy_findings(entry)).await {
        Ok(about_policy) => findings.extend(about_policy),
        Err(error) => output.note(&format!("The policy was not examined: {error}")),
    }
    findings
}

/// Reports the registrations whose lease (`services register --lease`) expires soon, after which the node removes them. A healthy
/// instance keeps its lease, so only the nodes with an instance that does not serve are examined. The requests go through
/// `entry`, and so reach nodes behind NAT.
async fn expiring_leases(
    entry: &Connection,
    session: &Session<'_>,
    output: &Output,
    now: i64,
) -> Result<Vec<Finding>, CallError> {
    let providers = entry.list_services().await?.into_iter().flat_map(|service| service.providers);
    let nodes: BTreeSet<_> = providers
        .filter(|provider| provider.state() != ServiceState::Serving)
        .map(|provider| provider.node_id)
        .collect();
    let requests = nodes.iter().map(|node| async move { (node, entry.list_services_at(node).await) });
    let mut responses = stream::iter(requests).buffered(CONCURRENT_REQUESTS);
    let mut findings = Vec::new();
    while let Some((node, response)) = responses.next().await {
        let services = response.unwrap_or_else(|error| {
            let error = session.call_failure(&error).message;
            output.note(&printable(&format!("Leases at {node} were not examined: {error}")));
            Vec::new()
        });
        for finding in services
            .iter()
            .flat_map(|service| &service.upstreams)
            .filter_map(|upstream| leases::expiring(node, upstream, now))
        {
            // A pattern is listed with each of its services.
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
    }
    Ok(findings)
}

/// Reports the join tokens of `entry` that expire within the given time. Finds nothing unless `entry` is a
/// coordinator and the caller an admin.
async fn expiring_join_tokens(
    entry: &Connection,
    within: Duration,
    now: i64,
) -> Result<Vec<Finding>, CallError> {
    match entry.list_join_tokens().await {
        Ok(tokens) => Ok(join_tokens::expiring(&tokens, within, now)),
        // The detail `coordinators` marks the refusal of a node that is no coordinator, and refers the caller to those.
        Err(error) if error.kind() == ErrorKind::Denied || error.detail("coordinators").is_some() => {
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

/// Reports the subjects whose last access token expires within the given time. Finds nothing unless the caller is an admin.
async fn expiring_access_tokens(
    entry: &Connection,
    within: Duration,
    session: &Session<'_>,
    output: &Output,
    now: i64,
) -> Result<Vec<Finding>, Failure> {
    let lists = match with_progress("asking for access tokens", entry.list_tokens()).await {
        Ok(lists) => lists,
        Err(error) if error.kind() == ErrorKind::Denied => return Ok(Vec::new()),
        // `entry` is no coordinator. Only a certificate gives rights at the coordinators that it names.
        Err(error) if error.detail("coordinators").is_some() => {
            if session.global().cert.is_none() {
                return Ok(Vec::new());
            }
            records::fetch_lists(session, output).await?
        }
        Err(error) => return Err(session.call_failure(&error)),
    };
    for gap in records::describe_gaps(&lists) {
        output.note(&printable(&format!("Not all access tokens were examined. {gap}")));
    }
    let mut findings = access_tokens::expiring(&Records::merge(lists).tokens, within, now);
    if findings.len() > FINDINGS_MAX {
        findings.truncate(FINDINGS_MAX);
        output.note(&format!(
            "This report has only the {FINDINGS_MAX} access tokens that expire first. `p2pctl token list` shows all."
        ));
    }
    Ok(findings)
}

/// Reports where the policy of `entry` is too open: wide rules, and services that any node may provide.
async fn policy_findings(entry: &Connection) -> Result<Vec<Finding>, CallError> {
    let policy = entry.policy(GetPolicyRequest::default()).await?;
    let Ok(draft) = Draft::new(&policy.document) else { return Ok(Vec::new()) };
    let mut findings = wide_rules(&draft);
    let uncovered = providers::uncovered(draft.policy());
    if !uncovered.is_empty() {
        let members = entry.list_nodes().await?;
        for (service, line) in uncovered.iter().take(SERVICES_MAX) {
            findings.push(open_policy::open_to_any_provider(service, *line, &members));
        }
    }
    Ok(findings)
}

/// The wide rules that `policy allow` of 0.3.0 wrote, unless the policy allows by default. A wide rule lists `admin`, `node` or
/// `token`, and trusts any node to forward a caller's certificate (`*` in its `via`).
fn wide_rules(draft: &Draft) -> Vec<Finding> {
    if draft.policy().default == DefaultAccess::Allow {
        return Vec::new();
    }
    let rules = draft.find_wide_rules(&crate::commands::policy::methods::all());
    rules.into_iter().map(|rule| open_policy::wide_rule(rule.description, &rule.command)).collect()
}
