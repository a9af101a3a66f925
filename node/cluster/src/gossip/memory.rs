//! The members' addresses, saved for the next start of this node, and for the end of a partition: members that were out of
//! reach for so long that they are forgotten are still looked for.
//!
//! A member is *forgotten* once the view no longer has it. An *outbound-only* member has no public address, and is dialled only
//! on a shared LAN. This node has an *uplink* while its view has a serving member that is not outbound-only.

use p2p_gossip::engine::{MemberView, View};
use p2p_persist::{GossipFile, KnownMember, PersistError};
use p2p_proto::v1::MemberState;
use p2p_types::{NodeId, address::OUTBOUND_ONLY, unix::since_epoch};
use rand::seq::SliceRandom as _;
use std::{
    collections::{BTreeMap, HashSet},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::watch;

/// The maximum number of members saved: more than a node needs to find a member that responds.
const MEMBERS_MAX: usize = 4096;
/// The maximum number of forgotten members among the saved members.
const FORGOTTEN_MAX: usize = MEMBERS_MAX / 2;
/// How long new members are collected before they are saved.
const COLLECT_DELAY: Duration = Duration::from_secs(1);
/// How long the address of a forgotten member is kept.
const FORGOTTEN_RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

type LocalAddresses = BTreeMap<NodeId, SocketAddr>;

/// Saves the members of a cluster to disk.
#[derive(Clone, Debug)]
pub struct MemberSaver {
    file: Arc<GossipFile>,
    own: NodeId,
    view: watch::Receiver<Arc<View>>,
    on_lan: watch::Receiver<LocalAddresses>,
}

impl MemberSaver {
    /// Saves the members of `view` except `own` to `file`.
    pub fn new(file: Arc<GossipFile>, own: NodeId, view: watch::Receiver<Arc<View>>) -> Self {
        Self { file, own, view, on_lan: watch::Sender::default().subscribe() }
    }

    /// Also saves where outbound-only members are reached `on_lan`, so that they find each other without an uplink.
    pub fn with_lan(self, on_lan: watch::Receiver<LocalAddresses>) -> Self {
        Self { on_lan, ..self }
    }

    /// Saves the members once per `interval` if they have changed, and soon after meeting a new member. Never returns.
    pub async fn run(self, interval: Duration) {
        loop {
            tokio::select! {
                () = tokio::time::sleep(interval) => {}
                () = self.wait_for_new_member() => {}
                true = self.wait_for_new_lan_address() => {}
            }
            self.save().await;
        }
    }

    /// Waits until a member is alive at an address that is not saved, since a crash before the next save would leave only the
    /// seeds. Waits for ever while the view has more than [`FORGOTTEN_MAX`] members: the file may then have no room for all of
    /// them, so an unsaved address need not be new.
    async fn wait_for_new_member(&self) {
        let mut view = self.view.clone();
        loop {
            let members = u32::try_from(view.borrow().members.len()).unwrap_or(u32::MAX);
            // Each round reads all members, so the delay grows with their number.
            tokio::time::sleep(COLLECT_DELAY.max(super::expected_members::DELAY_PER_MEMBER * members)).await;
            let saved: HashSet<_> = self.file.members().iter().map(|member| member.address).collect();
            let current = view.borrow_and_update().clone();
            if current.members.len() <= FORGOTTEN_MAX && has_unsaved_member(&current, &self.own, &saved) {
                return;
            }
            if view.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Waits until a member is reached at a local address that is not saved. Returns `false` if the local addresses will never
    /// change.
    async fn wait_for_new_lan_address(&self) -> bool {
        tokio::time::sleep(COLLECT_DELAY).await;
        let saved = self.file.local_addresses();
        let has_unsaved_address =
            |reached: &LocalAddresses| reached.iter().any(|(node, address)| saved.get(node) != Some(address));
        self.on_lan.clone().wait_for(has_unsaved_address).await.is_ok()
    }

    /// Saves the members now. A failure is only logged: the next save tries again, and the node still has its seeds.
    pub async fn save(&self) {
        let unix_s = since_epoch(SystemTime::now()).as_secs();
        let Some(members) = members_to_save(&self.view.borrow(), &self.own, self.file.members(), unix_s)
        else {
            return;
        };
        let file = self.file.clone();
        let mut on_lan = still_on_lan(&self.view.borrow(), file.local_addresses());
        on_lan.extend(self.on_lan.borrow().clone());
        // `|` does not short-circuit, so both lists are saved.
        let saved = tokio::task::spawn_blocking(move || {
            Ok(file.save_members(members)? | file.save_local_addresses(on_lan)?)
        })
        .await;
        if let Some(error) = save_error(saved) {
            p2p_types::error!(error, "the members could not be saved; trying again");
        }
    }
}

/// The error of a save that ran on a blocking thread, if it has failed.
pub(super) fn save_error(
    saved: Result<Result<bool, PersistError>, tokio::task::JoinError>,
) -> Option<String> {
    match saved {
        Ok(Ok(_)) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(error) => Some(error.to_string()),
    }
}

/// The `saved` addresses that `view` does not contradict. Without an uplink, the view may lack members.
fn still_on_lan(view: &View, mut saved: LocalAddresses) -> LocalAddresses {
    let has_uplink =
        view.members.values().any(|member| member.serves() && !member.records.node.outbound_only);
    saved.retain(|node, address| match view.members.get(node) {
        Some(member) => !member.evicted && member.records.node.local_address == address.to_string(),
        None => !has_uplink,
    });
    saved
}

/// The members worth dialling later, given the members saved `before`. `None` while no other member is alive: the view then says
/// nothing about the cluster, and an isolated node keeps its saved members.
fn members_to_save(
    view: &View,
    own: &NodeId,
    before: Vec<KnownMember>,
    unix_s: u64,
) -> Option<Vec<KnownMember>> {
    if !view.members.iter().any(|(node, member)| node != own && member.state == MemberState::Alive) {
        return None;
    }
    let mut present = Vec::new();
    let mut forgotten = Vec::new();
    for entry in updated_entries(view, own, before) {
        if view.members.contains_key(&entry.node_id) {
            present.push(entry);
        } else {
            forgotten.push(entry);
        }
    }
    let mut known = trim_forgotten(forgotten, unix_s);
    known.extend(present);
    known.truncate(MEMBERS_MAX);
    Some(known)
}

/// The entries from `before`, with the addresses from `view` in place of older addresses. Only an eviction removes a member:
/// a member that has left may come back while this node is stopped, too.
fn updated_entries(view: &View, own: &NodeId, before: Vec<KnownMember>) -> Vec<KnownMember> {
    let mut by_node: BTreeMap<NodeId, Vec<KnownMember>> = BTreeMap::new();
    for entry in before {
        by_node.entry(entry.node_id.clone()).or_default().push(entry);
    }
    for (node, member) in view.members.iter().filter(|(node, _)| *node != own) {
        if member.evicted {
            by_node.remove(node);
        } else if dialable_address(member).is_some() {
            // The members divide the entries that are not reserved for forgotten members.
            let share = ((MEMBERS_MAX - FORGOTTEN_MAX) / view.members.len()).max(1);
            by_node.insert(node.clone(), entries_of(node, member, share));
        }
    }
    by_node.into_values().flatten().collect()
}

/// One entry for each of a member's first `share` addresses. The preferred address comes last.
fn entries_of(node: &NodeId, member: &MemberView, share: usize) -> Vec<KnownMember> {
    let addresses = member.addresses().into_iter().take(share).rev();
    addresses
        .map(|address| KnownMember { node_id: node.clone(), epoch: member.epoch, address, forgotten_at: 0 })
        .collect()
}

/// A forgotten member is looked for until [`FORGOTTEN_RETENTION`] after the first save without it.
fn trim_forgotten(mut forgotten: Vec<KnownMember>, unix_s: u64) -> Vec<KnownMember> {
    for entry in &mut forgotten {
        if entry.forgotten_at == 0 {
            entry.forgotten_at = unix_s;
        }
    }
    forgotten.retain(|entry| unix_s.saturating_sub(entry.forgotten_at) < FORGOTTEN_RETENTION.as_secs());
    if forgotten.len() > FORGOTTEN_MAX {
        // The choice is random, so that no kind of name can crowd out the others.
        forgotten.shuffle(&mut rand::rng());
        forgotten.truncate(FORGOTTEN_MAX);
    }
    forgotten
}

/// Whether another member is alive at an address that is not `saved`.
fn has_unsaved_member(view: &View, own: &NodeId, saved: &HashSet<SocketAddr>) -> bool {
    for (node, member) in &view.members {
        if node == own || member.evicted || member.state != MemberState::Alive {
            continue;
        }
        if let Some(address) = dialable_address(member)
            && !saved.contains(&address)
        {
            return true;
        }
    }
    false
}

/// The address of `member`, unless it is unknown or outbound-only.
fn dialable_address(member: &MemberView) -> Option<SocketAddr> {
    member.address.filter(|address| *address != OUTBOUND_ONLY)
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_gossip::{
        membership::Rtt,
        record::{RecordView, Signer},
    };
    use p2p_proto::v1::NodeRecord;
    use p2p_types::Epoch;

    const DAY: u64 = 24 * 60 * 60;

    /// A view of members, each at port 1 of 10.0.0.1. The one called `thief` is evicted.
    fn view(members: &[(&str, MemberState)]) -> View {
        let member = |(name, state): &(&str, MemberState)| {
            let id = format!("spiffe://prod/worker/{name}").parse().unwrap();
            let records = RecordView {
                node: NodeRecord::default(),
                services: Default::default(),
                not_granted: Vec::new(),
                signer: Signer { id, grant: None, expires_at: i64::MAX },
            };
            let member = MemberView {
                evicted: *name == "thief",
                state: *state,
                since_unix_ms: 0,
                epoch: Epoch(1),
                current: true,
                address: Some(([10, 0, 0, 1], 1).into()),
                rtt: Rtt::default(),
                records: Arc::new(records),
            };
            (name.parse().unwrap(), member)
        };
        members.iter().map(member).collect()
    }

    fn saved(view: &View, before: &[KnownMember], unix_s: u64) -> Option<Vec<KnownMember>> {
        members_to_save(view, &"own".parse().unwrap(), before.to_vec(), unix_s)
    }

    fn names(known: &[KnownMember]) -> Vec<&str> {
        known.iter().map(|member| member.node_id.as_str()).collect()
    }

    #[test]
    fn a_forgotten_member_is_looked_for_until_it_was_away_for_a_month() {
        use MemberState::{Alive, Down, Left};
        let whole = view(&[("own", Alive), ("a", Alive), ("far", Alive), ("gone", Alive), ("thief", Down)]);
        let before = saved(&whole, &[], 0).unwrap();
        assert_eq!(names(&before), ["a", "far", "gone"]);
        let split = view(&[("own", Alive), ("a", Alive), ("far", Down), ("gone", Left)]);
        let before = saved(&split, &before, DAY).unwrap();
        assert_eq!(names(&before), ["a", "far", "gone"]);

        let half = view(&[("own", Alive), ("a", Alive)]);
        let before = saved(&half, &before, 2 * DAY).unwrap();
        assert_eq!(names(&before), ["far", "gone", "a"]);
        assert_eq!(saved(&half, &before, 32 * DAY - 1).unwrap(), before, "nothing to write");
        assert_eq!(names(&saved(&half, &before, 32 * DAY).unwrap()), ["a"]);
        let reunited = view(&[("own", Alive), ("a", Alive), ("far", Alive)]);
        assert_eq!(names(&saved(&reunited, &before, 3 * DAY).unwrap()), ["gone", "a", "far"]);
    }

    #[test]
    fn an_isolated_node_keeps_what_it_has() {
        use MemberState::{Alive, Down};
        assert_eq!(saved(&view(&[("own", Alive), ("a", Down)]), &[], 0), None);
    }

    fn edit<'a>(view: &'a mut View, name: &str) -> &'a mut MemberView {
        Arc::make_mut(view.members.get_mut(&name.parse::<NodeId>().unwrap()).unwrap())
    }

    #[test]
    fn the_preferred_address_of_a_member_is_saved_last() {
        let mut view = view(&[("own", MemberState::Alive), ("a", MemberState::Alive)]);
        let advertised = vec!["10.0.0.1:1".to_owned(), "10.0.0.1:2".to_owned()];
        Arc::make_mut(&mut edit(&mut view, "a").records).node.addresses = advertised;
        let ports: Vec<u16> =
            saved(&view, &[], 0).unwrap().iter().map(|member| member.address.port()).collect();
        assert_eq!(ports, [2, 1]);
    }

    #[test]
    fn an_outbound_only_member_has_no_address_to_save() {
        let mut view = view(&[("own", MemberState::Alive), ("a", MemberState::Alive)]);
        edit(&mut view, "a").address = Some(OUTBOUND_ONLY);
        assert_eq!(saved(&view, &[], 0), Some(Vec::new()));
    }

    #[test]
    fn the_local_address_of_an_unknown_member_is_kept_only_without_an_uplink() {
        let before = LocalAddresses::from([("far".parse().unwrap(), ([10, 0, 0, 2], 1).into())]);
        assert_eq!(still_on_lan(&view(&[("hub", MemberState::Down)]), before.clone()), before);
        assert!(still_on_lan(&view(&[("hub", MemberState::Alive)]), before).is_empty());
    }
}
