//! Parsing and formatting of durations.

use humantime::DurationError;
use std::time::Duration;

/// Longest accepted duration: a hundred years. Beyond it, clock arithmetic may overflow.
pub const MAX_DURATION: Duration = Duration::from_hours(100 * 365 * 24);

/// Units and their length in milliseconds.
const UNITS: [(&str, u64); 5] =
    [("ms", 1), ("d", 24 * 60 * 60 * 1000), ("h", 60 * 60 * 1000), ("m", 60 * 1000), ("s", 1000)];

/// Why a text is not a duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDuration {
    /// Not a number with or without a unit.
    #[error("a duration is a number of seconds, or one with a unit such as 250ms, 5s, 2m, 1h or 30d")]
    Form,
    /// Longer than [`MAX_DURATION`].
    #[error("a duration is at most 36500d")]
    TooLong,
}

/// Reads seconds (`5`, `2.5`), or numbers with units: `250ms`, `1.5s`, `1m30s`, `2 hours`, `30d`.
///
/// # Errors
///
/// [`InvalidDuration::Form`] for any other text or a fraction of a millisecond, [`InvalidDuration::TooLong`] above
/// [`MAX_DURATION`].
pub fn parse_duration(text: &str) -> Result<Duration, InvalidDuration> {
    let unit = if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') { "s" } else { "" };
    match humantime::parse_duration(&format!("{text}{unit}")) {
        // `M` is refused: humantime reads it as months, but people may mean minutes.
        Ok(duration) if text.contains('M') || duration.subsec_nanos() % 1_000_000 != 0 => {
            Err(InvalidDuration::Form)
        }
        Ok(duration) if duration <= MAX_DURATION => Ok(duration),
        Ok(_) => Err(InvalidDuration::TooLong),
        // humantime also reports fractions that are too fine as an overflow.
        Err(DurationError::NumberOverflow) if !text.contains('.') => Err(InvalidDuration::TooLong),
        Err(_) => Err(InvalidDuration::Form),
    }
}

/// Formats a duration for [`parse_duration`], in the largest unit that divides it. Fractions of a millisecond are cut
/// off.
pub fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    // Every unit divides zero, which reads best in seconds.
    if ms == 0 {
        return "0s".to_owned();
    }
    let divides = |unit_ms: u64| ms.is_multiple_of(u128::from(unit_ms));
    let longest =
        UNITS.into_iter().filter(|(_, unit_ms)| divides(*unit_ms)).max_by_key(|(_, unit_ms)| *unit_ms);
    let (unit, unit_ms) = longest.unwrap_or(("ms", 1));
    format!("{}{unit}", ms / u128::from(unit_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn seconds_need_no_unit_and_each_unit_is_read() {
        for (text, ms) in [
            ("0", 0),
            ("5", 5_000),
            ("250ms", 250),
            ("5s", 5_000),
            ("2.5", 2_500),
            ("1.5s", 1_500),
            ("5 s", 5_000),
            ("10 sec", 10_000),
            ("1m30s", 90_000),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("2 hours", 7_200_000),
            ("30s 1m", 90_000),
            ("1.5d", 129_600_000),
            ("30d", 2_592_000_000),
            ("1y", 31_557_600_000),
            ("36500d", 3_153_600_000_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn anything_else_is_refused() {
        for text in ["", "s", "ms", "-1", "+1s", "1m30", "0.0001", "1.2.3", "5M", "5S", "٥s", "five"] {
            assert_eq!(parse_duration(text), Err(InvalidDuration::Form), "{text:?}");
        }
        for text in ["36501d", "99999999999999999999", "18446744073709551615d"] {
            assert_eq!(parse_duration(text), Err(InvalidDuration::TooLong), "{text}");
        }
    }

    #[test]
    fn formatting_uses_the_largest_unit_that_divides() {
        for text in ["0s", "250ms", "1500ms", "5s", "90s", "2m", "1h", "30d"] {
            assert_eq!(format_duration(parse_duration(text).unwrap()), text);
        }
    }

    proptest! {
        #[test]
        fn what_is_written_reads_back(ms in 0..=3_153_600_000_000_u64) {
            let duration = Duration::from_millis(ms);
            prop_assert_eq!(parse_duration(&format_duration(duration)), Ok(duration));
        }

        #[test]
        fn no_text_panics(text in ".*") {
            prop_assert!(parse_duration(&text).is_err() || text.contains(|c: char| c.is_ascii_digit()));
        }
    }
}
