//! Renders values as YAML, on one line or as a block.

use granit_parser::ScalarStyle;
use p2p_config::{parse_duration, raw};
use p2p_types::redact::Redacted;
use serde_yaml::Value;

/// The quoting style of a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quotes {
    /// Quotes only if plain text would mean something else.
    Needed,
    /// `'text'`, if it needs no escapes.
    Single,
    /// `"text"`.
    Double,
}

impl Quotes {
    /// The quoting style of an existing scalar.
    pub(super) fn of(style: ScalarStyle) -> Self {
        #[expect(clippy::wildcard_enum_match_arm, reason = "foreign, non-exhaustive enum")]
        match style {
            ScalarStyle::SingleQuoted { .. } => Self::Single,
            ScalarStyle::DoubleQuoted { .. } => Self::Double,
            _ => Self::Needed,
        }
    }
}

/// `value` for output, with secrets such as passwords, API keys and tokens masked in all its strings.
pub fn redacted(value: &Value) -> Value {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
        Value::String(text) => Redacted::new(text).to_string().into(),
        Value::Sequence(items) => items.iter().map(redacted).collect(),
        Value::Mapping(fields) => {
            Value::Mapping(fields.iter().map(|(key, value)| (redacted(key), redacted(value))).collect())
        }
        Value::Tagged(tagged) => redacted(&tagged.value),
    }
}

/// Renders `value` on one line.
pub fn line(value: &Value, quotes: Quotes) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(value) => value.to_string(),
        Value::Number(value) => value.to_string(),
        Value::String(text) => scalar(text, quotes),
        Value::Sequence(items) => {
            let items: Vec<_> = items.iter().map(|item| line(item, Quotes::Needed)).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Mapping(fields) => {
            let fields: Vec<_> = fields.iter().map(field).collect();
            format!("{{{}}}", fields.join(", "))
        }
        Value::Tagged(tagged) => format!("{} {}", tagged.tag, line(&tagged.value, quotes)),
    }
}

/// Renders a list or mapping as the lines of a block; `None` for an empty collection, and for any other value.
pub(super) fn block(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Sequence(items) if !items.is_empty() => {
            Some(items.iter().map(|item| format!("- {}", line(item, Quotes::Needed))).collect())
        }
        Value::Mapping(fields) if !fields.is_empty() => Some(fields.iter().map(field).collect()),
        Value::Null
        | Value::Bool(_)
        | Value::Number(_)
        | Value::String(_)
        | Value::Sequence(_)
        | Value::Mapping(_)
        | Value::Tagged(_) => None,
    }
}

/// Renders `value` for people: strings have no quotes.
pub fn display(value: &Value) -> String {
    value.as_str().map_or_else(|| line(value, Quotes::Needed), str::to_owned)
}

fn field((name, value): (&Value, &Value)) -> String {
    format!("{}: {}", line(name, Quotes::Needed), line(value, Quotes::Needed))
}

fn scalar(text: &str, quotes: Quotes) -> String {
    match quotes {
        Quotes::Needed if is_plain(text) => text.to_owned(),
        Quotes::Single if !text.chars().any(must_be_escaped) => format!("'{}'", text.replace('\'', "''")),
        Quotes::Needed | Quotes::Single | Quotes::Double => double_quoted(text),
    }
}

/// Whether a string needs no quotes, for every YAML parser: in YAML 1.1, `no` is false and `12:30` a number.
fn is_plain(text: &str) -> bool {
    let is_plain_char = |c: char| c.is_ascii_alphanumeric() || "._/+-".contains(c);
    // A duration such as 30s starts with a digit, but no parser takes it for a number.
    let is_duration = text.ends_with(|c: char| c.is_ascii_alphabetic()) && parse_duration(text).is_ok();
    let has_plain_start = is_duration || text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/');
    let is_bool = ["y", "n", "yes", "no", "on", "off"].iter().any(|word| text.eq_ignore_ascii_case(word));
    has_plain_start
        && !is_bool
        && text.chars().all(is_plain_char)
        && raw::value(text, "").is_ok_and(|value| value.is_string())
}

fn must_be_escaped(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn double_quoted(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            c if must_be_escaped(c) => quoted.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn text_is_quoted_where_it_would_mean_something_else() {
        for (text, written) in [
            ("info", "info"),
            ("/run/p2p/node.sock", "/run/p2p/node.sock"),
            ("info,p2p_node=debug", "\"info,p2p_node=debug\""),
            ("10.0.0.5:8001", "\"10.0.0.5:8001\""),
            ("5", "\"5\""),
            ("250ms", "250ms"),
            ("1e3", "\"1e3\""),
            ("no", "\"no\""),
            ("null", "\"null\""),
            ("True", "\"True\""),
            ("a # b", "\"a # b\""),
            ("a\tb\u{85}", "\"a\\tb\\u0085\""),
            ("", "\"\""),
        ] {
            assert_eq!(scalar(text, Quotes::Needed), written);
        }
        assert_eq!(scalar("it's", Quotes::Single), "'it''s'");
        assert_eq!(scalar("a\nb", Quotes::Single), "\"a\\nb\"");
    }

    proptest! {
        #[test]
        fn what_is_written_is_read_back(text in "\\PC{0,12}|(.|\\n){0,12}", kind in 0..3) {
            let quotes = [Quotes::Needed, Quotes::Single, Quotes::Double][kind as usize];
            let value = Value::from(text);
            let list = Value::Sequence(vec![value.clone(), Value::from(5)]);
            prop_assert_eq!(&raw::value(&line(&value, quotes), "").expect("YAML"), &value);
            prop_assert_eq!(&raw::value(&line(&list, quotes), "").expect("YAML"), &list);
        }
    }
}
