//! `p2pctl ca`: backup, restore and rotation of a cluster's CA.

pub(crate) mod backup;
mod passphrase;
pub(crate) mod restore;
pub(crate) mod rotate;
mod sealed;

use crate::{
    error::{Failure, Outcome},
    output::Output,
    session::Session,
};
use clap::{Args, Subcommand};
use p2p_identity::backup::BackupError;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    Backup(backup::BackupArgs),
    Restore(restore::RestoreArgs),
    Rotate(rotate::RotateArgs),
}

/// The location of the CA's files.
#[derive(Clone, Debug, Args)]
pub(crate) struct CaFiles {
    /// Directory with ca_cert.pem and ca_key.pem
    #[arg(long, value_name = "DIR", default_value = "certs")]
    ca_dir: PathBuf,
    /// Path of the CA certificate (see ssl_ca_cert_file). By default, ca_cert.pem in --ca-dir
    #[arg(long, value_name = "FILE")]
    ca_cert_file: Option<PathBuf>,
    /// Path of the CA's private key (see ssl_ca_key_file). By default, ca_key.pem in --ca-dir
    #[arg(long, value_name = "FILE")]
    ca_key_file: Option<PathBuf>,
}

impl CaFiles {
    /// The files of an existing CA, which is also searched in the usual other directories if no flag names its files.
    fn locate(&self) -> Self {
        let is_named = self.ca_cert_file.is_some() || self.ca_key_file.is_some();
        let elsewhere = if is_named { None } else { super::certs::generate::ca_elsewhere(&self.ca_dir) };
        Self { ca_dir: elsewhere.map_or_else(|| self.ca_dir.clone(), PathBuf::from), ..self.clone() }
    }

    fn cert(&self) -> PathBuf {
        self.ca_cert_file.clone().unwrap_or_else(|| self.ca_dir.join("ca_cert.pem"))
    }

    fn key(&self) -> PathBuf {
        self.ca_key_file.clone().unwrap_or_else(|| self.ca_dir.join("ca_key.pem"))
    }
}

/// Runs the verb.
pub(crate) async fn run(command: &CaCommand, session: &Session<'_>, output: &Output) -> Outcome {
    match command {
        CaCommand::Backup(args) => backup::run(args, output).await,
        CaCommand::Restore(args) => restore::run(args, output).await,
        CaCommand::Rotate(args) => rotate::run(args, session, output).await,
    }
}

fn failure(error: BackupError) -> Failure {
    Failure::other(error.to_string())
}
