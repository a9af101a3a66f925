//! `p2pctl config validate`

use super::file::FileOption;
use crate::{
    commands::host,
    error::{Exit, Outcome},
    output::{Output, printable},
};
use clap::Args;
use p2p_config::{Config, ConfigError, Origin};
use serde::Serialize;

/// Checks a configuration file, as the node does at startup
///
/// Use it before a restart, or to check generated files. The output lists every error, with the line number
/// and the expected value. The exit code is 1 if the file has errors.
///
/// The command also checks the files and ports in the configuration. If the configuration may be meant for
/// another host, anything missing on this host is only a note.
///
/// To include environment variables and --set in the check, use `p2p-node --check`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl config validate --file config/worker.yaml
  p2pctl config validate --file config/coordinator.yaml -o json")]
pub(crate) struct ValidateArgs {
    #[command(flatten)]
    file: FileOption,
}

#[derive(Serialize)]
struct Validation {
    file: String,
    valid: bool,
    problems: Vec<Problem>,
    /// Remarks that are not errors.
    notes: Vec<String>,
}

#[derive(Serialize)]
struct Problem {
    /// The drop-in that `line` refers to; absent for the main file.
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    /// Starting at 1; null for the file as a whole.
    line: Option<u64>,
    key: Option<String>,
    message: String,
    #[serde(skip)]
    /// The whole error, for people.
    text: String,
}

impl Problem {
    fn new(error: &ConfigError, main_file: &str) -> Self {
        let mut file = None;
        let mut line = None;
        if let Origin::File { name, line: number } = &error.origin {
            let name = name.to_string();
            if name != main_file {
                file = Some(name);
            }
            if *number > 0 {
                line = Some(*number);
            }
        }
        Self {
            file,
            line,
            key: error.key.clone(),
            message: error.problem.to_string(),
            text: error.to_string(),
        }
    }
}

/// Runs the verb.
pub(super) fn run(args: &ValidateArgs, output: &Output) -> Outcome {
    let file = args.file.read()?;
    let (problems, notes): (Vec<_>, _) = match Config::from_yaml_at(&file.text, &file.path) {
        Err(errors) => {
            (errors.errors.iter().map(|error| Problem::new(error, &file.name())).collect(), Vec::new())
        }
        Ok(config) => {
            let verdict = host::preflight_of(&file.path, config, None)?;
            let problem = |message| Problem {
                file: None,
                line: None,
                key: None,
                text: format!("{}: {message}", file.name()),
                message,
            };
            (verdict.errors.into_iter().map(problem).collect(), verdict.warnings)
        }
    };
    let validation = Validation { file: file.name(), valid: problems.is_empty(), problems, notes };
    output.object("ConfigValidation", &validation, |_| {
        if validation.valid {
            return format!("{}: the configuration is valid\n", validation.file);
        }
        validation.problems.iter().map(|problem| printable(&problem.text) + "\n").collect()
    })?;
    if !output.format().is_structured() {
        validation.notes.iter().for_each(|note| output.note(&format!("note: {note}")));
    }
    Ok(if validation.valid { Exit::Success } else { Exit::Failure })
}
