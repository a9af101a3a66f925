//! Untyped configuration files and values, parsed exactly as the node parses them: for tools that edit configurations.

use super::{
    error::{ConfigError, ConfigErrors, Origin, Problem},
    lines::LineMessage,
    sources::{LineProblem, MAX_TEXT_LEN, TopLevel, deserialize, parse, parse_argument},
};
use serde::de::DeserializeOwned;
use serde_yaml::Value;

pub use super::setting::expand_home;

/// The entries of a file in order, including unknown and repeated keys. Errors refer to it as `origin_name`.
///
/// # Errors
///
/// The text is too large, not YAML, or not a mapping.
pub fn entries(text: &str, origin_name: &str) -> Result<Vec<(String, Value)>, ConfigErrors> {
    match check_size(text).and_then(|()| parse::<TopLevel>(text)) {
        Ok(TopLevel::Mapping(entries)) => {
            Ok(entries.into_iter().map(|(key, value)| (key.value, value)).collect())
        }
        Ok(TopLevel::Other) => Err(single_error(origin_name, 0, Problem::NotAMapping)),
        Err(LineProblem { line, problem }) => Err(single_error(origin_name, line, problem)),
    }
}

/// The entries of a policy, which may have more values and aliases than a configuration.
///
/// # Errors
///
/// The text is not a YAML mapping within those limits.
pub fn policy_entries(text: &str) -> Result<serde_yaml::Mapping, String> {
    let mut options = super::policy::options();
    // A workload or a node may be named `no`.
    options.strict_booleans = true;
    let entries: Option<_> =
        serde_saphyr::from_str_with_options(text, options).map_err(|error| error.to_string())?;
    Ok(entries.unwrap_or_default())
}

/// A value in the syntax of `--set` and the environment; empty text is null.
///
/// # Errors
///
/// The text is too large or not YAML.
pub fn value(text: &str, origin_name: &str) -> Result<Value, ConfigErrors> {
    if text.trim().is_empty() {
        return Ok(Value::Null);
    }
    check_size(text)
        .and_then(|()| parse(text))
        .map_err(|LineProblem { problem, .. }| single_error(origin_name, 0, problem))
}

/// [`value`] as `--set` reads it for `key`.
pub fn value_for(key: &str, text: &str) -> Result<Value, ConfigErrors> {
    check_size(text)
        .and_then(|()| parse_argument(key, text))
        .map_err(|LineProblem { problem, .. }| single_error(key, 0, problem))
}

/// Another YAML file, within the limits of a configuration on nesting and aliases.
///
/// # Errors
///
/// The text is not YAML, exceeds those limits, or does not fit `T`.
pub fn document<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    match deserialize(text) {
        Ok(document) => Ok(document),
        Err(LineMessage { line: 0, message }) => Err(message),
        Err(LineMessage { line, message }) => Err(format!("line {line}: {message}")),
    }
}

fn check_size(text: &str) -> Result<(), LineProblem> {
    if text.len() as u64 > MAX_TEXT_LEN {
        return Err(LineProblem { line: 0, problem: Problem::TooLarge { limit: MAX_TEXT_LEN } });
    }
    Ok(())
}

fn single_error(name: &str, line: u64, problem: Problem) -> ConfigErrors {
    let origin = Origin::File { name: name.into(), line };
    ConfigErrors::new(vec![ConfigError { origin, key: None, problem }])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_entry_of_a_file_is_returned() {
        let read = entries("zone: &z a\nnonsense: *z\nport: yes\nport: 0x10\n", "f").expect("YAML");
        let read: Vec<_> = read.iter().map(|(key, value)| format!("{key}={value:?}")).collect();
        assert_eq!(
            read,
            ["zone=String(\"a\")", "nonsense=String(\"a\")", "port=String(\"yes\")", "port=Number(16)"]
        );
        assert!(entries("# nothing\n", "f").expect("fine").is_empty());
        assert!(entries("", "f").expect("fine").is_empty());
        assert_eq!(
            entries("- a", "f").expect_err("a list").to_string(),
            "f: expected lines of the form `key: value`"
        );
        assert!(entries("a: [", "f").expect_err("broken").to_string().contains("not valid YAML"));
    }

    #[test]
    fn a_value_is_read_as_set_reads_it() {
        assert_eq!(value(" ", "--set").expect("empty"), Value::Null);
        assert_eq!(value("'5'", "--set").expect("text"), Value::from("5"));
        assert!(value("[", "VALUE").expect_err("broken").to_string().starts_with("VALUE: not valid YAML: "));
    }
}
