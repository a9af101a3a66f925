//! The findings of `policy check` that an edit has caused. Older findings are left out, so that a routine edit prints no warning.

use super::check::{CLUSTER_TIMEOUT, check_at_cluster, offline_warnings};
use crate::{output::Output, session::Session};
use p2p_client::Connection;
use p2p_config::policy::{self, is_about_absence};
use p2p_proto::v1::CheckPolicyResponse;
use p2pctl_edit::policy::Draft;

/// Adds the new findings about `document`, the edited policy, to the warnings and notes of `draft`. `checked` is the coordinator's
/// check, if the change has come with one.
pub(super) async fn add_new(
    draft: &mut Draft,
    document: &str,
    mut checked: Option<CheckPolicyResponse>,
    session: &Session<'_>,
    output: &Output,
) {
    if !draft.is_changed() {
        return;
    }
    if checked.is_none() {
        checked = check_at_cluster(document, session, output).await;
        if let Some(CheckPolicyResponse { refusal, .. }) = &checked
            && !refusal.is_empty()
        {
            draft.warnings.push(format!("the cluster would refuse this: {refusal}"));
        }
    }
    let has_cluster = checked.is_some();
    let findings = match checked {
        Some(checked) => checked.warnings,
        None => findings_without_cluster(document),
    };

    let mut warnings = Vec::new();
    for finding in findings {
        // A finding without a line is about the check itself, or about users that `policy allow` has already compared.
        let Some((line, message)) = split_line(&finding) else { continue };
        if !is_about_absence(message) {
            warnings.push(finding);
        } else if is_edited_line(draft.original(), document, line) {
            // An edit can name one service on several lines, as in `access` and `providers`.
            let note = format!("Note: {message}.");
            if !draft.notes.contains(&note) {
                draft.notes.push(note);
            }
        }
    }
    // The previous policy is checked only if necessary, because the request counts against a script's rate limit.
    if warnings.is_empty() {
        return;
    }
    let mut older = findings_without_cluster(draft.original());
    if has_cluster {
        older.extend(findings_at_cluster(draft.original(), session, output).await);
    }
    let older: Vec<String> = older.iter().map(|finding| without_line_numbers(finding)).collect();
    warnings.retain(|warning| !older.contains(&without_line_numbers(warning)));
    draft.warnings.extend(warnings);
}

fn findings_without_cluster(document: &str) -> Vec<String> {
    policy::parse(document).map(|parsed| offline_warnings(&parsed)).unwrap_or_default()
}

/// What a coordinator finds in `document`; nothing if the check fails.
async fn findings_at_cluster(document: &str, session: &Session<'_>, output: &Output) -> Vec<String> {
    // A coordinator refuses to check an empty policy.
    if document.is_empty() {
        return Vec::new();
    }
    let check = async |connection: &Connection| connection.check_policy(document).await;
    let checked = tokio::time::timeout(CLUSTER_TIMEOUT, session.at_any_coordinator(output, check)).await;
    let Ok(Ok(checked)) = checked else { return Vec::new() };
    checked.warnings
}

/// The number and the message of `line N: message`.
fn split_line(finding: &str) -> Option<(usize, &str)> {
    let (number, message) = finding.strip_prefix("line ")?.split_once(": ")?;
    Some((number.parse().ok()?, message))
}

/// Whether the line with this `number` in `after` is nowhere in `before`.
fn is_edited_line(before: &str, after: &str, number: usize) -> bool {
    let Some(line) = after.lines().nth(number.saturating_sub(1)) else { return false };
    !before.lines().any(|previous| previous == line)
}

/// `finding` without the numbers of lines, which an edit shifts.
fn without_line_numbers(finding: &str) -> String {
    finding
        .split("line ")
        .map(|part| part.trim_start_matches(|character: char| character.is_ascii_digit()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_stays_the_same_when_its_lines_move() {
        let finding = |line: u32, service: &str| {
            without_line_numbers(&format!(
                "line {line}: {service} is hidden by the entry in line {}",
                line - 1
            ))
        };
        assert_eq!(finding(9, "db1"), finding(12, "db1"));
        assert_ne!(finding(9, "db1"), finding(9, "db2"));
    }
}
