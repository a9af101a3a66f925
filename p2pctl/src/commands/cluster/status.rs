//! `p2pctl cluster status`

use crate::{
    commands::{
        services::stats,
        watch::{WatchArgs, Watched, watch},
    },
    error::{Exit, Failure, Outcome},
    output::{
        Output,
        table::{Cell, Table, Tone},
    },
    session::Session,
};
use clap::Args;
use p2p_client::{CallError, Connection, ErrorKind};
use p2p_proto::v1::{ClusterStatus, Finding, Stats};
use serde::Serialize;

/// The `kind` of the structured output.
const KIND: &str = "ClusterStatus";

/// Summarizes the cluster: members by state, coordinators, services and problems
///
/// Use it as the first step of troubleshooting, and in cron jobs and dashboards. Exit code 0 means that the
/// cluster is healthy. Exit code 6 means that the cluster is degraded, and the output lists the problems and
/// findings.
///
/// If you do not have permission to view statistics, p2pctl checks only the members and prints a note.
///
/// With --watch, p2pctl automatically switches to another node if the connected node stops.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl cluster status
  p2pctl cluster status --watch
  p2pctl cluster status -o json | jq '.problems'")]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    watch: WatchArgs,
}

#[derive(Clone, PartialEq, Serialize)]
struct Report {
    #[serde(flatten)]
    status: ClusterStatus,
    findings: Vec<Finding>,
    degraded: bool,
    /// The number of members whose statistics the findings lack.
    missing_members: usize,
    /// Whether the findings cover services. If not, `degraded` is only about members.
    services_examined: bool,
    /// Why services were not examined.
    not_examined: Option<String>,
}

/// Runs the verb.
pub(crate) async fn run(args: &StatusArgs, session: &Session<'_>, output: &Output) -> Outcome {
    if args.watch.watch {
        return watch::<Report>(session, output).await;
    }
    let connection = session.connect().await?;
    let report = session.response(Report::fetch(&connection)).await?;
    output.object(KIND, &report, |output| output.render(&table(&report)))?;
    Ok(if report.degraded { Exit::Degraded } else { Exit::Success })
}

impl Watched for Report {
    async fn fetch(connection: &Connection) -> Result<Self, CallError> {
        let all_services = "";
        let (stats, not_examined) = match connection.stats(all_services).await {
            Ok(stats) => (stats, None),
            Err(error) if error.kind() == ErrorKind::Denied => {
                (Stats::default(), Some("that takes a token with --view, or an admin".to_owned()))
            }
            Err(error) => (Stats::default(), Some(error.to_string())),
        };
        // The status is requested second, because members may change while the statistics wait for an unresponsive member.
        let status = connection.cluster_status().await?;
        Ok(Self {
            degraded: stats::is_degraded(&status, Some(&stats)),
            findings: stats.findings,
            missing_members: stats.missing.len(),
            services_examined: not_examined.is_none(),
            not_examined,
            status,
        })
    }

    fn without_volatile(mut self) -> Self {
        // In a large cluster the number differs at each poll, so only whether any member is missing is compared.
        self.missing_members = self.missing_members.min(1);
        // The texts of a finding may quote figures, so only its other fields are compared.
        for finding in &mut self.findings {
            finding.what.clear();
            finding.summary.clear();
        }
        self
    }

    fn print(&self, output: &Output) -> Result<(), Failure> {
        output.next(KIND, self, |output| output.render(&table(self)))
    }
}

fn table(report: &Report) -> Table {
    let Report { status, findings, degraded, missing_members, services_examined, not_examined } = report;
    let mut lines = Table::lines("");
    let (label, tone) = stats::verdict(*degraded, *services_examined);
    let ClusterStatus { alive, suspect, down, left, .. } = status;
    lines.row(vec!["cluster".into(), status.cluster_id.as_str().into()]);
    lines.row(vec!["status".into(), Cell::new(label, tone)]);
    lines.row(vec![
        "members".into(),
        format!("{alive} alive, {suspect} suspect, {down} down, {left} left").into(),
    ]);
    lines.row(vec!["coordinators".into(), status.coordinators.to_string().into()]);
    lines.row(vec!["services".into(), status.services.to_string().into()]);
    lines.row(vec!["seen by".into(), status.node_id.as_str().into()]);
    for problem in &status.problems {
        lines.row(vec!["problem".into(), Cell::new(problem.as_str(), Tone::Warn)]);
    }
    // A finding that repeats one of the problems above is left out.
    for finding in findings {
        let is_own_problem = finding.subject == status.node_id && status.problems.contains(&finding.what);
        if !is_own_problem && !status.problems.contains(&finding.summary) {
            lines.row(vec!["finding".into(), Cell::new(finding.summary.as_str(), Tone::Warn)]);
        }
    }
    if let Some(gap) = stats::describe_missing(*missing_members) {
        lines.row(vec!["missing".into(), gap.into()]);
    }
    if let Some(reason) = not_examined {
        lines.row(vec!["missing".into(), format!("services were not examined: {reason}").into()]);
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_are_listed_and_change_the_exit_code() {
        let mut status = ClusterStatus {
            cluster_id: "p2p-dev".into(),
            node_id: "coordinator-1".into(),
            alive: 3,
            coordinators: 1,
            services: 2,
            ..ClusterStatus::default()
        };
        assert!(!stats::is_degraded(&status, None));
        let judged = p2p_proto::v1::Stats { degraded: Some(true), ..Default::default() };
        assert!(stats::is_degraded(&status, Some(&judged)));
        status.problems.push("worker-2 is down".into());
        assert!(stats::is_degraded(&status, None));
        let findings = ["shop.Stock has no provider", "worker-2 is down"]
            .map(|summary| Finding { summary: summary.into(), ..Finding::default() });
        assert_eq!(
            table(&Report {
                status,
                findings: findings.into(),
                degraded: true,
                missing_members: 1,
                services_examined: true,
                not_examined: None
            })
            .render(false),
            "\
cluster       p2p-dev
status        degraded
members       3 alive, 0 suspect, 0 down, 0 left
coordinators  1
services      2
seen by       coordinator-1
problem       worker-2 is down
finding       shop.Stock has no provider
missing       the calls and findings of 1 of the members; `p2pctl services stats` says why
"
        );
    }
}
