//! Broken connections between nodes, as each node reports them. A [`Leg`] is one node's report on its connection to one member.
//!
//! A node lists only the legs that have a problem. A leg's `reason` says why the member has not responded directly, `via` names
//! the relay through which it has responded instead, and `stalls` means that TCP connects but nothing follows. One leg cannot
//! tell a stopped member from a firewall between two hosts, so the legs of all nodes to the same member are compared.

use p2p_node::diagnose::cluster;
use p2p_proto::v1::{ExamineResponse, Finding, Leg, MemberState};
use p2p_types::advice::first_few;
use std::collections::BTreeMap;

/// The reason of a leg contains this if the member has accepted the connection, and then reset it.
const CONNECTION_RESET: &str = "Connection reset by peer";

/// One node's view of the others.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeView<'a> {
    /// The id of the node whose view this is.
    pub(super) node_id: &'a str,
    /// The address of that node.
    pub(super) address: &'a str,
    /// The members that do not respond to the node directly, or that it does not consider alive.
    pub(super) legs: &'a [Leg],
}

/// The finding if a node reaches none of its members.
pub(super) fn cut_off(examined: &ExamineResponse) -> Option<Finding> {
    // Without legs, no connection is broken. If the members of all legs are alive, they still reach this node, so their ports
    // are closed, and this node is not cut off.
    if examined.legs.iter().all(|leg| leg.state() == MemberState::Alive) {
        return None;
    }
    let silent = examined.legs.iter().filter(|leg| !leg.reason.is_empty() && leg.via.is_empty());
    let silent: Vec<_> = silent.map(|leg| (leg.node_id.as_str(), leg.reason.as_str())).collect();
    cluster::cut_off(&examined.node_id, examined.called as usize, &silent)
}

/// A leg, and the node that has reported it.
#[derive(Clone, Copy)]
struct ReportedLeg<'a> {
    reporter: &'a str,
    leg: &'a Leg,
}

/// How the examined nodes reach one member.
struct Reachability<'a> {
    member: &'a str,
    is_coordinator: bool,
    /// Whether the member has responded to p2pctl itself.
    is_examined: bool,
    /// The legs on which the member does not respond, not even through a relay.
    silent: Vec<ReportedLeg<'a>>,
    /// The legs on which the member responds only through a relay.
    relayed: Vec<ReportedLeg<'a>>,
    /// The legs on which the member responds directly, although the reporter does not consider it alive.
    responding: Vec<ReportedLeg<'a>>,
    /// The nodes that reach the member directly.
    reached_by: Vec<&'a str>,
}

