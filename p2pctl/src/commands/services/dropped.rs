//! The warnings of `services register` about the settings that it has dropped from an earlier registration.

use crate::output::quoted;

/// The warning for one entry of `RegisterServiceResponse.dropped_settings`.
pub(super) fn warning(key: &str, value: &str) -> String {
    let setting = match key {
        "health_url" => "the health URL".to_owned(),
        "upstream" => "the database check".to_owned(),
        "descriptors" => "the schema".to_owned(),
        _ if let Some(name) = key.strip_prefix("labels.") => format!("the label {name}"),
        _ => format!("the setting {key}"),
    };
    format!("warning: this drops {setting}; to restore it, register again and add {}", arguments(key, value))
}

/// The arguments that give the setting `key` its `value`. Most flags are named after their key.
fn arguments(key: &str, value: &str) -> String {
    if let Some(name) = key.strip_prefix("labels.") {
        return format!("--label {name}={}", quoted(value));
    }
    let flag = key.replace('_', "-");
    match (key, value) {
        ("descriptors", _) => "--proto or --descriptors with its file".to_owned(),
        ("tls_ca", _) => "--tls-ca with its file".to_owned(),
        // The flag has another name than the key, because `--timeout` is a global flag of p2pctl.
        ("timeout", _) => format!("--call-timeout {value}"),
        ("health_url", _) if value.contains('?') => format!("--health-url {} with its query", quoted(value)),
        (_, "true") => format!("--{flag}"),
        (_, "false") => format!("--no-{flag}"),
        _ => format!("--{flag} {}", quoted(value)),
    }
}
