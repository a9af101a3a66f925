//! When a join token with a name pattern may give a worker's name to a new host.
//!
//! The *holder* of a name is the host that has last joined with it. A name is refused while its holder may still be running, is
//! expected back, or has just joined and not started yet. A holder that is missing from this coordinator's view need not be gone:
//! the view is incomplete after a start, and behind a partition.

use super::{Enrolment, certificate_of, is_present};
use crate::enrol::{refusal::EnrolRefusal, store::TokenStore};
use p2p_gossip::engine::{MemberView, View};
use p2p_identity::{UnixTime, Validity};
use p2p_proto::v1::MemberState;
use p2p_types::{NodeId, Role};
use std::time::Duration;

/// How long a silent host keeps its name: longer than a reboot, or than the time from joining to the first start.
const RESERVED_FOR: Duration = Duration::from_secs(10 * 60);
/// Members that vanish within this time of each other may be behind the same partition.
const SAME_OUTAGE: Duration = Duration::from_secs(60);

/// The reason why a name is refused while this coordinator's view may be incomplete.
pub(super) const CUT_OFF: &str =
    "it has had a holder, and this coordinator is not in contact with the cluster";

/// Whether `node` is a worker that an admin has declared gone, so that any token may take its name.
pub(super) fn is_forgotten(enrolment: &Enrolment, node: &NodeId, view: &View) -> bool {
    let epoch = match view.members.get(node) {
        Some(member) if member.role() == Role::Worker && member.state == MemberState::Left => {
            Some(member.epoch)
        }
        Some(_) => None,
        None => enrolment.last_epoch(node),
    };
    epoch.is_some_and(|epoch| enrolment.revocations.is_forgotten(node, epoch))
}

/// Whether a name that a new host may take was used before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NameHistory {
    /// No host has had the name.
    New,
    /// The certificates of the former holder must be voided. Every node stores such a handover for good, so a new name must not
    /// cause a handover.
    HadHolder,
}

/// Fails if `node` may still be in use.
pub(super) fn check_reusable(
    enrolment: &Enrolment,
    store: &TokenStore,
    node: &NodeId,
    now: UnixTime,
) -> Result<NameHistory, EnrolRefusal> {
    let taken = |holder: String| EnrolRefusal::NodeIdTaken { node: node.clone(), holder };
    let newest = store.newest(node);
    if newest.is_some_and(|newest| newest.coordinator) {
        return Err(EnrolRefusal::CoordinatorsId(node.clone()));
    }
    let view = enrolment.view.borrow().clone();
    let member = view.members.get(node).map(|member| &**member);
    // When the name was last given to a host, in Unix seconds; 0 if that is not known.
    let assigned_at =
        enrolment.identity.bans().held_since(node).max(newest.map_or(0, |newest| newest.held_since));

    // If an admin has declared the holder gone, that needs no check.
    if !is_forgotten(enrolment, node, &view) {
        let history = check_holder_gone(enrolment, store, &view, node, assigned_at, now).map_err(taken)?;
        if history == NameHistory::New {
            return Ok(NameHistory::New);
        }
    }
    if is_about_to_start(enrolment, node, member, assigned_at, now) {
        return Err(taken("another host has just joined with it".to_owned()));
    }
    Ok(NameHistory::HadHolder)
}

/// Fails, with the reason, if a holder of the name `node` may still be running, or is expected back.
fn check_holder_gone(
    enrolment: &Enrolment,
    store: &TokenStore,
    view: &View,
    node: &NodeId,
    assigned_at: u64,
    now: UnixTime,
) -> Result<NameHistory, String> {
    let member = view.members.get(node).map(|member| &**member);
    let is_absent = !member.is_some_and(is_present);
    if is_absent && is_reserved_for_permanent_holder(enrolment, store, node) {
        return Err(format!(
            "its holder is permanent, and is expected back until `p2pctl cluster forget {node}`"
        ));
    }
    let Some(holder) = member else { return check_unlisted(enrolment, store, view, node, assigned_at) };
    check_departed(view, node, holder, now)?;
    Ok(NameHistory::HadHolder)
}