/// Reports each member that some node cannot reach.
pub(super) fn broken_connections(views: &[NodeView<'_>], coordinators: &[&str]) -> Vec<Finding> {
    let mut legs_by_member: BTreeMap<&str, Vec<ReportedLeg<'_>>> = BTreeMap::new();
    for view in views {
        for leg in view.legs {
            legs_by_member.entry(&leg.node_id).or_default().push(ReportedLeg { reporter: view.node_id, leg });
        }
    }
    let mut findings = Vec::new();
    for (member, legs) in legs_by_member {
        let reachability = Reachability::new(member, legs, views, coordinators);
        findings.extend(reachability.unreachable_finding());
        // Relays are not reported separately if some nodes find none: the relays of the other nodes may work only over old
        // connections, and the finding above names those nodes already.
        if reachability.silent.is_empty() {
            findings.extend(reachability.relayed_finding());
        }
        findings.extend(reachability.presumed_dead_finding(views));
    }
    findings
}

impl<'a> Reachability<'a> {
    /// Sorts the `legs` that lead to `member`.
    fn new(
        member: &'a str,
        legs: Vec<ReportedLeg<'a>>,
        views: &[NodeView<'a>],
        coordinators: &[&str],
    ) -> Self {
        let mut silent = Vec::new();
        let mut relayed = Vec::new();
        let mut responding = Vec::new();
        for reported in legs {
            // A leg without a reason works directly, and is listed only because the member is not considered alive.
            if reported.leg.reason.is_empty() {
                responding.push(reported);
            } else if reported.leg.via.is_empty() {
                silent.push(reported);
            } else {
                relayed.push(reported);
            }
        }
        let mut reached_by = Vec::new();
        for view in views {
            let has_problem = silent.iter().chain(&relayed).any(|reported| reported.reporter == view.node_id);
            if view.node_id != member && !has_problem {
                reached_by.push(view.node_id);
            }
        }
        let is_coordinator = coordinators.contains(&member);
        let is_examined = views.iter().any(|view| view.node_id == member);
        Self { member, is_coordinator, is_examined, silent, relayed, responding, reached_by }
    }

    /// Whether all nodes that cannot reach the member still consider it alive.
    fn is_considered_alive(&self) -> bool {
        self.silent.iter().all(|reported| reported.leg.state() == MemberState::Alive)
    }

    /// Reports the member if some nodes cannot reach it at all.
    fn unreachable_finding(&self) -> Option<Finding> {
        // Only a node that has opened a new connection can have seen a stall, so its leg says the most.
        let leg = self.silent.iter().find(|reported| reported.leg.stalls).or(self.silent.first())?.leg;
        Some(Finding {
            check: "unreachable_leg".into(),
            subject: self.member.to_owned(),
            what: self.symptom(leg),
            why: self.consequence().into(),
            fix: self.fix(leg),
            ..Finding::default()
        })
    }

    /// Which nodes cannot reach the member, and which can. `leg` gives the address and the reason.
    fn symptom(&self, leg: &Leg) -> String {
        let reason = &leg.reason;
        // An outbound-only member has no address.
        let at_address = if leg.address.is_empty() { String::new() } else { format!(" at {}", leg.address) };
        let reporters = reporter_names(&self.silent);
        if self.reached_by.is_empty() && self.relayed.is_empty() {
            let state = if self.is_examined {
                "it runs, but "
            } else if self.is_considered_alive() {
                "it is still considered alive, but "
            } else {
                ""
            };
            return format!(
                "{state}none of the examined nodes ({reporters}) can reach it{at_address}: {reason}"
            );
        }
        let mut others: Vec<String> = self.reached_by.iter().map(ToString::to_string).collect();
        for relayed in &self.relayed {
            others.push(format!("{} (via {})", relayed.reporter, relayed.leg.via));
        }
        // Only the entry node opens new connections for the examination.
        format!(
            "{reporters} cannot reach it{at_address} ({reason}); {} can, but perhaps only over old connections",
            first_few(others)
        )
    }

    /// What the silent legs mean for calls.
    fn consequence(&self) -> &'static str {
        if !self.reached_by.is_empty() {
            "calls from one to the other fail whenever they need a new connection; and if more such connections break, each \
             side considers the other down"
        } else if self.is_examined || self.is_considered_alive() {
            "calls of its services fail whenever they need a new connection"
        } else {
            "services that only it provides cannot be called"
        }
    }

    /// The fix for the most likely cause of the silent `leg`.
    fn fix(&self, leg: &Leg) -> String {
        let member = self.member;
        let reporters = reporter_names(&self.silent);
        let is_reached_by_none = self.reached_by.is_empty();
        // The causes in order: the port accepts connections (two cases), the node is down, it has no known address, no node
        // reaches its address (a coordinator, or another member), and last, only some nodes fail to reach it.
        if leg.stalls {
            format!(
                "its port is open; restart it if it hangs, and otherwise lower the MTU of {reporters}, or let the router between \
                 them clamp TCP's MSS"
            )
        } else if leg.reason.contains(CONNECTION_RESET) {
            "its port is open, but connections are cut; if its log says that it is at connections_max, raise that limit; \
             otherwise look for a firewall or proxy that resets connections"
                .to_owned()
        } else if is_reached_by_none && !self.is_examined && !self.is_considered_alive() {
            format!(
                "start it with `systemctl start p2p-node` on its host, or restart it if it hangs; if it is gone for good, run \
                 `p2pctl cluster forget {member}`"
            )
        } else if leg.address.is_empty() {
            format!(
                "run `p2pctl doctor` on its host; if it is outbound-only, it needs a node with relay_enabled that {reporters} can \
                 connect to as well"
            )
        } else if is_reached_by_none && self.is_coordinator {
            format!(
                "check the routes and firewalls from {reporters} to its port; or on its host, set advertise_addresses, and \
                 restart it"
            )
        } else if is_reached_by_none {
            "open the port in its firewall and security group; or on its host, set advertise_addresses (behind NAT, \
             `p2pctl config unset advertise_addresses` and `p2pctl config set outbound_only true`), and restart it"
                .to_owned()
        } else {
            format!(
                "on the host of {}, run `nc -vz {}`: open the port in the firewall and security group of {member}, check the \
                 routes between the two, or set advertise_addresses of {member} to an address that all nodes can reach",
                self.silent.first().map_or("", |reported| reported.reporter),
                netcat_arguments(&leg.address)
            )
        }
    }

    /// Reports the member if some nodes reach it only through a relay.
    fn relayed_finding(&self) -> Option<Finding> {
        let member = self.member;
        let ReportedLeg { reporter, leg } = self.relayed.first()?;
        Some(Finding {
            check: "relayed_leg".into(),
            subject: member.to_owned(),
            what: format!(
                "{} cannot connect to it at {} ({}); {reporter} reaches it via {}",
                reporter_names(&self.relayed),
                leg.address,
                leg.reason,
                leg.via
            ),
            why: "calls work, but are slower and depend on the relay".into(),
            fix: format!(
                "check firewalls and routes between {reporter} and {member}; they return to the direct path by themselves"
            ),
            ..Finding::default()
        })
    }

    /// Reports the member if it responds to nodes that do not consider it alive.
    fn presumed_dead_finding(&self, views: &[NodeView<'_>]) -> Option<Finding> {
        let member = self.member;
        let ReportedLeg { reporter, leg } = self.responding.first()?;
        let address = views.iter().find(|view| view.node_id == *reporter).map_or("", |view| view.address);
        Some(Finding {
            check: "unreachable_leg".into(),
            subject: member.to_owned(),
            what: format!(
                "it answers {}, but is still considered {} there",
                reporter_names(&self.responding),
                leg.state().as_str()
            ),
            why: "calls that enter there are not routed to it".into(),
            fix: format!(
                "`p2pctl --endpoint {address} cluster why {member}` shows the reason; this resolves itself once the two gossip \
                 again"
            ),
            ..Finding::default()
        })
    }
}

fn reporter_names(legs: &[ReportedLeg<'_>]) -> String {
    first_few(legs.iter().map(|reported| reported.reporter))
}

/// `HOST PORT` for `HOST:PORT`, without the brackets of an IPv6 address.
fn netcat_arguments(address: &str) -> String {
    match address.rsplit_once(':') {
        Some((host, port)) => format!("{} {port}", host.trim_matches(['[', ']'])),
        None => address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broken_connections(views: &[NodeView<'_>]) -> Vec<Finding> {
        super::broken_connections(views, &[])
    }

    #[test]
    fn no_coordinator_is_advised_to_become_outbound_only() {
        let legs = [Leg {
            node_id: "c".into(),
            address: "10.0.0.1:8001".into(),
            state: MemberState::Alive.into(),
            reason: "silent".into(),
            ..Leg::default()
        }];
        let views = [NodeView { node_id: "w", address: "", legs: &legs }];
        assert!(broken_connections(&views)[0].fix.contains("outbound_only"));
        assert!(!super::broken_connections(&views, &["c"])[0].fix.contains("outbound_only"));
    }

    #[test]
    fn a_port_that_resets_connections_is_not_called_closed() {
        let legs = [leg("w", "Connection reset by peer (os error 104)", MemberState::Alive)];
        assert!(
            broken_connections(&[NodeView { node_id: "c", address: "", legs: &legs }])[0]
                .fix
                .contains("connections_max")
        );
    }

    fn leg(node: &str, reason: &str, state: MemberState) -> Leg {
        Leg {
            via: String::new(),
            stalls: false,
            node_id: node.into(),
            address: "10.0.0.7:8001".into(),
            state: state.into(),
            reason: reason.into(),
        }
    }

    #[test]
    fn a_node_whose_members_stay_alive_is_not_cut_off() {
        let examined = |state| ExamineResponse {
            legs: vec![leg("w-1", "silent", MemberState::Alive), leg("w-2", "silent", state)],
            called: 2,
            ..ExamineResponse::default()
        };
        assert_eq!(cut_off(&examined(MemberState::Alive)), None);
        assert!(cut_off(&examined(MemberState::Suspect)).is_some());
    }

    #[test]
    fn a_finding_names_at_most_five_reporters() {
        let legs = [leg("w", "silent", MemberState::Down)];
        let nodes: Vec<String> = (0..29).map(|number| format!("n{number}")).collect();
        let views: Vec<_> =
            nodes.iter().map(|node_id| NodeView { node_id, address: "", legs: &legs }).collect();
        assert!(broken_connections(&views)[0].what.contains("(n0, n1, n2, n3, n4 and 24 more)"));
    }

    #[test]
    fn a_finding_names_the_nodes_that_can_and_cannot_reach_a_member() {
        let timed_out = || leg("w-1", "no answer in time", MemberState::Alive);
        let (c, w2, w3) = ([timed_out()], [timed_out()], []);
        let view = |node_id, legs| NodeView { node_id, address: "10.0.0.1:8001", legs };
        let findings =
            broken_connections(&[view("c", &c), view("w-1", &[]), view("w-2", &w2), view("w-3", &w3)]);
        assert_eq!(findings.len(), 1);
        assert_eq!(
            findings[0].what,
            "c, w-2 cannot reach it at 10.0.0.7:8001 (no answer in time); w-3 can, but perhaps only over old connections"
        );
        assert!(
            findings[0].fix.contains("on the host of c, run `nc -vz 10.0.0.7 8001`"),
            "{}",
            findings[0].fix
        );

        let findings = broken_connections(&[view("c", &c), view("w-2", &w2)]);
        assert!(
            findings[0].what.starts_with("it is still considered alive, but none"),
            "it may just have died"
        );
        assert!(
            findings[0].fix.contains("config unset advertise_addresses"),
            "the two keys exclude each other"
        );

        let findings = broken_connections(&[view("c", &c), view("w-1", &[])]);
        assert!(
            findings[0].what.starts_with("it runs, but none") && findings[0].fix.contains("outbound_only")
        );

        let down = [leg("w-1", "no answer in time", MemberState::Down)];
        let findings = broken_connections(&[view("c", &down), view("w-2", &w2)]);
        assert_eq!(
            findings[0].what,
            "none of the examined nodes (c, w-2) can reach it at 10.0.0.7:8001: no answer in time"
        );
        assert!(findings[0].fix.contains("cluster forget w-1"));
        assert!(broken_connections(&[view("c", &[])]).is_empty());

        let nowhere = [Leg { address: String::new(), ..leg("w-1", "no address", MemberState::Down) }];
        let findings = broken_connections(&[view("c", &nowhere)]);
        assert_eq!(findings[0].what, "none of the examined nodes (c) can reach it: no address");
    }

    #[test]
    fn a_port_that_is_closed_to_all_is_not_reported_as_relayed() {
        let silent = [leg("w-1", "silent", MemberState::Alive)];
        let relayed = [Leg { via: "c".into(), ..leg("w-1", "no direct connection", MemberState::Alive) }];
        let view = |node_id, legs| NodeView { node_id, address: "", legs };
        let [finding] = &broken_connections(&[view("c", &silent), view("w-2", &relayed)])[..] else {
            panic!("not one finding")
        };
        assert_eq!(
            finding.what,
            "c cannot reach it at 10.0.0.7:8001 (silent); w-2 (via c) can, but perhaps only over old connections"
        );
        assert!(finding.fix.starts_with("open the port"), "{}", finding.fix);
        assert_eq!(broken_connections(&[view("w-2", &relayed)])[0].check, "relayed_leg");
    }

    #[test]
    fn a_member_without_an_address_needs_a_relay_and_no_open_port() {
        let legs = [Leg { address: String::new(), ..leg("w-1", "no relay", MemberState::Alive) }];
        let view = |node_id, legs| NodeView { node_id, address: "10.0.0.1:8001", legs };
        for other in [view("w-1", &[]), view("w-2", &[]), view("w-2", &legs)] {
            let fix = &broken_connections(&[view("c", &legs), other])[0].fix;
            assert!(fix.contains("relay_enabled") && !fix.contains("advertise_addresses"), "{fix}");
        }
    }

    #[test]
    fn a_member_that_responds_but_is_considered_down_is_reported() {
        let legs = [leg("w-1", "", MemberState::Down)];
        let findings =
            broken_connections(&[NodeView { node_id: "c", address: "10.0.0.1:8001", legs: &legs }]);
        assert_eq!(findings[0].what, "it answers c, but is still considered down there");
        assert!(
            findings[0].fix.starts_with("`p2pctl --endpoint 10.0.0.1:8001 cluster why w-1`"),
            "{}",
            findings[0].fix
        );
    }
}
