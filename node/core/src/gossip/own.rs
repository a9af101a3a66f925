//! This very node: publishing its records, leaving, and defending its id.

use super::{Effect, Engine, Event, states::VERSIONS_FEATURE};
use crate::{
    Epoch, Moment,
    membership::{Life, epoch_above},
    record::{Merge, OwnRecords, Refusal},
};
use std::{net::SocketAddr, time::Duration};

/// The number of conflicts over this node's id within [`CONFLICT_WINDOW`] after which it stops competing.
const CONFLICT_LIMIT: usize = 3;
const CONFLICT_WINDOW: Duration = Duration::from_secs(60);
/// The minimum time between two unproven later lives that make this node take a higher epoch.
const CLAIM_PAUSE: Duration = Duration::from_secs(10);
/// How long a node without relays blames itself. After that, it may be the relays that are gone.
const CUT_OFF_MAX: Duration = Duration::from_secs(30);
/// Longer than any process lives after it has left its cluster.
const NEVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

impl Engine {
    /// Publishes this node's records as a new state that replaces the previous one. Once a node is leaving, it stays so
    /// whatever changes in the meantime. The same records make no new state, which every member would have to verify.
    pub fn publish(&mut self, now: Moment, unix_ms: u64, mut records: OwnRecords) -> Result<(), Refusal> {
        records.node.leaving |= self.own.node.leaving;
        if !records.node.features.iter().any(|feature| feature == VERSIONS_FEATURE) {
            records.node.features.push(VERSIONS_FEATURE.to_owned());
        }
        if self.sequence > 0 && records == self.own {
            return Ok(());
        }
        self.sequence += 1;
        let own = self.membership.own();
        let state =
            records.seal(&self.config.cluster, &own.node, own.epoch, self.sequence, self.keyring.as_ref());
        let merged = self.store.merge(state, unix_ms, self.keyring.as_ref())?;
        // A node that has lost its relays has probably lost its network, and accuses nobody for a while.
        if !records.node.relays.is_empty() {
            self.membership.cut_off_until = now;
        } else if !self.own.node.relays.is_empty() {
            self.membership.cut_off_until = now + CUT_OFF_MAX;
        }
        self.own = records;
        if let Merge::New(owner) = merged {
            self.own_state = self.store.full_version(&owner);
            self.dirty.insert(owner.clone());
            self.unpushed.insert(owner, None);
            self.push_by(now);
        }
        Ok(())
    }

    /// Announces that this node is shutting down: it is shown as left and receives no new calls.
    pub fn announce_leaving(&mut self, now: Moment, unix_ms: u64) -> Result<(), Refusal> {
        let mut records = self.own.clone();
        records.node.leaving = true;
        self.publish(now, unix_ms, records)
    }

    /// Continues at another address, as a new life. Connections made from the old one are the caller's to replace.
    #[doc(hidden)]
    pub fn move_to(&mut self, now: Moment, address: SocketAddr) {
        let own = Life { address, generation: self.own().generation + 1, ..Life::clone(self.own()) };
        self.membership.supersede(now, own.into());
        self.seeds_at = now;
        for neighbour in self.neighbours() {
            self.membership.announce(now, neighbour);
        }
    }

    /// Ends this node's membership. Call it last, because nothing is answered afterwards.
    pub fn leave(&mut self, now: Moment) {
        if self.push_at.is_some() {
            self.push(now);
        }
        self.push_at = None;
        self.membership.leave(now);
        self.exchange_at = now + NEVER;
        self.seeds_at = now + NEVER;
        self.lacking.clear();
    }

    /// The epoch of a later life of this node that records prove, because they are signed with its key.
    fn proved_life(&self) -> Option<Epoch> {
        let own = self.own();
        // Or another state with the same number as ours, which somebody has also signed with our key.
        let records = self.own_heard.filter(|known| Some(*known) > self.own_state);
        records.map(|(epoch, ..)| epoch).filter(|epoch| *epoch >= own.epoch)
    }

    /// The epoch of a later life that failure detection or a hello merely claims, which anybody can do.
    fn claimed_life(&self) -> Option<Epoch> {
        let told = self.told_epoch.filter(|told| *told > self.own().epoch);
        told.max(self.membership.usurper().map(|life| life.epoch))
    }

    /// Takes a higher epoch if others know a later life of this node. If this keeps happening, and each time the later life
    /// is proved by this node's own key, another process holds the same id. Both processes then raise the alarm and stop
    /// competing for a while, and the one that is behind keeps quiet, so that the cluster stays calm. A mere claim is
    /// believed once per [`CLAIM_PAUSE`] and is no reason to keep quiet; otherwise a liar could silence anybody. In a real
    /// conflict, the other process's records arrive within that time.
    pub(super) fn defend_own_id(&mut self, now: Moment, unix_ms: u64) {
        if self.membership.has_left() {
            return;
        }
        let plausible = |epoch: &Epoch| !epoch.is_too_far_ahead(unix_ms);
        // Otherwise a single absurd hello would mask all later claims for good.
        self.told_epoch = self.told_epoch.filter(plausible);
        let proved = self.proved_life().filter(plausible);
        let claimed = self.claimed_life().filter(plausible).filter(|_| now >= self.believes_at);
        let Some(known) = proved.max(claimed) else { return };
        if now < self.slowed_until {
            self.membership.hold(self.slowed_until);
            return;
        }
        let epoch = epoch_above(known);
        let own = Life { epoch, generation: 0, ..Life::clone(self.own()) }.into();
        self.membership.supersede(now, own);
        self.act(Effect::PersistEpoch(epoch));
        self.note(Event::EpochRaised { to: epoch });
        self.sequence = 0;
        if let Err(refusal) = self.publish(now, unix_ms, self.own.clone()) {
            let from = self.own().node.clone();
            self.note(Event::Refused { from, refusal, again: false });
        }
        if self.membership.active_count() == 0 {
            // The earlier announcement was for a previous life, which nobody accepts.
            self.seeds_at = now;
        }
        if proved.is_some() {
            self.count_conflict(now);
        } else {
            self.believes_at = now + CLAIM_PAUSE;
        }
    }

    /// The address of the process with this node's id for whose sake this one keeps quiet. The caller watches it, and calls
    /// [`Self::rival_stopped`].
    #[doc(hidden)]
    pub fn rival(&self, now: Moment) -> Option<SocketAddr> {
        self.proved_life().filter(|_| now < self.slowed_until && now >= self.resumes_at)?;
        self.store.get(&self.own().node)?.view.node.addresses.first()?.parse().ok()
    }

    /// Takes this node's id back at once, because [`Self::rival`] accepts no connections. That happens at most once a
    /// minute, since two live processes may just be unable to reach each other.
    #[doc(hidden)]
    pub fn rival_stopped(&mut self, now: Moment) {
        if self.rival(now).is_some() {
            (self.slowed_until, self.resumes_at) = (now, now + CONFLICT_WINDOW);
            self.membership.hold(now);
        }
    }

    fn count_conflict(&mut self, now: Moment) {
        while self.conflicts.front().is_some_and(|at| now.since(*at) > CONFLICT_WINDOW) {
            self.conflicts.pop_front();
        }
        self.conflicts.push_back(now);
        if self.conflicts.len() >= CONFLICT_LIMIT {
            self.conflicts.clear();
            self.slowed_until = now + CONFLICT_WINDOW;
            self.note(Event::DuplicateNode);
        }
    }
}