/// Fails, with the reason, if a host that the view lacks may still hold the name `node`.
fn check_unlisted(
    enrolment: &Enrolment,
    store: &TokenStore,
    view: &View,
    node: &NodeId,
    assigned_at: u64,
) -> Result<NameHistory, String> {
    let replication = &enrolment.replication;
    // 1. The holder was seen to leave, so the name is free, however incomplete the view is.
    if enrolment.workers.observed_certificate(node).is_some_and(|observed| observed.has_left) {
        return Ok(NameHistory::HadHolder);
    }
    // 2. The name is that of a saved member, and none of the saved members is in the view: this coordinator may be cut off.
    if replication.is_cut_off_from(node, view) {
        return Err(CUT_OFF.to_owned());
    }
    // 3. This coordinator has started recently. After a power failure, the holder may still be booting, so it keeps its name.
    if replication.was_member_within(node, RESERVED_FOR) {
        return Err("its holder was a member before this coordinator's recent start".to_owned());
    }
    // 4. Nothing records that a host has ever had the name.
    if assigned_at == 0
        && store.newest(node).is_none()
        && enrolment.workers.observed_certificate(node).is_none()
    {
        return Ok(NameHistory::New);
    }
    // 5. The name has had a holder, and the holder's absence from an incomplete view proves nothing.
    if !replication.has_complete_view() {
        return Err(CUT_OFF.to_owned());
    }
    Ok(NameHistory::HadHolder)
}

/// Whether the name was assigned within [`RESERVED_FOR`] to a host that has not published its certificate yet.
fn is_about_to_start(
    enrolment: &Enrolment,
    node: &NodeId,
    member: Option<&MemberView>,
    assigned_at: u64,
    now: UnixTime,
) -> bool {
    let published = match member.and_then(certificate_of) {
        Some(certificate) => certificate.held_since.as_secs(),
        None => enrolment.workers.observed_certificate(node).map_or(0, |observed| observed.held_since),
    };
    // `assigned_at` is backdated like the start of a certificate, so `now` is backdated alike.
    let backdated_now = Validity::lasting(now, enrolment.policy.ttl).not_before.as_secs();
    let assigned_ago = backdated_now.saturating_sub(assigned_at);
    published < assigned_at && assigned_ago < RESERVED_FOR.as_secs()
}

/// Whether `node` is on the list of members that this coordinator expects back, and is known to be permanent, not ephemeral.
///
/// `is_permanent` is not enough, since a worker may only assume it. A worker sets `keeps_name` if its configuration says
/// `ephemeral = false`, or lacks that key and the worker has joined as permanent.
fn is_reserved_for_permanent_holder(enrolment: &Enrolment, store: &TokenStore, node: &NodeId) -> bool {
    let Some(gossip) = enrolment.replication.gossip() else { return false };
    let has_joined_by_name = has_joined_by_name(store, node);
    gossip.expected_members().with(|expected_members, _| {
        let Some(expected) = expected_members.get(node) else { return false };
        expected.is_permanent && (expected.keeps_name || has_joined_by_name)
    })
}

/// Whether the last join of `node` at this coordinator used a token without a name pattern.
fn has_joined_by_name(store: &TokenStore, node: &NodeId) -> bool {
    let uses = store.tokens().iter().flat_map(|token| token.used.iter().map(move |used| (used, token)));
    let last_join = uses.filter(|(used, _)| used.node_id == *node).max_by_key(|(used, _)| used.not_after);
    let Some((_, token)) = last_join else { return false };
    token.node_pattern.is_none()
}

/// Fails, with the reason, if the `holder` that the view lists may still be running, or may return soon.
fn check_departed(view: &View, node: &NodeId, holder: &MemberView, now: UnixTime) -> Result<(), String> {
    let state = holder.state.as_str();
    let absent_seconds = now.as_secs().saturating_sub(holder.since_unix_ms / 1000);
    if is_present(holder) {
        Err(format!("its holder is {state}"))
    } else if holder.state != MemberState::Left && absent_seconds < RESERVED_FOR.as_secs() {
        Err(format!("its holder has been down for less than {} minutes", RESERVED_FOR.as_secs() / 60))
    } else if may_be_cut_off(view, node, holder) {
        Err("this coordinator has lost so many members that it may be cut off from the holder".to_owned())
    } else {
        Ok(())
    }
}

/// Whether the holder may be running in a part of the cluster that is at least as large as this one. Hosts that vanished
/// at other times are ignored, since a day of autoscaling can leave more of them than there are live members.
fn may_be_cut_off(view: &View, node: &NodeId, holder: &MemberView) -> bool {
    let alive = view.count(MemberState::Alive);
    let is_lost = |member: &MemberView| match member.state {
        MemberState::Suspect => true,
        MemberState::Down => {
            Duration::from_millis(member.since_unix_ms.abs_diff(holder.since_unix_ms)) <= SAME_OUTAGE
                // A coordinator that is the only live member may be the one that is cut off, so it also counts all members that
                // went down after the holder.
                || (alive <= 1 && member.since_unix_ms > holder.since_unix_ms)
        }
        MemberState::Alive | MemberState::Left | MemberState::Unspecified => false,
    };
    let lost = view
        .members
        .iter()
        .filter(|(other, member)| *other != node && !member.evicted && is_lost(member))
        .count();
    let lost_with_holder = lost + 1;
    lost > 0 && lost_with_holder >= alive
}
