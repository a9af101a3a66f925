//! `p2pctl ca restore`

use super::{
    CaFiles, failure,
    passphrase::{Passphrase, PassphraseSource, prompt_for_existing},
    sealed,
};
use crate::{
    context::CERTIFICATES,
    error::{Exit, Failure, Outcome},
    output::{Output, progress::with_progress},
};
use clap::Args;
use p2p_identity::backup::{BackupContents, check_free};
use p2p_persist::marks;
use serde::Serialize;
use std::{
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};
use tokio::task::spawn_blocking;

/// The largest backup accepted, in bytes: far more than a CA needs.
const MAX_BACKUP_LEN: u64 = 4 * 1024 * 1024;

/// What the restored coordinator waits for, and how to end the wait.
const REVOCATIONS_NOTE: &str = "The backup has no revocations. Until a member has sent them, a new coordinator \
    with this CA accepts no admin certificate and no access token; root can use its socket. If no member is left, start the node \
    once with `p2p-node --accept-state-loss`, which lets revoked admins, tokens and hosts in again. docs/backup.md has the commands, \
    under \"Revocations on disk were damaged\".";

/// Restores a CA from a backup made by `p2pctl ca backup`
///
/// Use it on the host of a new coordinator after you lose the old coordinator.
///
/// Before writing any file, p2pctl checks the passphrase and that the key matches the certificate. An
/// existing CA is never overwritten.
///
/// The backup has no revocations. A new coordinator with this CA therefore rejects admin
/// certificates and access tokens until another member has sent them.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl ca restore shop-ca.backup
  p2pctl ca restore /media/usb/shop-ca.backup --ca-dir /etc/p2p/certs
  p2pctl ca restore shop-ca.backup --passphrase-file -")]
pub(crate) struct RestoreArgs {
    /// Backup to restore
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    files: CaFiles,
    #[command(flatten)]
    passphrase: PassphraseSource,
}

#[derive(Serialize)]
struct Restored<'a> {
    files: &'a [PathBuf],
    made_at: &'a str,
    ca: &'a str,
}

/// Runs the verb.
pub(crate) async fn run(args: &RestoreArgs, output: &Output) -> Outcome {
    let cert = args.files.cert();
    let key = args.files.key();
    // An existing key or an unfit file fails the command before the user is prompted for the passphrase.
    check_free(&key).map_err(failure)?;
    let encrypted = read(&args.file)?;
    sealed::check(&encrypted).map_err(|error| with_file_name(&args.file, error))?;
    let passphrase = match args.passphrase.text()? {
        Some(text) => Passphrase::existing(&text)?,
        None => prompt_for_existing()?,
    };
    let decryption = spawn_blocking(move || sealed::open(&encrypted, &passphrase));
    let decrypted =
        with_progress("decrypting", decryption).await.map_err(|error| Failure::other(error.to_string()))?;
    let bytes = decrypted.map_err(|error| with_file_name(&args.file, error))?;
    let contents =
        BackupContents::parse(&bytes).map_err(|error| with_file_name(&args.file, failure(error)))?;
    let ca = contents.ca().map_err(failure)?;
    let made_at = contents.made_at().to_owned();
    let files = contents.restore(&cert, &key).map_err(failure)?;
    marks::set_ca_restored(&key).map_err(|error| {
        let key = key.display();
        Failure::other(format!(
            "cannot mark {key} as restored: {error}; delete that file, and restore it again"
        ))
    })?;
    output.note(&format!("Restored {} as it was on {made_at}. If the root was rotated after that, the cluster no longer trusts this CA.", ca.subject()));
    output.note(REVOCATIONS_NOTE);
    // The default `--ca-dir` is below the working directory, but a host that `p2pctl init` sets up keeps its CA in
    // `CERTIFICATES`.
    let is_at_default_path = key == Path::new("certs/ca_key.pem");
    if is_at_default_path && Path::new(CERTIFICATES).is_dir() {
        output.note(&format!(
            "warning: `p2pctl init` would not use this CA. For this host's node, restore it with --ca-dir {CERTIFICATES}"
        ));
    }
    let restored = Restored { files: &files, made_at: &made_at, ca: ca.subject() };
    output.changed(true).object("CaRestored", &restored, |_| {
        files.iter().map(|file| format!("{}\n", file.display())).collect()
    })?;
    Ok(Exit::Success)
}

/// Puts the name of `file` before the message of `failure`.
fn with_file_name(file: &Path, failure: Failure) -> Failure {
    Failure { message: format!("{}: {}", file.display(), failure.message), ..failure }
}

/// Reads the backup. An armored age file is text, so it may have been saved again with a byte order mark, or as UTF-16.
fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_BACKUP_LEN + 1).read_to_end(&mut bytes));
    read.map_err(|error| {
        let message = format!("cannot read {}: {error}", path.display());
        let is_missing = error.kind() == std::io::ErrorKind::NotFound;
        if is_missing { Failure::not_found(message) } else { Failure::other(message) }
    })?;
    if bytes.len() as u64 > MAX_BACKUP_LEN {
        return Err(Failure::other(format!("{} is too large to be a backup of a CA", path.display())));
    }
    Ok(p2p_types::text::decode(&bytes))
}
