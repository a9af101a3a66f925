//! `p2pctl certs`: certificates as files. Only `revoke` connects to a node.

mod existing;
pub(crate) mod generate;
pub(crate) mod inspect;
pub(crate) mod issue;
pub(crate) mod revoke;
pub(crate) mod verify;

use crate::error::Failure;
use clap::Subcommand;
use std::path::Path;

#[derive(Debug, Subcommand)]
pub(crate) enum CertsCommand {
    Generate(generate::GenerateArgs),
    Inspect(inspect::InspectArgs),
    Issue(issue::IssueArgs),
    Revoke(revoke::RevokeArgs),
    Verify(verify::VerifyArgs),
}

/// Reads a file named on the command line.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    crate::files::read_pem(path).map_err(|error| {
        let message = format!("cannot read {}: {error}", path.display());
        let is_missing = error.kind() == std::io::ErrorKind::NotFound;
        if is_missing { Failure::not_found(message) } else { Failure::other(message) }
    })
}

/// Parses the validity of a certificate in days.
fn days(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(0) => Err("expected at least 1 day".to_owned()),
        Ok(days) => Ok(days),
        Err(_) => Err("expected a whole number of days, as in 30".to_owned()),
    }
}
