//! `p2pctl doctor`: finds problems, if possible before they do harm.
//!
//! | file | purpose |
//! |---|---|
//! | `entry` | the checks of the whole cluster, which need only the connected node (the entry node) |
//! | `survey` | gets from each node its clock, its own findings, and the members that it reaches |
//! | `clocks` `reachability` | problems that appear only when the responses of all nodes are compared |
//! | `local` | the caller's files and token |
//!
//! All other checks are in `p2p_node::diagnose`.

mod clocks;
mod entry;
mod local;
mod reachability;
mod survey;

use crate::{
    error::{Exit, Failure, Outcome},
    output::{
        Output,
        progress::with_progress,
        table::{Cell, Table, Tone},
    },
    session::Session,
};
use clap::Args;
use p2p_node::diagnose::{cluster::severity, versions};
use p2p_proto::v1::{Finding, NodeInfo};
use p2p_types::{advice::first_few, unix::unix_now};
use serde::Serialize;
use std::time::Duration;

/// Finds problems in the cluster, and shows how to fix them
///
/// Use it for troubleshooting and in cron jobs. Exit code 0 means that there are no findings. Exit code 6
/// means that the output lists findings, each with the reason and the command that fixes it.
///
/// For services, doctor reports failing instances, overloaded instances and leases that expire soon.
///
/// For certificates, doctor reports late renewals on nodes, and warns if the files in --ca and --cert expire
/// soon.
///
/// For nodes, doctor compares the releases and the clocks, and checks which members each node can reach.
///
/// Each node also checks itself. The node reports unapplied configuration changes, and problems with the
/// state directory, file permissions or the open file limit. It also reports a duplicate node name, a CA
/// without a backup, and addresses that lead to no coordinator.
///
/// p2pctl connects to each node directly, with your credentials. If you use the local socket, p2pctl uses the
/// admin certificate from `p2pctl init` or from a context, provided that you can read the files.
///
/// To check outbound-only nodes from another host, you need an access token issued with --view. The output
/// lists the nodes that p2pctl could not check.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl doctor
  p2pctl doctor --expires-within 14d
  p2pctl doctor --expires-within 90d -o json | jq -r \\
      '.items[] | \"\\(.subject): \\(.fix)\"'")]
pub(crate) struct DoctorArgs {
    /// Report the certificates and your access token if they expire within this time, such as 14d or 12h. By
    /// default, a certificate file is reported in the last third of its lifetime, at most 30d before expiry.
    /// A node's certificate is reported by default only if the renewal is late. Tokens are reported only
    /// with this option, and an access token that was issued for a week or less only in the last third of its
    /// lifetime. An admin also sees each valid access token whose subject has no later one. An admin who is
    /// connected to a coordinator sees that coordinator's join tokens, too, if they were issued for more than
    /// a week, have uses left, and have no successor
    #[arg(long, value_name = "TIME", value_parser = parse_within)]
    expires_within: Option<Duration>,
}

fn parse_within(text: &str) -> Result<Duration, String> {
    p2p_config::parse_duration(text).map_err(|error| error.to_string())
}

/// A finding in structured output.
#[derive(Serialize)]
struct RatedFinding<'a> {
    check: &'a str,
    subject: &'a str,
    what: &'a str,
    why: &'a str,
    fix: &'a str,
    severity: &'static str,
}

/// The structured output.
#[derive(Serialize)]
struct DoctorReport<'a> {
    items: Vec<RatedFinding<'a>>,
    not_examined: &'a [String],
}

/// The findings in the cluster, and which nodes were examined.
#[derive(Default)]
struct Examination {
    findings: Vec<Finding>,
    examined: Vec<String>,
    /// The other nodes that should be running.
    not_examined: Vec<String>,
}

impl Examination {
    fn new(findings: Vec<Finding>, examined: Vec<String>, nodes: &[NodeInfo]) -> Self {
        let others =
            nodes.iter().filter(|node| survey::should_run(node) && !examined.contains(&node.node_id));
        let not_examined = others.map(|node| node.node_id.clone()).collect();
        Self { findings, examined, not_examined }
    }
}

/// Runs the verb.
pub(crate) async fn run(args: &DoctorArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let now = unix_now();
    let mut findings = local::expiring_files(session, args.expires_within, now)?;
    if let Some(within) = args.expires_within
        && let Some(lifetime) = session.token()?.and_then(|token| token.lifetime())
    {
        findings.extend(local::expiring_token(&lifetime, within, now));
    }
    findings.extend(session.global().key.as_deref().and_then(local::readable_key));
    let cluster = match examine_cluster(args, session, output, now).await {
        Ok(cluster) => cluster,
        // An expired file may be the reason why no node responds.
        Err(failure) if !findings.is_empty() => {
            output.note(&format!("No node was examined: {}", failure.message));
            Examination::default()
        }
        Err(failure) => return Err(failure),
    };
    // The examined nodes may all be on other hosts, so p2pctl itself checks whether other files hide the package's files here.
    if !cluster.findings.iter().any(|finding| finding.check == "installation") {
        let hidden = p2p_node::diagnose::node::hidden_package();
        findings.extend(hidden.map(|finding| Finding { subject: "this host".to_owned(), ..finding }));
    }
    findings.extend(cluster.findings);
    print(&Examination { findings, ..cluster }, output)
}

