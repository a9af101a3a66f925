//! Rules of the policy that admit more callers than its default suggests.

use super::Finding;
use p2p_client::{CallError, Connection};
use p2p_proto::v1::GetPolicyRequest;
use p2pctl_edit::policy::Draft;

/// Reports the wide rules that `policy allow` of 0.3.0 wrote, if the policy denies by default.
pub(super) async fn too_wide(entry: &Connection) -> Result<Vec<Finding>, CallError> {
    let policy = entry.policy(GetPolicyRequest::default()).await?;
    let draft = Draft::new(&policy.document).ok().filter(|draft| draft.policy().default_deny);
    let rules = draft.map(|draft| draft.find_wide_rules(&crate::commands::policy::methods::all()));
    let finding = |(what, command): (String, String)| Finding {
        check: "policy".into(),
        subject: "the policy".to_owned(),
        what,
        why: "`default: deny` does not keep those callers out".into(),
        fix: format!("`{command}`"),
    };
    Ok(rules.into_iter().flatten().map(finding).collect())
}
