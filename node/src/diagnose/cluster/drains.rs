//! Instances that somebody has forgotten to enable.

use super::FindingKind;
use crate::diagnose::advice;
use p2p_proto::v1::{Finding, ServiceState, StatsRow};
use std::{collections::BTreeSet, time::Duration};

/// A drain that lasts this long is no longer part of a deploy.
const FORGOTTEN_AFTER: Duration = Duration::from_mins(30);

/// The findings about instances that have been drained for [`FORGOTTEN_AFTER`] while another instance serves. If no instance
/// serves, the failing calls are reported instead.
pub(super) fn of_forgotten_drains(rows: &[StatsRow]) -> Vec<Finding> {
    let serving = rows.iter().filter(|row| row.state == ServiceState::Serving.as_str());
    let served: BTreeSet<&str> = serving.map(|row| row.service.as_str()).collect();
    let mut findings = Vec::new();
    for row in rows {
        let Some(seconds) = row.state_seconds else { continue };
        if row.state == ServiceState::Draining.as_str()
            && seconds >= FORGOTTEN_AFTER.as_secs()
            && served.contains(row.service.as_str())
        {
            findings.push(finding(row, seconds));
        }
    }
    findings
}

fn finding(row: &StatsRow, seconds: u64) -> Finding {
    let show = advice::show_instances(&row.service);
    let enable = advice::enable_instance(&row.service, &row.name);
    FindingKind::InstanceDrained.of_service(
        &row.service,
        format!("the instance {} has been drained for {}", row.name, rough_duration(seconds)),
        "the other instances take all calls, and it would not stand in for them",
        format!(
            "{show}; {enable}; for maintenance, `disable` it there instead; to park a release, \
             give it no weight in a route's `split`, and enable it"
        ),
    )
}

fn rough_duration(seconds: u64) -> String {
    let minutes = seconds / 60;
    let hours = minutes / 60;
    match hours {
        0..2 => format!("{minutes} minutes"),
        2..48 => format!("{hours} hours"),
        _ => format!("{} days", hours / 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(name: &str, state: ServiceState, minutes: Option<u64>) -> StatsRow {
        StatsRow {
            service: "shop-api".to_owned(),
            by: "instance".to_owned(),
            name: name.to_owned(),
            state: state.as_str().to_owned(),
            state_seconds: minutes.map(|minutes| minutes * 60),
            ..StatsRow::default()
        }
    }

    #[test]
    fn a_drain_is_forgotten_after_half_an_hour_while_another_instance_serves() {
        use ServiceState::{Disabled, Draining, NotServing, Serving};
        for (state, minutes, other, is_reported) in [
            (Draining, Some(30), Serving, true),
            (Draining, Some(29), Serving, false),
            (Draining, None, Serving, false),
            (Draining, Some(30), NotServing, false),
            (Disabled, Some(30), Serving, false),
        ] {
            let findings = of_forgotten_drains(&[instance("a", state, minutes), instance("b", other, None)]);
            assert_eq!(
                findings.len(),
                usize::from(is_reported),
                "{state:?} for {minutes:?} beside {other:?}"
            );
        }
    }

    #[test]
    fn the_fix_of_a_forgotten_drain_enables_only_that_instance() {
        let rows = [
            instance("a/blue", ServiceState::Draining, Some(200)),
            instance("b", ServiceState::Serving, None),
        ];
        let [finding] = &of_forgotten_drains(&rows)[..] else { panic!("one finding") };
        assert_eq!(finding.what, "the instance a/blue has been drained for 3 hours");
        assert!(finding.fix.contains("as root on a, run `p2pctl services enable shop-api --instance blue`"));
        assert_eq!(finding.severity, "warning");
    }
}