/// The only findings to report if the entry node is evicted or cut off, since its view of the other nodes is then wrong. `None`
/// if the entry node is not isolated.
fn isolation_findings(survey: &survey::Survey) -> Option<Vec<Finding>> {
    let own: Vec<&Finding> =
        survey.findings.iter().filter(|finding| finding.subject == survey.entry).collect();
    if let Some(&evicted) = own.iter().find(|finding| finding.check == "evicted") {
        return Some(vec![evicted.clone()]);
    }
    let response = survey.responses.iter().find(|response| response.node == survey.entry)?;
    let mut findings = vec![reachability::cut_off(&response.examined)?];
    findings.extend(own.into_iter().cloned());
    Some(findings)
}

/// Names the nodes that run, but could not be examined with the caller's credentials.
fn print_skipped_nodes(survey: &survey::Survey, output: &Output) {
    for (reason, nodes) in &survey.skipped {
        output.note(&format!("Not examined, because {reason}: {}", first_few(nodes)));
    }
    if !survey.behind_nat.is_empty() {
        output.note(&format!(
            "Not examined, because they are outbound-only: {}. Use a --view token, or run `p2pctl doctor` on their hosts.",
            first_few(&survey.behind_nat)
        ));
    }
}

/// Examines the cluster and each of its nodes.
async fn examine_cluster(
    args: &DoctorArgs,
    session: &Session<'_>,
    output: &Output,
    now: i64,
) -> Result<Examination, Failure> {
    let entry = session.connect().await?;
    let nodes: Vec<NodeInfo> = session.response(entry.list_nodes()).await?;
    let mut findings = entry::findings(args, &entry, &nodes, session, output, now).await;

    let survey = with_progress("asking every node", survey::survey(session, &entry, &nodes)).await?;
    if let Some(mut findings) = isolation_findings(&survey) {
        // The entry node may be cut off because it refuses all other nodes as too old, so findings about versions are kept.
        findings.extend(survey.findings.into_iter().filter(versions::is_about_too_old));
        findings.extend(versions::too_old(&nodes));
        return Ok(Examination::new(findings, vec![survey.entry], &nodes));
    }
    print_skipped_nodes(&survey, output);
    findings.extend(clocks::find_skew(&survey.clocks()));
    let coordinators = nodes.iter().filter(|node| node.role == p2p_types::Role::Coordinator.as_str());
    let coordinators: Vec<_> = coordinators.map(|node| node.node_id.as_str()).collect();
    findings.extend(reachability::broken_connections(&survey.views(), &coordinators));
    // Several nodes may report the same finding about a third node.
    for finding in survey.findings {
        if !findings.iter().any(|known| is_same_finding(known, &finding)) {
            findings.push(finding);
        }
    }
    let mut unreported = survey.down;
    unreported.retain(|node| findings.iter().all(|finding| finding.subject != *node));
    if !unreported.is_empty() {
        output.note(&format!("Not examined, because they are down: {}", first_few(&unreported)));
    }
    if survey.responses.is_empty() {
        findings.push(nobody_examined());
    }
    let examined: Vec<String> = survey.responses.into_iter().map(|response| response.node).collect();
    Ok(Examination::new(merge_findings_of_silent_nodes(findings, &examined), examined, &nodes))
}

/// Whether two findings read alike. Ignores the severity and the summary, which only the findings from statistics have.
fn is_same_finding(a: &Finding, b: &Finding) -> bool {
    a.check == b.check && a.subject == b.subject && a.what == b.what && a.why == b.why && a.fix == b.fix
}

/// Merges the findings about a node that does not respond, which several checks notice. The first finding stays, and gains the
/// reports of other nodes that cannot reach the node (`unreachable_leg`), unless it already says that a coordinator cannot
/// connect to it (`node_unreachable`).
fn merge_findings_of_silent_nodes(findings: Vec<Finding>, examined: &[String]) -> Vec<Finding> {
    let is_about_silence = |finding: &Finding| {
        ["node_down", "node_unreachable", "unreachable_leg", "not_examined"].contains(&finding.check.as_str())
            && !examined.contains(&finding.subject)
    };
    let too_old: Vec<String> = findings
        .iter()
        .filter(|finding| versions::is_about_too_old(finding))
        .map(|finding| finding.subject.clone())
        .collect();
    let mut merged: Vec<Finding> = Vec::new();
    for finding in findings {
        // A member whose release is too old is refused, and so seems silent or absent. Only its age is reported.
        let is_about_absence = is_about_silence(&finding) || finding.check == "node_absent";
        if is_about_absence && too_old.contains(&finding.subject) {
            continue;
        }
        let first =
            merged.iter_mut().find(|first| first.subject == finding.subject && is_about_silence(first));
        match first {
            Some(first) if is_about_silence(&finding) => {
                if finding.check == "unreachable_leg" && first.check != "node_unreachable" {
                    first.what = format!("{}; {}", first.what, finding.what);
                }
            }
            Some(_) | None => merged.push(finding),
        }
    }
    // A silent node is suspect for a few seconds before it is down. The other findings say more about it.
    let silent: Vec<String> = merged
        .iter()
        .filter(|finding| is_about_silence(finding))
        .map(|finding| finding.subject.clone())
        .collect();
    merged.retain(|finding| finding.check != "node_suspect" || !silent.contains(&finding.subject));
    merged
}

