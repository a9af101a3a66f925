//! What `policy apply` would do besides what its file asks for.
//!
//! The clients, providers and listeners that a file removes are no side effects: the file asks for that, perhaps in an emergency.

use super::{
    base::{Base, without_base},
    check::Reviewed,
    diff::unified,
};
use crate::{consent::SideEffects, output::printable};
use p2p_config::policy::{self, providers};
use p2p_policy::{NameGlob, Policy};
use p2p_proto::v1::PolicyInfo;
use p2p_types::unix::{relative, unix_now};

/// Adds the replacement of the `current` version, if the `file` called `name` has not seen that version.
pub(super) fn add_unseen_change(
    effects: &mut SideEffects,
    file: &Reviewed,
    name: &str,
    current: &PolicyInfo,
) {
    if !is_stale(file, current) {
        return;
    }
    let PolicyInfo { version, applied_by, .. } = current;
    let when = relative(current.applied_at.as_ref(), unix_now());
    let diff = unified(current, &file.document, name);
    let indented: Vec<String> = diff.lines().map(|line| format!("      {line}")).collect();
    effects.add(printable(&format!(
        "undo changes that {name} has not seen. {applied_by} applied version {version} {when}, and whatever you did not \
         mean to change in this diff would be undone:\n{}",
        indented.join("\n")
    )));
    // The id is new, so that older copies of the file cannot undo the change later.
    effects.offer(
        printable(&format!("keep those changes, merge them into {name}, and make this its first line")),
        Base::new(*version).to_string(),
    );
}

/// Whether `file` would undo a change that it has not seen, if it replaced the `current` version.
pub(super) fn is_stale(file: &Reviewed, current: &PolicyInfo) -> bool {
    without_base(&current.document) != file.document && !has_seen(file.base, current)
}

/// Whether a file with `base` may replace the `current` version.
fn has_seen(base: Option<Base>, current: &PolicyInfo) -> bool {
    // 1. The cluster has no policy, or the version does not say where it came from.
    let Some(origin) = &current.origin else { return true };
    // 2. The version came from the same file, as in a pipeline. All files without a base line count as one file.
    let file_id = base.map_or(0, |base| base.file_id);
    if !origin.is_direct_edit && origin.file_id == file_id {
        return true;
    }
    match base {
        // 3. The file started from this version.
        Some(base) => base.version == current.version,
        // 4. The file does not say what it has seen, but its user has made this version.
        None => current.applied_by_caller,
    }
}

/// Adds the services that the `file` opens to any provider or leaves without an instance, and the users that lose a workload.
pub(super) fn add_consequences(effects: &mut SideEffects, file: &Reviewed, current: &PolicyInfo) {
    let before = policy::parse(&current.document).unwrap_or_default().policy;
    let after = &file.policy;

    let mut opened = providers::uncovered(after);
    opened.retain(|service, _| before.providers_of(service.as_str()).is_some());
    for service in opened.keys() {
        effects
            .add(format!("let any node take the calls of {service}, which loses its entry of `providers`"));
    }
    if let Some(service) = opened.keys().next() {
        effects.offer(
            format!("say which nodes may provide {service}, add an entry to `providers`"),
            format!("- {{services: [\"{service}\"], nodes: [NODES]}}"),
        );
    }

    let Some(check) = &file.check else { return };
    for (one, other) in &check.same_user {
        if gains_user(one, &before, after) || gains_user(other, &before, after) {
            effects.add(printable(&format!(
                "give the Unix user of workload {} only the access of workload {}, which has the same user",
                one.max(other),
                one.min(other)
            )));
        }
    }
    for effect in &check.side_effects {
        effects.add(printable(effect));
    }
}

/// Whether `workload` is new, has another user, or has more nodes.
fn gains_user(workload: &str, before: &Policy, after: &Policy) -> bool {
    let (Some(old), Some(new)) = (before.workloads.get(workload), after.workloads.get(workload)) else {
        return true;
    };
    old.user != new.user || NameGlob::remainder(&new.nodes, &old.nodes).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::PolicyOrigin;

    #[test]
    fn a_file_may_replace_only_a_version_that_it_has_seen() {
        let from_file = |file_id| Some(PolicyOrigin { is_direct_edit: false, file_id });
        let direct_edit = Some(PolicyOrigin { is_direct_edit: true, file_id: 0 });
        let old_file = Some(Base { version: 1, file_id: 7 });
        for (base, origin, applied_by_caller, expected) in [
            (old_file, None, false, true),
            (old_file, from_file(7), false, true),
            (old_file, from_file(8), true, false),
            (old_file, from_file(0), false, false),
            (old_file, direct_edit, true, false),
            (Some(Base { version: 5, file_id: 7 }), direct_edit, false, true),
            (None, from_file(0), false, true),
            (None, from_file(7), false, false),
            (None, direct_edit, true, true),
            (None, direct_edit, false, false),
        ] {
            let current = PolicyInfo { version: 5, origin, applied_by_caller, ..PolicyInfo::default() };
            assert_eq!(has_seen(base, &current), expected, "{base:?} {current:?}");
        }
    }
}
