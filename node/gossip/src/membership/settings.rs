//! The timings of failure detection, and the configuration of foca, the library that implements SWIM. Both depend on the size of
//! the cluster.
//!
//! A suspect *refutes* by announcing that it is alive. An *accuser* is a member whose connection the suspect has refused. That is
//! stronger evidence than silence, so accusers shorten the time to refute. Each accuser after the first is a *confirmation*.

use foca::PeriodicParams;
use std::{
    num::{NonZeroU8, NonZeroUsize},
    time::Duration,
};

/// The interval between probes. A failed probe leads to a suspicion one interval later.
pub(crate) const PROBE_PERIOD: Duration = Duration::from_secs(1);
/// The time for a direct response, after which indirect probes are requested.
pub(super) const PROBE_RTT: Duration = Duration::from_millis(400);
/// The longest timeout that a probe gets instead of [`PROBE_RTT`], if this node or its target does not keep up.
pub(super) const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// The number of members that probe indirectly.
pub(super) const HELPERS: usize = 3;
/// How long a silent suspect has to refute in a small cluster; see [`suspicion_timeout`]. Routing avoids it from the first
/// moment, so a long timeout costs little: with 3 s, a third of the stalls of 2 to 8 s ended in down, with 7 s none.
const SUSPICION_BASE: Duration = Duration::from_secs(7);
/// The time to refute for a suspect that has refused a connection from one member.
const REFUSED_BASE: Duration = Duration::from_secs(3);
/// The time to refute for a suspect that has refused connections from [`ACCUSERS`] members.
const REFUSED_MIN: Duration = Duration::from_millis(1_500);
/// The number of refused members that leads to the shortest time: one, and three that confirm it. Lifeguard (Dadgar et
/// al. 2018) found that more than three confirmations bring no benefit.
const ACCUSERS: usize = 4;
/// The maximum size of packets, in bytes, both sent and received. All nodes of a cluster must agree on it.
pub(crate) const MAX_PACKET: usize = 1400;
/// The interval between packets that only carry news.
pub(super) const GOSSIP_PERIOD: Duration = Duration::from_millis(200);
/// How long foca remembers a life as down, so that old gossip cannot revive it.
const REMEMBER_DOWN: Duration = Duration::from_secs(24 * 60 * 60);

/// How long a silent suspect has to refute before it is declared down: 7 s, plus 1 s per tenfold of the cluster, because a
/// refutation needs about log(n) rounds to reach everybody.
pub(crate) fn suspicion_timeout(members: usize) -> Duration {
    SUSPICION_BASE + Duration::from_secs(u64::from(members.max(1).ilog10()))
}

/// [`PROBE_PERIOD`] for a probe with this `timeout`.
pub(super) fn probe_period(timeout: Duration) -> Duration {
    PROBE_PERIOD.mul_f64(timeout.div_duration_f64(PROBE_RTT))
}

/// The time that a suspect has to refute, depending on how many members it has refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RefutationTimeout {
    /// The time without any accuser.
    silent: Duration,
    /// The time with one accuser.
    refused: Duration,
    /// The time with as many as `accusers`.
    confirmed: Duration,
    accusers: usize,
}

/// The time that suspects have to refute in a cluster of `members`, including this node.
pub(super) fn refutation_timeout(members: usize) -> RefutationTimeout {
    // Each time grows with every tenfold of the cluster, for the reason given at `suspicion_timeout`.
    let digits = members.max(1).ilog10();
    RefutationTimeout {
        silent: suspicion_timeout(members),
        refused: REFUSED_BASE + Duration::from_secs(u64::from(digits)),
        confirmed: REFUSED_MIN + Duration::from_millis(500) * digits,
        // The suspect cannot accuse itself, so the smallest clusters have fewer possible accusers.
        accusers: ACCUSERS.min(members.saturating_sub(1)),
    }
}

impl RefutationTimeout {
    /// The number of accusers beyond which more make no difference.
    pub(super) fn accusers(&self) -> usize {
        self.accusers
    }

    /// The time that every suspect has, whatever others say.
    pub(super) fn least(&self) -> Duration {
        self.confirmed
    }

    /// The time for this many accusers. It falls from `refused` to `confirmed` with the logarithm of the confirmations, as in
    /// Lifeguard, so the first confirmations shorten it most.
    pub(super) fn of(&self, accusers: usize) -> Duration {
        if accusers == 0 {
            return self.silent;
        }
        let max_confirmations = self.accusers.saturating_sub(1);
        if max_confirmations == 0 {
            return self.refused;
        }
        let confirmations = accusers.saturating_sub(1).min(max_confirmations);
        let share = (confirmations as f64 + 1.0).ln() / (max_confirmations as f64 + 1.0).ln();
        self.refused - self.refused.saturating_sub(self.confirmed).mul_f64(share)
    }
}

/// foca's configuration for a cluster of `members`, including this node.
pub(super) fn config(members: usize) -> foca::Config {
    // How often each update is passed on: 12 times up to 99 members, and 4 more per further tenfold. foca's preset `new_lan` uses
    // 4·log10(n+1), with which 15 of 1,500 updates missed a node at n = 16; with 12, none of 10,000 did.
    let transmissions = 8 + 4 * members.max(10).ilog10();
    let one = NonZeroUsize::MIN;
    foca::Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        num_indirect_probes: NonZeroUsize::new(HELPERS).unwrap_or(one),
        max_transmissions: u8::try_from(transmissions)
            .ok()
            .and_then(NonZeroU8::new)
            .unwrap_or(NonZeroU8::MAX),
        suspect_to_down_after: suspicion_timeout(members),
        remove_down_after: Some(REMEMBER_DOWN),
        max_packet_size: NonZeroUsize::new(MAX_PACKET).unwrap_or(one),
        notify_down_members: true,
        // Exchanges compare the known members over open connections instead; see `engine::members::lists`.
        periodic_announce: None,
        // Members that are down may only be beyond a partition, so a few of them are contacted again and again.
        periodic_announce_to_down_members: Some(PeriodicParams {
            frequency: Duration::from_secs(20),
            num_members: NonZeroUsize::new(2).unwrap_or(one),
        }),
        periodic_gossip: Some(PeriodicParams {
            frequency: GOSSIP_PERIOD,
            num_members: NonZeroUsize::new(3).unwrap_or(one),
        }),
    }
}
