//! The evidence behind failure detection: what each input has changed, and which node reported it.

use super::{LifeId, Liveness};
use crate::queue::take_first;
use foca::{Member, State};
use p2p_types::{Epoch, id::NodeId, time::MonotonicTime};
use std::{collections::VecDeque, fmt, net::SocketAddr, time::Duration};

/// The maximum number of findings queued for the caller; the oldest are dropped.
const FINDINGS_LIMIT: usize = 4096;

/// Evidence for or against a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// This node heard of the member for the first time, or for the first time since it was cut off.
    Joined {
        /// The reporter: the member itself or another node.
        reporter: NodeId,
    },
    /// The member acknowledged neither this node's probe nor the indirect probes.
    ProbeFailed {
        /// The duration of the last probe that it acknowledged.
        last_rtt: Option<Duration>,
        /// The members that probed it indirectly; empty if there were none.
        helpers: Vec<NodeId>,
    },
    /// Its host refused a connection from this node: no process listens there.
    Refused {
        /// The address that refused.
        address: SocketAddr,
    },
    /// Its host refused a connection from another member.
    RefusedOther {
        /// The refused member, as proved by its own connection.
        reporter: NodeId,
        /// The address that refused.
        address: SocketAddr,
    },
    /// Another member reported it as suspect or down.
    Rumour {
        /// The sender of the packet.
        reporter: NodeId,
    },
    /// The member did not refute the suspicion in time.
    RanOut {
        /// The time that it had to refute.
        after: Duration,
        /// The number of members whose connections it refused, including this node, each by its own report.
        accusers: usize,
    },
    /// The member refuted a suspicion with a higher incarnation.
    Refuted {
        /// The new incarnation.
        incarnation: u16,
        /// The reporter: the member itself or another node.
        reporter: NodeId,
    },
    /// The member came back: restarted, or renewed after it was declared down.
    NewLife {
        /// The epoch of its present start.
        epoch: Epoch,
        /// The number of renewals within that start.
        generation: u64,
        /// The reporter: the member itself or another node.
        reporter: NodeId,
    },
    /// The member announced that it is leaving.
    Departed,
    /// Its own signed record says that it is shutting down.
    Leaving,
    /// A coordinator has evicted it.
    Evicted,
}

impl Reason {
    /// All labels, for metrics.
    pub const LABELS: [&str; 11] = [
        "joined",
        "probe_failed",
        "refused",
        "refused_other",
        "rumour",
        "ran_out",
        "refuted",
        "new_life",
        "departed",
        "leaving",
        "evicted",
    ];

    /// The reason as a label, for JSON; one of [`Self::LABELS`].
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Joined { .. } => "joined",
            Self::ProbeFailed { .. } => "probe_failed",
            Self::Refused { .. } => "refused",
            Self::RefusedOther { .. } => "refused_other",
            Self::Rumour { .. } => "rumour",
            Self::RanOut { .. } => "ran_out",
            Self::Refuted { .. } => "refuted",
            Self::NewLife { .. } => "new_life",
            Self::Departed => "departed",
            Self::Leaving => "leaving",
            Self::Evicted => "evicted",
        }
    }

    /// The other node whose report this evidence rests on, if any.
    pub fn reporter(&self) -> Option<&NodeId> {
        match self {
            Self::Joined { reporter }
            | Self::RefusedOther { reporter, .. }
            | Self::Rumour { reporter }
            | Self::Refuted { reporter, .. }
            | Self::NewLife { reporter, .. } => Some(reporter),
            Self::ProbeFailed { .. }
            | Self::Refused { .. }
            | Self::RanOut { .. }
            | Self::Departed
            | Self::Leaving
            | Self::Evicted => None,
        }
    }
}

/// `w1`, `w1 and w2`, `w1, w2 and w3`.
fn join_names(nodes: &[NodeId]) -> String {
    let names: Vec<&str> = nodes.iter().map(NodeId::as_str).collect();
    match names.as_slice() {
        [] => String::new(),
        [one] => (*one).to_owned(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joined { reporter } => write!(f, "first reported by {reporter}"),
            Self::ProbeFailed { last_rtt, helpers } => {
                f.write_str("it did not answer this node's probe")?;
                match helpers.as_slice() {
                    [] => f.write_str(", and nobody else could be asked")?,
                    [one] => write!(f, ", nor that of {one}")?,
                    more => write!(f, ", nor those of {}", join_names(more))?,
                }
                match last_rtt {
                    Some(rtt) => write!(f, "; its last answer took {:.1} ms", rtt.as_secs_f64() * 1e3),
                    None => f.write_str("; it has answered none since it last joined"),
                }
            }
            Self::Refused { address } => write!(f, "{address} refuses connections: no process listens there"),
            Self::RefusedOther { reporter, address } => {
                write!(f, "{address} refuses connections from {reporter}, too")
            }
            Self::Rumour { reporter } => write!(f, "reported by {reporter}"),
            Self::RanOut { after, accusers } => {
                write!(f, "no response for {:.1} s", after.as_secs_f64())?;
                match accusers {
                    0 => Ok(()),
                    1 => f.write_str("; 1 node got 'connection refused'"),
                    more => write!(f, "; at least {more} nodes got 'connection refused'"),
                }
            }
            Self::Refuted { incarnation, reporter } => {
                write!(f, "it refuted the suspicion (incarnation {incarnation}), reported by {reporter}")
            }
            Self::NewLife { epoch, generation, reporter } => {
                write!(
                    f,
                    "it has restarted or rejoined (epoch {epoch}, generation {generation}), reported by {reporter}"
                )
            }
            Self::Departed => f.write_str("it announced that it was leaving"),
            Self::Leaving => f.write_str("its signed record says that it is shutting down"),
            Self::Evicted => f.write_str("a coordinator evicted it"),
        }
    }
}