/// The finding if no node was examined: the absence of other findings then proves nothing.
fn nobody_examined() -> Finding {
    Finding {
        check: "not_examined".into(),
        subject: "the cluster".to_owned(),
        what: "no node could be examined".to_owned(),
        why: "what only the nodes themselves know, such as their files and limits, was not checked".into(),
        fix: "run it where the nodes can be reached, with credentials that they accept, or run it on their hosts".to_owned(), ..Finding::default() }
}

fn exit(findings: &[Finding]) -> Exit {
    if findings.is_empty() { Exit::Success } else { Exit::Degraded }
}

fn print(examination: &Examination, output: &Output) -> Outcome {
    let Examination { findings, examined, not_examined } = examination;
    if output.format().is_structured() {
        let rated = findings.iter().map(|Finding { check, subject, what, why, fix, .. }| RatedFinding {
            check,
            subject,
            what,
            why,
            fix,
            severity: severity(check),
        });
        output
            .object("Findings", &DoctorReport { items: rated.collect(), not_examined }, |_| String::new())?;
    } else {
        output.data(&text(findings, examined, output))?;
    }
    Ok(exit(findings))
}

fn text(findings: &[Finding], examined: &[String], output: &Output) -> String {
    if findings.is_empty() {
        return format!("no findings at {}\n", first_few(examined));
    }
    let block = |finding: &Finding| {
        let mut lines = Table::lines("");
        // A finding about a service continues with the findings about its instances, each of which gets a line.
        let what = finding.what.replace("; the instance ", "\nthe instance ");
        let mut label = finding.subject.as_str();
        for line in what.split('\n') {
            lines.row(vec![label.into(), Cell::new(line, Tone::Warn)]);
            label = "  and";
        }
        lines.row(vec!["  why".into(), finding.why.as_str().into()]);
        lines.row(vec!["  fix".into(), finding.fix.as_str().into()]);
        output.render(&lines)
    };
    findings.iter().map(block).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn each_instance_in_a_finding_has_a_line() {
        let finding = Finding {
            check: "no_provider".into(),
            subject: "api".to_owned(),
            what: "it has no provider; the instance a is failing: x; the instance b is failing: y".to_owned(),
            why: "its calls fail".into(),
            fix: "start it".to_owned(),
            ..Finding::default()
        };
        let rendered = text(&[finding], &[], &Output::new(Format::Table));
        let expected = [
            "api    it has no provider",
            "  and  the instance a is failing: x",
            "  and  the instance b is failing: y",
        ];
        assert_eq!(rendered.lines().take(3).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_suspect_node_is_listed_once() {
        let finding = |check: &'static str, subject: &str| Finding {
            check: check.into(),
            subject: subject.to_owned(),
            what: String::new(),
            why: "".into(),
            fix: String::new(),
            ..Finding::default()
        };
        let unreachable = finding("unreachable_leg", "w-1");
        let only_suspect = finding("node_suspect", "w-2");
        let findings = vec![finding("node_suspect", "w-1"), unreachable.clone(), only_suspect.clone()];
        assert_eq!(merge_findings_of_silent_nodes(findings, &[]), [unreachable, only_suspect]);
    }

    #[test]
    fn each_finding_says_what_why_and_how_to_mend_it() {
        let output = Output::new(Format::Table);
        let nodes: Vec<String> = (1..=7).map(|number| format!("n-{number}")).collect();
        assert_eq!(text(&[], &nodes[..2], &output), "no findings at n-1, n-2\n");
        assert_eq!(text(&[], &nodes, &output), "no findings at n-1, n-2, n-3, n-4, n-5 and 2 more\n");
        assert_eq!(exit(&[]), Exit::Success);
        let finding = |subject: &str| Finding {
            check: "certificate_expiry".into(),
            subject: subject.to_owned(),
            what: "its certificate expires".to_owned(),
            why: "it matters".into(),
            fix: "p2pctl certs generate".to_owned(),
            ..Finding::default()
        };
        let findings = [finding("w-1"), finding("worker-2")];
        assert_eq!(exit(&findings), Exit::Degraded);
        assert_eq!(
            text(&findings, &nodes, &output),
            "\
w-1    its certificate expires
  why  it matters
  fix  p2pctl certs generate

worker-2  its certificate expires
  why     it matters
  fix     p2pctl certs generate
"
        );
    }

    #[test]
    fn the_time_reads_as_configuration_files_write_it() {
        assert_eq!(parse_within("30d"), Ok(Duration::from_secs(30 * 86_400)));
        for bad in ["", "d", "-1d", "1M"] {
            assert!(parse_within(bad).is_err(), "{bad:?}");
        }
    }
}
