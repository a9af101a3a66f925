//! Keeps the list of expected members up to date, and on disk.
//!
//! A node *expects* each member that it has seen, unless that member is ephemeral, retired or evicted. The view is not stored, so
//! without this list nobody would miss a host that stays off after a power cut.

use p2p_auth::revocation::Revocations;
use p2p_gossip::engine::{View, expectations, expectations::Expectations, expected::ExpectedMembers};
use p2p_persist::GossipFile;
use p2p_types::{Epoch, NodeId, lock, unix::unix_ms};
use std::{
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// How long after this node's start another host may still be booting.
const BOOT_GRACE: Duration = Duration::from_secs(20);
/// The longest delay between two updates, since time and retirements change the list without the view.
const UPDATE_DELAY: Duration = Duration::from_secs(2);
/// The delay after an update is this long for each member, because each update reads and may write all members.
pub(super) const DELAY_PER_MEMBER: Duration = Duration::from_millis(50);

/// The list, with the inputs from which it was last computed.
#[derive(Debug)]
struct ComputedList {
    expected: Expectations,
    view: Arc<View>,
    /// The version of the table of revocations.
    revocations_version: u64,
    is_booting: bool,
    /// The Unix times, in ms, during which the list stays valid.
    valid: Range<u64>,
}

/// The members that this node expects.
#[derive(Debug)]
pub struct SharedExpectations {
    own: NodeId,
    computed: Mutex<ComputedList>,
    started: Instant,
    view: watch::Receiver<Arc<View>>,
    revocations: Arc<Revocations>,
    file: Arc<GossipFile>,
}

impl SharedExpectations {
    pub(super) fn new(setup: &super::GossipSetup, view: watch::Receiver<Arc<View>>) -> Arc<Self> {
        // A standalone node expects nobody, whatever an earlier start has saved.
        let saved = if setup.may_have_peers { setup.file.expected() } else { ExpectedMembers::new() };
        Arc::new(Self {
            own: setup.own.node.clone(),
            computed: Mutex::new(ComputedList {
                expected: Expectations::new(saved, unix_ms()),
                view: Arc::default(),
                revocations_version: 0,
                is_booting: true,
                valid: 0..0,
            }),
            started: Instant::now(),
            view,
            revocations: setup.revoking.table.clone(),
            file: setup.file.clone(),
        })
    }

    /// Sets `member_absent_after`.
    pub fn set_absent_after(&self, time: Duration) {
        let mut computed = lock(&self.computed);
        computed.expected.absent_after = time;
        // The empty range forces a recomputation.
        computed.valid = 0..0;
    }

    /// Whether this node has started so recently that a member which it has not heard from may still be booting.
    pub fn is_booting(&self) -> bool {
        self.started.elapsed() < BOOT_GRACE
    }

    /// Lets `read` use the current list, with the view that it follows.
    pub fn with<T>(&self, read: impl FnOnce(&Expectations, &View) -> T) -> T {
        let computed = self.current();
        read(&computed.expected, &computed.view)
    }

    /// Locks the list, and recomputes it after a change or a deadline.
    fn current(&self) -> MutexGuard<'_, ComputedList> {
        let mut computed = lock(&self.computed);
        let view = self.view.borrow().clone();
        let revocations_version = self.revocations.version();
        let is_booting = self.is_booting();
        let now = unix_ms();
        if Arc::ptr_eq(&computed.view, &view)
            && computed.revocations_version == revocations_version
            && computed.is_booting == is_booting
            && computed.valid.contains(&now)
        {
            return computed;
        }
        computed.expected.update_from(&view, now, |node, epoch| self.is_dismissed(node, epoch));
        // Once the time for booting is over, a member that the view still lacks is treated as down.
        for node in computed
            .expected
            .mark_unheard_as_down(|node| !is_booting && !view.members.contains_key(node), now)
        {
            p2p_types::warn!(member = %node, "a member from before this node's start has not returned");
        }
        computed.valid = now..computed.expected.next_deadline(now);
        computed.view = view;
        computed.revocations_version = revocations_version;
        computed.is_booting = is_booting;
        computed
    }

    /// Whether a coordinator has retired or evicted this start of `node`. Forgetting a node also retires it, but a stored
    /// revocation log may have only the notice that it is forgotten, so that counts, too.
    pub(crate) fn is_dismissed(&self, node: &NodeId, epoch: Epoch) -> bool {
        let revocations = &self.revocations;
        revocations.is_evicted(node)
            || revocations.is_retired(node, epoch)
            || revocations.is_forgotten(node, epoch)
    }

    pub(super) fn is_evicted(&self, node: &NodeId) -> bool {
        self.revocations.is_evicted(node)
    }

    /// The view without the members that are gone for good.
    pub fn view_without_retired(&self) -> View {
        let all = self.view.borrow().clone();
        let mut view = View::clone(&all);
        for (node, member) in all.members.iter().filter(|(_, member)| expectations::is_gone(member)) {
            if expectations::has_retired(member) || self.is_dismissed(node, member.epoch) {
                view.members.remove(node);
            }
        }
        view
    }

    /// The expected members that the view lacks. Members without `down_since` may still be booting.
    pub fn absent(&self) -> ExpectedMembers {
        self.with(|expected, view| {
            expected.absent(view).map(|(node, member)| (node.clone(), member.clone())).collect()
        })
    }

    /// Updates the list as the cluster changes, and saves it. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut view = self.view.clone();
        loop {
            let members = u32::try_from(view.borrow_and_update().members.len()).unwrap_or(u32::MAX);
            let needs_save = self.with(|expected, _| expected.is_unsaved);
            let is_saved = !needs_save || self.save().await;
            // After a failed save, `BOOT_GRACE` serves as the delay before the next attempt.
            sleep(if is_saved { DELAY_PER_MEMBER * members } else { BOOT_GRACE }).await;
            timeout(UPDATE_DELAY, view.changed()).await.ok();
        }
    }

    /// Saves the list if it has changed. Returns false after a failure, which is logged.
    pub async fn save(self: &Arc<Self>) -> bool {
        let this = self.clone();
        let save = move || {
            this.file.save_expected(|| {
                let expected = &mut this.current().expected;
                expected.is_unsaved = false;
                expected.to_save(&this.own)
            })
        };
        let failure = super::memory::save_error(tokio::task::spawn_blocking(save).await);
        if let Some(error) = &failure {
            lock(&self.computed).expected.is_unsaved = true;
            p2p_types::error!(error, "the expected members could not be saved");
        }
        failure.is_none()
    }
}
