//! `p2pctl policy check`

use crate::{
    error::{Exit, Failure, Outcome},
    output::Output,
};
use clap::Args;
use p2p_core::policy::MAX_DOCUMENT_BYTES;
use p2p_node::config::{policy, text};
use serde::Serialize;
use std::{
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

/// Checks a policy file and runs its tests; needs no running node
///
/// Use it before a review, or in CI. It finds the same mistakes as `policy apply`, and names their lines.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy check config/policy.yaml
  p2pctl policy check config/policy.yaml -o json")]
pub(crate) struct CheckArgs {
    /// The policy in YAML; - for stdin
    file: PathBuf,
}

/// The structured output.
#[derive(Serialize)]
struct Checked<'a> {
    file: &'a Path,
    valid: bool,
}

/// Runs the verb.
pub(super) fn run(args: &CheckArgs, output: &Output) -> Outcome {
    read(&args.file, output)?;
    let text = |_: &Output| format!("{}: the policy is valid, and its tests pass\n", args.file.display());
    output.object("PolicyCheck", &Checked { file: &args.file, valid: true }, text)?;
    Ok(Exit::Success)
}

/// The text of a valid policy. Prints its warnings.
pub(super) fn read(path: &Path, output: &Output) -> Result<String, Failure> {
    let invalid = |why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
    let source: Box<dyn io::Read> = match path == Path::new("-") {
        true => Box::new(io::stdin()),
        false => Box::new(File::open(path).map_err(|error| Failure::usage(invalid(&error)))?),
    };
    let mut bytes = Vec::new();
    let read = text::reader(source).take(MAX_DOCUMENT_BYTES as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::usage(invalid(&error)))?;
    let document = String::from_utf8_lossy(&bytes);
    let warnings = policy::check(&document).map_err(|mistakes| {
        Failure::usage(mistakes.0.iter().map(|it| invalid(it)).collect::<Vec<_>>().join("\n"))
    })?;
    if let Err(error) = str::from_utf8(&bytes) {
        return Err(Failure::usage(invalid(&format!("byte {} is not UTF-8 text", error.valid_up_to() + 1))));
    }
    for warning in warnings {
        output.note(&format!("warning: {}", invalid(&warning)));
    }
    // So that a diff shows only what was edited.
    Ok(document.replace("\r\n", "\n"))
}
