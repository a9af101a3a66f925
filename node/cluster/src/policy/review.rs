//! Judges a document as the successor of the current policy.
//!
//! A document passes two stages. The first looks at the document alone, and fails with an error. The second, [`compare`], looks
//! at the current policy and the members too, and gives a [`Review::refusal`].
//!
//! | The document is | First stage | A refusal of the second stage |
//! |---|---|---|
//! | a change | [`policy::review`] | applies |
//! | a rollback: the text of a stored version | [`policy::parse`] | is dropped |
//! | a restoration: any other text, while this node has lost its policy | [`policy::review`] | is dropped |
//!
//! `policy::parse` checks only that the document is valid. `policy::review` also runs the document's tests, and applies the
//! stricter rules for new input.

use super::{PolicyStore, STARTING};
use p2p_config::policy::{self, Document, ValidationErrors, providers};
use p2p_gossip::{engine::expectations::is_ephemeral, policy::Revision};
use p2p_policy::Policy;
use p2p_proto::v1::UncoveredService;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, ServiceName};
use std::{collections::BTreeMap, sync::Arc};

/// The maximum number of entries that a refusal proposes, and of excluded providers that are warned of.
const LISTED_MAX: usize = 20;

/// The review of a document that has no validation errors of its own.
#[derive(Debug)]
pub struct Review {
    /// The parsed document.
    pub document: Document,
    /// Why the document may not replace the current policy.
    pub refusal: Option<String>,
    /// The services that the document newly names without an entry of `providers`.
    pub uncovered: Vec<UncoveredService>,
    /// What the document changes for providers.
    pub warnings: Vec<String>,
}

/// What a member publishes, or has published last.
struct Announcement {
    services: Vec<String>,
    is_ephemeral: bool,
}

type Announcements = BTreeMap<NodeId, Announcement>;

impl PolicyStore {
    /// Reads `text` as the successor of `current`, in the two stages that the top of this file describes.
    ///
    /// # Errors
    ///
    /// For validation errors and failing tests.
    pub async fn review(
        self: &Arc<Self>,
        text: String,
        current: Option<Arc<Revision>>,
    ) -> Result<Review, Fault> {
        let is_rollback = self.is_earlier_version(&text, current.as_deref()).await;
        let is_restoration = self.lacks_policy();
        let members = self.announcements();
        let read = move || -> Result<Review, ValidationErrors> {
            // The cluster has accepted a rollback's text before, perhaps under a release with laxer rules, and must be able to
            // return to it. No stored version proves that of a restoration's text, so that text is checked as new input.
            let document = if is_rollback { policy::parse(&text) } else { policy::review(&text) }?;
            let before =
                current.and_then(|current| policy::parse(&current.content.document).ok()).unwrap_or_default();
            Ok(compare(document, &before.policy, &members))
        };
        let review = tokio::task::spawn_blocking(read).await.map_err(Fault::internal)?;
        let mut review = review.map_err(|errors| Fault::new(Reason::InvalidArgument, errors.to_string()))?;
        // The refusals are meant for what a change adds. A rollback returns to what was accepted before. A restoration has no
        // policy to be compared with, so all its entries would look new.
        if is_rollback || is_restoration {
            review.refusal = None;
        }
        Ok(review)
    }

    /// Whether `text` is the document of an earlier version.
    async fn is_earlier_version(self: &Arc<Self>, text: &str, current: Option<&Revision>) -> bool {
        // An empty `previous_document` is no earlier version, so it must not match.
        if text.is_empty() {
            return false;
        }
        if current.is_some_and(|current| current.content.previous_document == text) {
            return true;
        }
        self.is_in_history(text.to_owned()).await
    }

    /// Whether this node knows that its cluster has had a policy, and enforces no policy. `closed` says why the node refuses
    /// calls of user services. The reason `STARTING` only means that it does not know yet whether there is a policy.
    fn lacks_policy(&self) -> bool {
        self.enforcement_status.borrow().closed.as_deref().is_some_and(|reason| reason != STARTING)
    }

    /// The members that may serve again, including the members that are down or have not been seen since this node started.
    fn announcements(&self) -> Announcements {
        let expected_members = self.gossip.expected_members();
        let mut members = Announcements::new();
        for (node, member) in expected_members.absent() {
            members.insert(node, Announcement { services: member.services, is_ephemeral: false });
        }
        for (node, member) in &expected_members.view_without_retired().members {
            if !member.evicted {
                let services = member.records.services.keys().map(ToString::to_string).collect();
                members.insert(node.clone(), Announcement { services, is_ephemeral: is_ephemeral(member) });
            }
        }
        members
    }
}

/// Reviews `document` against the policy `before` it, and against the services that the `members` announce. Three
/// independent rules can refuse the document, and the refusal lists the errors of all three.
fn compare(document: Document, before: &Policy, members: &Announcements) -> Review {
    let mut errors = Vec::new();

    // 1. Two workloads may not newly share a Unix user on a node, since the user would get the rights of only one workload.
    let shared_user_errors = document.new_shared_users(before);
    errors.extend(shared_user_errors);

    // 2. A newly named service needs an entry of `providers`, or any node could take its calls.
    let required = providers::required(&document.policy, before);
    let uncovered: Vec<_> = required.iter().map(|service| with_announcers(service, members)).collect();
    if !uncovered.is_empty() {
        errors.push(missing_providers_error(&uncovered));
    }

    // 3. No member may get more listeners than a node's limit, `MAX_LISTENERS`. `policy::review` has counted the listeners of
    // each pattern of nodes. But `web-1` gets the listeners of both `web-*` and `*-1`, and their sum may exceed the limit.
    let limit_error = |node: &NodeId| policy::listener_limit_error(&document.policy.listeners, node.as_str());
    if let Some((line, reason)) = members.keys().find_map(limit_error) {
        errors.push(format!("line {line}: {reason}"));
    }

    let refusal = if errors.is_empty() { None } else { Some(errors.join("\n")) };
    let mut warnings = providers::warnings(&document.policy, Some(before));
    warnings.extend(excluded_provider_warnings(&document.policy, before, members));
    Review { document, refusal, uncovered, warnings }
}

