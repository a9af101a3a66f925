//! YAML that parsers of YAML 1.1, such as PyYAML, read alike: to them, an unquoted time or `no` is not a string.

use crate::error::Failure;
use serde::Serialize;

/// Serializes `value` as YAML.
pub(crate) fn text(value: &impl Serialize) -> Result<String, Failure> {
    let text = serde_yaml::to_string(value).map_err(|error| Failure::other(error.to_string()))?;
    Ok(disambiguate(&text))
}

/// Rewrites the key and the value of each line of `yaml` with [`scalar`]. The lines of block scalars stay as they are.
fn disambiguate(yaml: &str) -> String {
    let mut text = String::with_capacity(yaml.len() + 64);
    // The column of the key or dash of a block scalar, while its lines are skipped.
    let mut block_owner: Option<usize> = None;
    for line in yaml.split_inclusive('\n') {
        let depth = line.len() - line.trim_start_matches(' ').len();
        let in_block = line.trim().is_empty() || block_owner.is_some_and(|owner_column| depth > owner_column);
        if in_block {
            text.push_str(line);
            continue;
        }
        let ValuePosition { owner_column, start } = locate_value(line, depth);
        let mut value = line[start..].trim_end();
        block_owner = value.starts_with(['|', '>']).then_some(owner_column);

        let key_range = if let Some(key) = line[owner_column..start].strip_suffix(": ") {
            owner_column..owner_column + key.len()
        } else if let Some(key) = value.strip_suffix(':') {
            // The line has only a key, whose value is on the next lines.
            value = "";
            start..start + key.len()
        } else {
            // The line has no key, as in a list of scalars.
            start..start
        };
        let between =
            if value.is_empty() { line[key_range.end..].trim_end() } else { &line[key_range.end..start] };
        let before = &line[..key_range.start];
        let key = &line[key_range];
        text.push_str(&format!("{before}{}{between}{}\n", scalar(key), scalar(value)));
    }
    text
}

/// The position of the value in a line.
struct ValuePosition {
    /// The column of the key or dash that the value belongs to.
    owner_column: usize,
    /// The column at which the value starts.
    start: usize,
}

/// Finds the value in `line`, which is indented by `depth` spaces.
fn locate_value(line: &str, depth: usize) -> ValuePosition {
    let mut owner_column = depth;
    let mut start = depth;
    while line[start..].starts_with("- ") {
        owner_column = start;
        start += 2;
    }
    match line[start..].find(": ") {
        Some(colon) => ValuePosition { owner_column: start, start: start + colon + 2 },
        None => ValuePosition { owner_column, start },
    }
}

/// A scalar of YAML 1.2, written so that it means the same in YAML 1.1.
fn scalar(plain: &str) -> String {
    let is_keyword = ["y", "n", "yes", "no", "on", "off", "=", "<<"]
        .iter()
        .any(|keyword| plain.eq_ignore_ascii_case(keyword));
    let is_numeral = plain.trim_start_matches(['+', '-', '.']).starts_with(|c: char| c.is_ascii_digit())
        && plain.bytes().all(|byte| byte.is_ascii_hexdigit() || b"+-._:x".contains(&byte));
    // YAML 1.1 also reads `1_000` and `1:30` (base 60) as numbers. In YAML 1.2 they are strings, so they need quotes.
    if is_keyword || is_time(plain) || (is_numeral && plain.contains(['_', ':'])) {
        return format!("'{plain}'");
    }
    // YAML 1.1 reads `1e5` as a string: there, a float needs a point, and its exponent a sign.
    if is_numeral
        && plain.parse::<f64>().is_ok_and(f64::is_finite)
        && let Some((digits, exponent)) = plain.split_once('e')
    {
        let point = if digits.contains('.') { "" } else { ".0" };
        let sign = if exponent.starts_with(['+', '-']) { "" } else { "+" };
        return format!("{digits}{point}e{sign}{exponent}");
    }
    plain.to_owned()
}

/// Whether the value starts like `2026-01-`, and has only characters of dates and times.
fn is_time(value: &str) -> bool {
    let bytes = value.as_bytes();
    let starts_with_date = bytes.len() >= 8 && bytes[..4].iter().all(u8::is_ascii_digit) && bytes[4] == b'-';
    starts_with_date && bytes.iter().all(|byte| byte.is_ascii_digit() || b"-:.TtZz+ ".contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_yaml_1_1_reads_otherwise_is_spelled_out() {
        let value =
            json!({"a": ["no", "12:30", "1_000", 1e21, 1e-7, "1e5"], "off": {"on": "Y"}, "y": [{"n": 1}]});
        let yaml = text(&value).unwrap();
        assert_eq!(serde_yaml::from_str::<serde_json::Value>(&yaml).unwrap(), value);
        let lines =
            "a:|- 'no'|- '12:30'|- '1_000'|- 1.0e+21|- 1.0e-7|- '1e5'|'off':|  'on': 'Y'|'y':|- 'n': 1|";
        assert_eq!(yaml.replace('\n', "|"), lines);
    }

    #[test]
    fn times_are_quoted_and_nothing_else_changes() {
        let value = json!({
            "at": "2026-12-17T14:21:21.5Z",
            "day": "2026-12-17",
            "items": [{"at": "2026-12-17T14:21:21+01:00", "why": "since 2026-12-17"}, "2026-01-02", 2026],
            "text": "of two lines:\nat: 2026-12-17\n",
            "version": "2026.1.2",
        });
        let yaml = text(&value).expect("serializes");
        assert_eq!(serde_yaml::from_str::<serde_json::Value>(&yaml).expect("YAML"), value);
        for line in [
            "at: '2026-12-17T14:21:21.5Z'",
            "day: '2026-12-17'",
            "- at: '2026-12-17T14:21:21+01:00'",
            "  why: since 2026-12-17",
            "- '2026-01-02'",
            "- 2026",
            "  at: 2026-12-17",
            "version: 2026.1.2",
        ] {
            assert!(yaml.lines().any(|found| found == line), "{line} in\n{yaml}");
        }
    }
}
