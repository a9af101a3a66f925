//! The settings that `services register` drops from an earlier registration: the stop before that, and the notes after it.

use crate::{command_line::CommandLine, consent::SideEffects, output::quoted};
use p2p_config::service::UpstreamTarget;
use std::collections::BTreeMap;

/// Settings by their keys, as in `RegisterServiceResponse.dropped_settings`.
pub(super) type Settings = BTreeMap<String, String>;

/// The loss of the `dropped` settings, and the command that keeps them. `typed` is the command that registers `upstream`.
pub(super) fn side_effects(
    dropped: &Settings,
    upstream: &UpstreamTarget,
    typed: &CommandLine,
) -> SideEffects {
    let mut side_effects = SideEffects::default();
    let mut keeping = typed.clone();
    let mut placeholders = Vec::new();
    for (key, value) in dropped {
        side_effects.add(format!("drop {}", description(key, value)));
        // Only the scheme is restored, since the user may have named a new address.
        if key == "upstream" {
            let database = value.parse::<UpstreamTarget>().ok().and_then(|earlier| earlier.database);
            keeping.set("--upstream", &UpstreamTarget { database, ..upstream.clone() }.to_string());
            continue;
        }
        match Argument::restoring(key, value) {
            Argument::Switch { flag } => keeping.add_switch(&flag),
            Argument::Value { flag, value } => keeping.add(&flag, &value),
            Argument::Placeholder { flag, name } => {
                keeping.add(flag, name);
                placeholders.push(name);
            }
        }
    }
    // These flags conflict with those that restore the settings.
    if dropped.contains_key("health_url") {
        keeping.remove("--health");
    }
    if dropped.contains_key("one_active") {
        keeping.remove_switch("--no-fence");
    }
    let purpose = if placeholders.is_empty() {
        "keep the settings".to_owned()
    } else {
        format!("keep the settings, fill in {}", placeholders.join(" and "))
    };
    side_effects.offer(purpose, keeping.to_string());
    side_effects
}

/// The note for a setting that has been dropped.
pub(super) fn note(key: &str, value: &str) -> String {
    let argument = match Argument::restoring(key, value) {
        Argument::Switch { flag } => flag,
        Argument::Value { flag, value } => format!("{flag} {}", quoted(&value)),
        Argument::Placeholder { flag, name } => format!("{flag} {name}"),
    };
    format!("Dropped {}; to restore it, register again and add {argument}", description(key, value))
}

fn description(key: &str, value: &str) -> String {
    match key {
        "health_url" => format!("the health URL {value}"),
        "upstream" => "the database check".to_owned(),
        "descriptors" => "the schema from --proto or --descriptors".to_owned(),
        _ if let Some(name) = key.strip_prefix("labels.") => format!("the label {name}"),
        _ => format!("the setting {key}"),
    }
}

/// An argument of `services register`.
enum Argument {
    Switch {
        flag: String,
    },
    Value {
        flag: String,
        value: String,
    },
    /// The node does not know the path of a file, and does not reveal the query of a URL.
    Placeholder {
        flag: &'static str,
        name: &'static str,
    },
}

impl Argument {
    /// The argument that gives the setting `key` its `value`. Most flags are named after their key.
    fn restoring(key: &str, value: &str) -> Self {
        if let Some(name) = key.strip_prefix("labels.") {
            return Self::Value { flag: "--label".to_owned(), value: format!("{name}={value}") };
        }
        let name = key.replace('_', "-");
        match (key, value) {
            ("descriptors", _) => Self::Placeholder { flag: "--descriptors", name: "SCHEMA_FILE" },
            ("tls_ca", _) => Self::Placeholder { flag: "--tls-ca", name: "CA_FILE" },
            ("health_url", _) if value.contains('?') => {
                Self::Placeholder { flag: "--health-url", name: "URL" }
            }
            // The flag has another name than the key, because `--timeout` is a global flag of p2pctl.
            ("timeout", _) => Self::Value { flag: "--call-timeout".to_owned(), value: value.to_owned() },
            (_, "true") => Self::Switch { flag: format!("--{name}") },
            (_, "false") => Self::Switch { flag: format!("--no-{name}") },
            _ => Self::Value { flag: format!("--{name}"), value: value.to_owned() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_that_keeps_one_active_has_no_conflicting_flag() {
        let typed = "services register db --no-fence --health-url http://h/";
        let typed = CommandLine::new(typed.split(' ').map(str::to_owned));
        let dropped = Settings::from([("one_active".to_owned(), "true".to_owned())]);
        let message = side_effects(&dropped, &"tcp://127.0.0.1:2".parse().unwrap(), &typed).stop().message;
        assert!(message.ends_with("register db --health-url http://h/ --one-active"), "{message}");
    }

    #[test]
    fn the_offered_command_keeps_the_settings_at_the_new_address() {
        let typed = "services register db --upstream tcp://127.0.0.1:2 --health tcp";
        let typed = CommandLine::new(typed.split(' ').map(str::to_owned));
        let dropped = [
            ("health_url", "http://127.0.0.1:3/primary?***"),
            ("labels.release", "v1"),
            ("standby", "true"),
            ("upstream", "postgres://127.0.0.1:1"),
        ];
        let dropped = Settings::from(dropped.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let message = side_effects(&dropped, &"tcp://127.0.0.1:2".parse().unwrap(), &typed).stop().message;
        let expected = "To keep the settings, fill in URL:\n  p2pctl services register db --health-url URL --label release=v1 \
                        --standby --upstream postgres://127.0.0.1:2";
        assert!(message.ends_with(expected), "{message}");
    }
}
