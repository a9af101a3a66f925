//! Wraps foca, the library that implements the SWIM membership protocol, with its timers and the *mirror*: a copy of foca's
//! members by node id, which needs no scan and reveals what each input has changed.
//!
//! Most of foca's errors are ignored. They concern single packets or timers (a probe cycle interrupted by a stall, a timer of a
//! past connection state), and the instance stays usable.

use super::{LifeId, MAX_LIVES, mirror::Mirror, settings::config, timers::Timers};
use crate::queue::RETAINED_CAPACITY;
use bytes::Bytes;
use foca::{
    AccumulatingRuntime, Foca, Identity as _, Member, NoCustomBroadcast, OwnedNotification, State, Timer,
};
use p2p_types::{id::NodeId, time::MonotonicTime};
use rand::rngs::StdRng;
use std::time::Duration;

/// The state of a member according to failure detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// The member responds, or nobody suspects it.
    Alive,
    /// The member did not acknowledge a probe, or refused connections, and may refute until the suspicion timeout ends.
    Suspect,
    /// The member was declared down, or has left.
    Down,
}

impl From<State> for Liveness {
    fn from(state: State) -> Self {
        match state {
            State::Alive => Self::Alive,
            State::Suspect => Self::Suspect,
            State::Down => Self::Down,
        }
    }
}

/// foca's output after an input.
#[derive(Default)]
pub(super) struct FocaOutput {
    pub(super) packets: Vec<(LifeId, Bytes)>,
    pub(super) down: Vec<LifeId>,
    /// How often this node has renewed its identity.
    pub(super) renewals: u64,
}

/// foca and what it needs to run. Each input must be followed by [`Self::take_output`].
pub(super) struct Swim {
    foca: Foca<LifeId, foca::PostcardCodec, StdRng, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<LifeId>,
    pub(super) timers: Timers,
    pub(super) mirror: Mirror,
    pub(super) max_lives: usize,
}

impl Swim {
    pub(super) fn new(own: LifeId, rng: StdRng) -> Self {
        Self {
            foca: Foca::new(own, config(1), rng, foca::PostcardCodec),
            runtime: AccumulatingRuntime::new(),
            timers: Timers::default(),
            mirror: Mirror::default(),
            max_lives: MAX_LIVES,
        }
    }

    pub(super) fn own(&self) -> &LifeId {
        self.foca.identity()
    }

    /// foca's view of the other nodes, one life each. foca itself may also know earlier lives of this node.
    pub(super) fn others(&self) -> impl Iterator<Item = &Member<LifeId>> {
        let own = self.own().addr();
        self.foca.iter_membership_state().filter(move |member| member.id().addr() != own)
    }

    /// The other members that are alive or suspect.
    pub(super) fn active(&self) -> impl Iterator<Item = &Member<LifeId>> {
        self.foca.iter_members()
    }

    pub(super) fn active_count(&self) -> usize {
        self.foca.num_members()
    }

    /// How many more lives may become known.
    pub(super) fn free_capacity(&self) -> usize {
        self.max_lives.saturating_sub(self.foca.iter_membership_state().len())
    }

    pub(super) fn announce(&mut self, to: LifeId) {
        self.foca.announce(to, &mut self.runtime).ok();
    }

    pub(super) fn change_identity(&mut self, own: LifeId) {
        self.foca.change_identity(own, &mut self.runtime).ok();
    }

    pub(super) fn leave(&mut self) {
        self.foca.leave_cluster(&mut self.runtime).ok();
    }

    /// Applies `updates` to foca, which gossips the resulting changes only if `is_gossiped`.
    pub(super) fn apply(&mut self, updates: Vec<Member<LifeId>>, is_gossiped: bool) {
        self.foca.apply_many(updates.into_iter(), is_gossiped, &mut self.runtime).ok();
    }

    pub(super) fn receive(&mut self, packet: &[u8]) -> Result<(), foca::Error> {
        self.foca.handle_data(packet, &mut self.runtime)
    }

    /// Fires one of foca's timers. A node that foca forgets by it leaves the mirror, too.
    pub(super) fn handle_timer(&mut self, timer: Timer<LifeId>) {
        let forgotten: Option<NodeId> =
            if let Timer::RemoveDown(life) = &timer { Some(life.node.clone()) } else { None };
        self.foca.handle_timer(timer, &mut self.runtime).ok();
        // The node may have come back in the meantime.
        if let Some(node) = forgotten
            && self.others().all(|member| member.id().node != node)
        {
            self.mirror.forget(&node);
        }
    }

    /// Sets foca's timers, and returns the rest of its output. `stretch` lengthens each delay while this node's host is busy.
    pub(super) fn take_output(
        &mut self,
        now: MonotonicTime,
        stretch: impl Fn(Duration) -> Duration,
    ) -> FocaOutput {
        let had_large_backlog = self.runtime.backlog() > RETAINED_CAPACITY;
        let mut output = FocaOutput::default();
        output.packets.extend(std::iter::from_fn(|| self.runtime.to_send()));
        // foca announces itself to down members, which may include earlier lives of this node itself.
        output.packets.retain(|(to, _)| to.node != self.own().node);
        while let Some((after, timer)) = self.runtime.to_schedule() {
            match timer {
                // `probe` and `suspicion` do the work of these timers.
                Timer::ChangeSuspectToDown { .. }
                | Timer::ProbeRandomMember(_)
                | Timer::SendIndirectProbe { .. } => {}
                Timer::PeriodicAnnounce(_)
                | Timer::PeriodicAnnounceDown(_)
                | Timer::PeriodicGossip(_)
                | Timer::RemoveDown(_) => self.timers.set(now + stretch(after), timer),
            }
        }
        let has_news = self.foca.updates_backlog() > 0;
        if has_news {
            self.timers.resume_gossip(now);
        }
        let mut has_grown = false;
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(_) => has_grown = true,
                OwnedNotification::MemberDown(life) => output.down.push(life),
                OwnedNotification::Rejoin(_) => output.renewals += 1,
                // A later life has replaced an earlier life of the same node; the mirror picks that up.
                OwnedNotification::Rename(..)
                | OwnedNotification::Active
                | OwnedNotification::Idle
                | OwnedNotification::Defunct => {}
            }
        }
        if had_large_backlog {
            // The runtime is empty now, but would keep its memory.
            self.runtime = AccumulatingRuntime::new();
        }
        if has_grown || !output.down.is_empty() {
            // Only counts and the suspicion timeout change, which foca allows at run time.
            if let Err(error) = self.foca.set_config(config(self.foca.num_members() + 1)) {
                debug_assert!(false, "foca refused a configuration: {error}");
            }
        }
        output
    }

    /// Updates the mirror for the nodes whose tags satisfy `is_affected`. `on_change` gets each state before and after.
    ///
    /// A tag is the `u64` that foca calls a node's address.
    pub(super) fn update_mirror(
        &mut self,
        is_affected: impl Fn(u64) -> bool,
        mut on_change: impl FnMut(Option<&Member<LifeId>>, &Member<LifeId>),
    ) {
        let own = self.own().addr();
        let concerned =
            |member: &&Member<LifeId>| member.id().addr() != own && is_affected(member.id().addr());
        for member in self.foca.iter_membership_state().filter(concerned) {
            if let Some(change) = self.mirror.update_from(member) {
                on_change(change.before.as_ref(), member);
            }
        }
    }
}
