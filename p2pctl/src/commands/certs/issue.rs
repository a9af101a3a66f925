//! `p2pctl certs issue`

use super::{
    existing::{early_expiry_note, role_of_node, second_ca_warning},
    generate::{failure, print_written_files},
};
use crate::{
    error::{Exit, Failure, Outcome},
    output::Output,
};
use clap::Args;
use p2p_identity::{AdminRequest, UnixTime, issue_admin};
use p2p_types::NodeId;
use std::path::PathBuf;

/// Issues a certificate to another admin
///
/// Use it to give each person a separate admin certificate, so that the audit log shows who made each change.
/// You need the cluster's root CA key.
///
/// The output lists the new files. Only the owner can read the key file.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl certs issue --admin ann
  p2pctl certs issue --admin ann --days 90 --out certs --force")]
pub(crate) struct IssueArgs {
    /// Name of the admin, as shown in audit logs and used in access rules
    #[arg(long, value_name = "NAME")]
    admin: NodeId,
    /// Number of days for which the certificate is valid
    #[arg(long, default_value = "30", value_parser = super::days)]
    days: u32,
    /// Directory with ca_cert.pem and ca_key.pem. The new files are also written there. If the default
    /// directory has no CA, p2pctl looks in the current directory and in /etc/p2p/certs
    #[arg(long, value_name = "DIR", default_value = "certs")]
    out: PathBuf,
    /// Replace an existing certificate
    #[arg(long)]
    force: bool,
}

/// Runs the verb.
pub(crate) fn run(args: IssueArgs, output: &Output) -> Outcome {
    let out = super::generate::ca_elsewhere(&args.out).map_or(args.out, PathBuf::from);
    // The files of admins and nodes are named alike, so `--force` would overwrite a node's certificate and key.
    if let Some(role) = role_of_node(&out, &args.admin) {
        let message = format!("{}_cert.pem is the certificate of a {role}; nothing was written", args.admin);
        return Err(Failure::other(message).hint("Give the admin another name"));
    }
    let request = AdminRequest { out, name: args.admin, days: args.days, force: args.force };
    let files = issue_admin(&request, UnixTime::now()).map_err(failure)?;
    print_written_files(&files, output)?;
    let as_requested = || format!("The certificate expires in {}d; --days sets that.", request.days);
    output.note(&early_expiry_note(&files, request.days).unwrap_or_else(as_requested));
    if let Some(warning) = second_ca_warning(&request.out) {
        output.note(&warning);
    }
    Ok(Exit::Success)
}