/// A piece of evidence, at the time when it was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    /// The time when it was found.
    pub at: MonotonicTime,
    /// The node that it concerns.
    pub node: NodeId,
    /// The node's state before; `None` if it was unknown.
    pub from: Option<Liveness>,
    /// The node's state since; unchanged if the evidence only confirms it.
    pub to: Liveness,
    /// The evidence itself.
    pub reason: Reason,
}

/// The kind of input to foca, from which the reason of a change follows.
#[derive(Clone, Debug)]
pub(super) enum Cause {
    /// A packet from this peer.
    Packet(NodeId),
    /// A finding of this node itself.
    Own(Reason),
    /// A timer, an announcement, an eviction, or a change of this node's own life. It is no evidence, and yields no finding.
    Maintenance,
}

/// Findings about members, until the caller takes them.
#[derive(Default)]
pub(super) struct FindingQueue {
    findings: VecDeque<Finding>,
}

impl FindingQueue {
    /// Records that `cause` has changed the state of a member.
    pub(super) fn record_change(
        &mut self,
        now: MonotonicTime,
        cause: &Cause,
        before: Option<&Member<LifeId>>,
        after: &Member<LifeId>,
    ) {
        let reason = match cause {
            Cause::Packet(reporter) => reason_of_packet(reporter, before, after),
            Cause::Own(reason) => reason.clone(),
            Cause::Maintenance => return,
        };
        let from = before.map(|before| before.state().into());
        self.push(now, after.id().node.clone(), from, after.state().into(), reason);
    }

    /// Records evidence that agrees with the member's present state.
    pub(super) fn confirm(&mut self, now: MonotonicTime, member: &Member<LifeId>, reason: Reason) {
        let state = member.state().into();
        self.push(now, member.id().node.clone(), Some(state), state, reason);
    }

    fn push(
        &mut self,
        at: MonotonicTime,
        node: NodeId,
        from: Option<Liveness>,
        to: Liveness,
        reason: Reason,
    ) {
        if self.findings.len() >= FINDINGS_LIMIT {
            self.findings.pop_front();
        }
        self.findings.push_back(Finding { at, node, from, to, reason });
    }

    pub(super) fn next_finding(&mut self) -> Option<Finding> {
        take_first(&mut self.findings)
    }
}

/// The reason for a change that a packet from `reporter` caused.
fn reason_of_packet(reporter: &NodeId, before: Option<&Member<LifeId>>, after: &Member<LifeId>) -> Reason {
    let id = after.id();
    let reporter = reporter.clone();
    let Some(before) = before else {
        return Reason::Joined { reporter };
    };
    match after.state() {
        State::Down if reporter == id.node => Reason::Departed,
        State::Suspect | State::Down => Reason::Rumour { reporter },
        State::Alive if before.id() == id => Reason::Refuted { incarnation: after.incarnation(), reporter },
        State::Alive => Reason::NewLife { epoch: id.epoch, generation: id.generation, reporter },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::node;

    #[test]
    fn reasons_read_as_sentences() {
        let reporter = node("w2");
        for (reason, text) in [
            (
                Reason::ProbeFailed {
                    last_rtt: Some(Duration::from_micros(420)),
                    helpers: vec![node("w1"), node("w2"), node("w3")],
                },
                "it did not answer this node's probe, nor those of w1, w2 and w3; its last answer took 0.4 ms",
            ),
            (
                Reason::ProbeFailed { last_rtt: None, helpers: vec![] },
                "it did not answer this node's probe, and nobody else could be asked; it has answered none since it last joined",
            ),
            (
                Reason::Refused { address: ([10, 0, 0, 3], 8001).into() },
                "10.0.0.3:8001 refuses connections: no process listens there",
            ),
            (Reason::Rumour { reporter: reporter.clone() }, "reported by w2"),
            (
                Reason::RanOut { after: Duration::from_millis(3_040), accusers: 2 },
                "no response for 3.0 s; at least 2 nodes got 'connection refused'",
            ),
            (
                Reason::NewLife { epoch: Epoch(7), generation: 1, reporter },
                "it has restarted or rejoined (epoch 7, generation 1), reported by w2",
            ),
        ] {
            assert_eq!(reason.to_string(), text);
        }
    }

    #[test]
    fn findings_that_nobody_takes_are_bounded() {
        let mut queue = FindingQueue::default();
        let member = Member::alive(crate::testing::life("n1", 0, 1));
        for _ in 0..2 * FINDINGS_LIMIT {
            queue.confirm(MonotonicTime::default(), &member, Reason::Departed);
        }
        assert_eq!(queue.findings.len(), FINDINGS_LIMIT);
    }
}
