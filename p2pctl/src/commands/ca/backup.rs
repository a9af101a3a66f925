//! `p2pctl ca backup`

use super::{
    CaFiles, failure,
    passphrase::{PassphraseSource, prompt_for_new},
    sealed,
};
use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, progress::with_progress},
};
use clap::Args;
use p2p_identity::{
    UnixTime,
    backup::{BackupContents, pin},
};
use serde::Serialize;
use std::path::PathBuf;
use tokio::task::spawn_blocking;

/// Saves the CA's key and certificates to a file encrypted with a passphrase
///
/// Use it after you set up a cluster, and again after `p2pctl ca rotate`. A lost CA key cannot be recreated,
/// and you cannot add nodes without the key.
///
/// Run the command on the host that has the key. If the default directory has no CA, p2pctl also looks in the
/// current directory and in /etc/p2p/certs.
///
/// Store the backup on another machine, separately from the passphrase. The backup is in the age format, so
/// you can also decrypt it with `age -d FILE`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl ca backup --out shop-ca.backup
  p2pctl ca backup --ca-dir /etc/p2p/certs --out /media/usb/shop-ca.backup
  p2pctl ca backup --out shop-ca.backup \\
      --passphrase-file /run/secrets/ca-passphrase")]
pub(crate) struct BackupArgs {
    /// File to write the backup to. The file must not exist yet
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    #[command(flatten)]
    files: CaFiles,
    #[command(flatten)]
    passphrase: PassphraseSource,
}

/// The structured output.
#[derive(Serialize)]
struct BackupSummary<'a> {
    file: &'a PathBuf,
    made_at: &'a str,
    ca: &'a str,
    ca_pin: String,
}

/// Runs the verb.
pub(crate) async fn run(args: &BackupArgs, output: &Output) -> Outcome {
    let files = args.files.locate();
    let cert = files.cert();
    let key = files.key();
    let contents = BackupContents::of(&cert, &key, UnixTime::now()).map_err(failure)?;
    if args.out.symlink_metadata().is_ok() {
        return Err(Failure::other(format!("{} exists and is not overwritten", args.out.display())));
    }
    let passphrase = match args.passphrase.read()? {
        Some(passphrase) => passphrase,
        None => prompt_for_new()?,
    };
    let bytes = contents.to_bytes();
    let sealing = spawn_blocking(move || sealed::seal(&bytes, &passphrase));
    let encrypted =
        with_progress("encrypting", sealing).await.map_err(|error| Failure::other(error.to_string()))??;
    contents.save(encrypted, &args.out, &key).map_err(failure)?;
    let ca = contents.ca().map_err(failure)?;
    output.note(&format!(
        "Backed up {} with its key. Keep the file on another host, apart from its passphrase; \
         `p2pctl ca restore` restores it.",
        ca.subject()
    ));
    if !ca.chain().is_empty() {
        output.note(
            "warning: this is the CA of a coordinator that has joined, and cannot restore the root. Back up the \
             coordinator with the root's key.",
        );
    }
    let summary =
        BackupSummary { file: &args.out, made_at: contents.made_at(), ca: ca.subject(), ca_pin: pin(&ca) };
    output.changed(true).object("CaBackup", &summary, |_| format!("{}\n", args.out.display()))?;
    Ok(Exit::Success)
}