/// `service`, with the members that announce it.
fn with_announcers(service: &ServiceName, members: &Announcements) -> UncoveredService {
    let mut uncovered = UncoveredService { name: service.to_string(), ..UncoveredService::default() };
    for (node, member) in members {
        if !providers::announces(&member.services, service) {
            continue;
        }
        uncovered.nodes.push(node.to_string());
        if member.is_ephemeral {
            uncovered.ephemeral_nodes.push(node.to_string());
        }
    }
    uncovered
}

/// The error for the `uncovered` services, which lack an entry of `providers`. It proposes the entries, as YAML to paste.
fn missing_providers_error(uncovered: &[UncoveredService]) -> String {
    let mut lines = vec![
        "the policy must say which nodes may provide a service that it newly names, or any node could take its calls. Add:"
            .to_owned(),
        "providers:".to_owned(),
    ];
    for UncoveredService { name, nodes, ephemeral_nodes } in uncovered.iter().take(LISTED_MAX) {
        // Node names need no escapes, so their debug form is YAML.
        let line = if nodes.is_empty() {
            format!("  - {{services: [{name:?}], nodes: [NODES]}}  # no member announces it yet")
        } else if ephemeral_nodes.is_empty() {
            format!("  - {{services: [{name:?}], nodes: {nodes:?}}}")
        } else {
            format!("  - {{services: [{name:?}], nodes: {nodes:?}}}  # write a pattern for ephemeral hosts")
        };
        lines.push(line);
    }
    if uncovered.len() > LISTED_MAX {
        lines.push(format!("  # and {} more", uncovered.len() - LISTED_MAX));
    }
    lines.push(r#"  # or, to let any node provide any service: {services: ["*"], nodes: ["*"]}"#.to_owned());
    lines.join("\n")
}

/// A warning for each service of a member that `policy` excludes, and `before` did not, or only in audit mode.
fn excluded_provider_warnings(policy: &Policy, before: &Policy, members: &Announcements) -> Vec<String> {
    let ends_audit = before.audit && !policy.audit;
    let consequence = if policy.audit { "" } else { ", so its open connections and streams are closed" };
    let mut warnings = Vec::new();
    for (node, member) in members {
        for service in &member.services {
            if let Some(line) = policy.excludes(node, service)
                && (ends_audit || before.excludes(node, service).is_none())
                && !p2p_types::method::is_reserved(service)
            {
                warnings.push(format!(
                    "line {line}: {node} announces {service}, but this entry does not list it{consequence}"
                ));
            }
        }
    }
    warnings.truncate(LISTED_MAX);
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRANT: &str = "access: [{methods: [db/*], allow: [ci]}]\n";

    fn review(text: &str) -> Review {
        let member = |node: &str, service: &str, is_ephemeral| {
            (node.parse().unwrap(), Announcement { services: vec![service.to_owned()], is_ephemeral })
        };
        let members = [member("7", "db", false), member("db-2", "db", true), member("web-1", "api", false)];
        compare(policy::parse(text).unwrap(), &Policy::default(), &members.into())
    }

    #[test]
    fn the_lines_of_a_refusal_make_the_policy_acceptable() {
        let refused = review(GRANT);
        assert_eq!(refused.uncovered[0].nodes, ["7", "db-2"]);
        assert_eq!(refused.uncovered[0].ephemeral_nodes, ["db-2"]);
        let refusal = refused.refusal.unwrap();
        let pasted = review(&format!("{GRANT}{}", refusal.split_once('\n').unwrap().1));
        assert_eq!((pasted.refusal, pasted.warnings), (None, Vec::new()));
    }

    #[test]
    fn a_member_that_matches_two_patterns_may_not_exceed_the_listener_limit() {
        let refusal = |first_nodes: &str| {
            let entries: String =
                (0..256).map(|at| format!("- {{listen: {}, nodes: ['web-*']}}\n", 10_000 + at)).collect();
            review(&format!("listeners:\n- {{listen: 11000, nodes: ['{first_nodes}']}}\n{entries}")).refusal
        };
        assert_eq!(refusal("*-2"), None);
        let refusal = refusal("*-1").unwrap();
        assert!(refusal.contains("more than 256 listeners on web-1"), "{refusal}");
    }

    #[test]
    fn a_provider_that_a_new_entry_leaves_out_is_named() {
        let entry = "providers: [{services: [db], nodes: [db-*]}]";
        let warning = "line 1: 7 announces db, but this entry does not list it";
        assert_eq!(
            review(entry).warnings,
            [format!("{warning}, so its open connections and streams are closed")]
        );
        assert_eq!(review(&format!("{entry}\nmode: audit")).warnings, [warning]);
    }
}
