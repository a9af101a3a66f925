//! Certificates of nodes that expire soon, and the wording that all findings about expiry share.

use p2p_proto::{
    Timestamp,
    v1::{Finding, MemberState, NodeInfo},
};
use p2p_types::unix::relative;
use std::{ops::Range, time::Duration};

/// The check that reports a certificate.
pub const CHECK: &str = "certificate_expiry";
/// A token that was issued for longer than this is long-lived.
const LONG_LIFE_SECONDS: i64 = 7 * 86_400;

/// Whether somebody must remember to renew a token with this `lifetime`, in Unix seconds.
pub fn is_long_lived(lifetime: &Range<i64>) -> bool {
    lifetime.end.saturating_sub(lifetime.start) > LONG_LIFE_SECONDS
}

/// Whether `end` is at most `within` after `now`.
pub fn expires_within(end: &Timestamp, within: Duration, now: i64) -> bool {
    let within = i64::try_from(within.as_secs()).unwrap_or(i64::MAX);
    end.seconds <= now.saturating_add(within)
}

/// Says when `subject` expires, or has expired.
pub fn describe_expiry(subject: &str, end: &Timestamp, now: i64) -> String {
    let verb = if end.seconds > now { "expires" } else { "expired" };
    format!("{subject} {verb} {} ({end})", relative(Some(end), now))
}

/// Reports the nodes whose certificate expires within the given time, except nodes that have left or were evicted.
pub fn of_nodes(nodes: &[NodeInfo], within: Duration, now: i64) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in nodes {
        if node.evicted || node.state() == MemberState::Left {
            continue;
        }
        if let Some(end) = &node.cert_expires_at
            && expires_within(end, within, now)
        {
            findings.push(Finding {
                check: CHECK.into(),
                subject: node.node_id.clone(),
                what: describe_expiry("its certificate", end, now),
                why: "other nodes reject an expired certificate, so the node can neither serve nor make calls. Nodes renew after \
                      two thirds of a certificate's lifetime; if this one is late, its log says why"
                    .into(),
                fix: fix(node),
                ..Finding::default()
            });
        }
    }
    findings
}

/// How to get the node a certificate with the same rights; a certificate created by hand may have other rights.
fn fix(node: &NodeInfo) -> String {
    let id = &node.node_id;
    let role = &node.role;
    let renews = match role.as_str() {
        "coordinator" => "make sure that it can read the CA's key, so that it renews by itself",
        _ => "make sure that it reaches a coordinator with the CA's key, so that it renews by itself",
    };
    format!(
        "{renews}. If it no longer can, move its certificate and key away, and let it join with a token of `p2pctl \
         cluster join-token create --node {id} --role {role} --replace`, with an --allow-service for each of the \
         SERVICES that `p2pctl certs inspect -o wide` shows for the old one"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_767_225_600;
    const DAY: i64 = 86_400;

    fn node(id: &str, role: &str, state: MemberState, days: i64) -> NodeInfo {
        NodeInfo {
            node_id: id.into(),
            role: role.into(),
            state: state.into(),
            cert_expires_at: Some(Timestamp { seconds: NOW + days * DAY, nanos: 0 }),
            ..NodeInfo::default()
        }
    }

    #[test]
    fn nodes_are_found_whose_certificate_ends_within_the_time() {
        let nodes = [
            node("c-1", "coordinator", MemberState::Alive, 31),
            node("w-1", "worker", MemberState::Alive, 30),
            node("w-2", "worker", MemberState::Down, -2),
            node("w-3", "worker", MemberState::Left, 1),
        ];
        let month = Duration::from_secs(30 * 86_400);
        let findings = of_nodes(&nodes, month, NOW);
        let descriptions: Vec<_> =
            findings.iter().map(|finding| (finding.subject.as_str(), finding.what.as_str())).collect();
        assert_eq!(
            descriptions,
            [
                ("w-1", "its certificate expires in 30d (2026-01-31T00:00:00Z)"),
                ("w-2", "its certificate expired 2d ago (2025-12-30T00:00:00Z)"),
            ]
        );
        let fix = &findings[0].fix;
        assert!(
            fix.contains("`p2pctl cluster join-token create --node w-1 --role worker --replace`"),
            "{fix}"
        );
        assert!(
            !fix.contains("certs generate"),
            "it would lose its names and may provide any service: {fix}"
        );
        assert_eq!(of_nodes(&nodes, Duration::from_secs(31 * 86_400), NOW).len(), 3);
        assert_eq!(of_nodes(&nodes, Duration::ZERO, NOW).len(), 1);
    }
}
