//! When to look for further members: at the seeds, and among the members that are down.
//!
//! A *seed* is a configured address at which a node looks for its cluster. A member is *active* while it is alive or suspect, and
//! *lost* once it is down.

use crate::{
    engine::{Effect, context::Context},
    membership::LifeId,
};
use p2p_types::MonotonicTime;
use rand::seq::IteratorRandom as _;
use std::time::Duration;

/// The interval between attempts to reach anybody while this node knows no active member.
const ISOLATED_DELAY: Duration = Duration::from_secs(1);
/// The interval between dials of seeds that are not members. They never stop, so that any partition heals.
const SEED_DELAY: Duration = Duration::from_secs(30);
/// The number of lost members to which an isolated node announces itself at each attempt.
const LOST_FAN_OUT: usize = 3;

/// The timer for dialling the seeds.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    due: MonotonicTime,
}

impl Discovery {
    pub(crate) fn next_deadline(&self) -> MonotonicTime {
        self.due
    }

    pub(crate) fn reschedule(&mut self, at: MonotonicTime) {
        self.due = at;
    }

    /// Dials the seeds if that is due. A node without active members also announces itself to a few of the members that it has
    /// lost.
    pub(crate) fn tick(&mut self, cx: &mut Context, now: MonotonicTime) {
        if now < self.due {
            return;
        }
        let is_isolated = cx.membership.active_count() == 0;
        let was_scheduled = self.due > MonotonicTime::default();
        if is_isolated && was_scheduled {
            // Failure detection has no timers without members, so this timer measures how late the node runs.
            cx.membership.record_lag(now.since(self.due));
        }
        self.due = now + if is_isolated { ISOLATED_DELAY } else { SEED_DELAY };
        cx.output.push_effect(Effect::DialSeeds);
        if is_isolated {
            // foca is silent while it knows no living member. Lost members may be back.
            let lost: Vec<LifeId> =
                cx.membership.lives().map(|(life, _)| life.clone()).sample(&mut cx.rng, LOST_FAN_OUT);
            for life in lost {
                cx.membership.announce(now, life);
            }
        }
    }
}
