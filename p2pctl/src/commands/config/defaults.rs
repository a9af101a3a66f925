//! `p2pctl config show-defaults`

use super::{default_of, effect, file::key};
use crate::{
    error::{Exit, Outcome},
    output::Output,
};
use clap::Args;
use p2p_config::Key;
use serde::Serialize;
use serde_yaml::Value;

/// The line width of the explanations, for the narrowest usual terminal.
const WIDTH: usize = 80;

/// Explains the configuration keys: the meaning, the default, and how to choose a value
///
/// Use it to look up a key, or to start a new file. The output is a valid configuration with every key
/// commented out.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl config show-defaults
  p2pctl config show-defaults port shutdown_grace
  p2pctl config show-defaults -o json | jq -r '.items[].key'")]
pub(crate) struct ShowDefaultsArgs {
    /// Keys to explain. By default, all keys
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
}

#[derive(Serialize)]
struct KeyExplanation {
    key: &'static str,
    /// Null if the node determines the default at start, which `meaning` then explains.
    default: Value,
    expected: &'static str,
    meaning: &'static str,
    takes_effect: &'static str,
}

/// Runs the verb.
pub(super) fn run(args: &ShowDefaultsArgs, output: &Output) -> Outcome {
    let selected: Vec<&'static Key> = match args.keys.as_slice() {
        [] => p2p_config::keys().iter().collect(),
        names => names.iter().map(|name| key(name)).collect::<Result<_, _>>()?,
    };
    let explain = |key: &&'static Key| KeyExplanation {
        key: key.name,
        default: default_of(key),
        expected: key.expected,
        meaning: key.doc,
        takes_effect: effect::label(key.takes_effect),
    };
    let items: Vec<KeyExplanation> = selected.iter().map(explain).collect();
    if output.format().is_structured() {
        output.list("KeyList", &items, |_| crate::output::table::Table::default())?;
    } else {
        let text: Vec<String> = selected.iter().map(|key| commented(key)).collect();
        output.data(&text.join("\n"))?;
    }
    Ok(Exit::Success)
}

/// The key as in a configuration file: commented out, below its explanation.
fn commented(key: &Key) -> String {
    let mut text = String::new();
    let expected = format!("Expected: {}. Takes effect {}.", key.expected, effect::when(key.takes_effect));
    for paragraph in [key.doc, &expected] {
        let mut line = String::from("#");
        for word in paragraph.split_whitespace() {
            if line.chars().count() + 1 + word.chars().count() > WIDTH {
                text.push_str(&line);
                text.push('\n');
                line = String::from("#");
            }
            line.push(' ');
            line.push_str(word);
        }
        text.push_str(&line);
        text.push('\n');
    }
    let default = if key.default.is_empty() { String::new() } else { format!(" {}", key.default) };
    text + &format!("# {}:{default}\n", key.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_explained_as_a_file_would_have_it() {
        let key = p2p_config::keys().iter().find(|key| key.name == "port").expect("a key");
        assert_eq!(
            commented(key),
            "# The one TCP port for everything: nodes, clients, metrics. Open it between all\n\
             # nodes. 0 lets the system choose, which suits tests.\n\
             # Expected: a whole number from 0 to 65535. Takes effect on restart.\n\
             # port: 8001\n"
        );
    }

    #[test]
    fn every_key_can_be_set_in_the_file_that_it_makes() {
        let file: String = p2p_config::keys().iter().map(commented).collect();
        for key in p2p_config::keys() {
            let line = format!("\n# {}:", key.name);
            assert_eq!(format!("\n{file}").matches(&line).count(), 1, "{}", key.name);
        }
        assert!(p2p_config::Config::from_yaml(&format!("node_id: a\n{file}"), "f").is_ok());
    }
}
