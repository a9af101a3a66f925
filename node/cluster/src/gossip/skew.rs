//! Clock skew between this node and others, measured by their hellos. It is exported as a metric, and a peer with little skew
//! confirms this node's clock, by which revocations expire.

use p2p_proto::v1::Hello;
use p2p_types::unix::unix_ms;
use std::time::Duration;

/// How far a peer's clock is ahead of this node's, in seconds; `None` if its release does not send the time. Call it when the
/// hello has just arrived: its time in transit is the error.
pub(super) fn of_hello(hello: &Hello) -> Option<f64> {
    if hello.unix_ms == 0 {
        return None;
    }
    let seconds = |ms| Duration::from_millis(ms).as_secs_f64();
    Some(seconds(hello.unix_ms) - seconds(unix_ms()))
}

/// The median, so that a single peer with a wrong clock does not matter.
pub(super) fn median(mut skews: Vec<f64>) -> f64 {
    skews.sort_unstable_by(f64::total_cmp);
    skews.get(skews.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_among_others_is_not_ours() {
        assert_eq!(median(vec![]), 0.0);
        assert_eq!(median(vec![0.01, 3600.0, -0.02]), 0.01);
        assert_eq!(median(vec![60.0, 59.9, 60.1]), 60.0);
    }

    #[test]
    fn a_hello_gives_the_skew_of_its_clock() {
        let hello = |unix_ms| Hello { unix_ms, ..Hello::default() };
        assert_eq!(of_hello(&hello(0)), None);
        let skew = of_hello(&hello(unix_ms() + 60_000)).expect("the hello has a time");
        assert!((55.0..=60.0).contains(&skew), "{skew}");
    }
}
