//! Clock skew between nodes.
//!
//! Nodes check the validity of tokens and certificates by their own clocks. No clock is known to be right, not even that of
//! p2pctl's host, so the median serves as the reference.

use super::survey::ClockOffset;
use p2p_proto::v1::Finding;

/// Half of the clock skew that access tokens tolerate.
const SKEW_MAX_MS: i64 = 30_000;

/// Reports the nodes whose clock is far from the median clock. `clocks` has each node's id and offset.
pub(super) fn find_skew(clocks: &[(&str, ClockOffset)]) -> Vec<Finding> {
    let mut sorted: Vec<_> = clocks.iter().collect();
    sorted.sort_by_key(|(_, clock)| clock.ahead_ms);
    let Some((median_node, median)) = sorted.get(sorted.len().saturating_sub(1) / 2) else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    for (node, clock) in clocks {
        let skew_ms = clock.ahead_ms.saturating_sub(median.ahead_ms);
        // The errors of the two measurements may explain a part of the skew.
        let certain_skew_ms =
            skew_ms.saturating_abs().saturating_sub(clock.error_ms).saturating_sub(median.error_ms);
        if certain_skew_ms > SKEW_MAX_MS {
            findings.push(finding(node, median_node, skew_ms));
        }
    }
    findings
}

fn finding(node: &str, median_node: &str, skew_ms: i64) -> Finding {
    let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
    Finding {
        check: "clock_skew".into(),
        subject: node.to_owned(),
        what: format!("its clock is {} s {direction} that of {median_node}", skew_ms.saturating_abs() / 1000),
        why: "with more than a minute of difference, valid access tokens and new certificates are rejected, and logs of different \
              nodes cannot be correlated"
            .into(),
        fix: "run `timedatectl set-ntp true` on its host; `timedatectl` then shows whether the clock is synchronized".to_owned(), ..Finding::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_far_from_the_median_is_reported() {
        let clock = |ahead_ms, error_ms| ClockOffset { ahead_ms, error_ms };
        let messages = |clocks: &[(&str, ClockOffset)]| -> Vec<String> {
            find_skew(clocks)
                .into_iter()
                .map(|finding| format!("{}: {}", finding.subject, finding.what))
                .collect()
        };
        // All clocks differ from this host's wrong clock, which does not matter.
        let hour = 3_600_000;
        assert_eq!(
            messages(&[("a", clock(hour + 5, 10)), ("b", clock(hour, 10)), ("c", clock(hour - 95_000, 10))]),
            ["c: its clock is 95 s behind that of b"]
        );
        assert_eq!(
            messages(&[("a", clock(0, 1)), ("b", clock(40_000, 1))]),
            ["b: its clock is 40 s ahead of that of a"]
        );
        assert_eq!(
            messages(&[("a", clock(0, 1)), ("b", clock(40_000, 12_000))]),
            [""; 0],
            "the answer took long"
        );
        assert_eq!(messages(&[("a", clock(hour, 1))]), [""; 0], "nobody to compare with");
        assert_eq!(messages(&[]), [""; 0]);
    }
}
