//! Keeps a secret that is printed to a file from the other users of the host.

use super::Output;
use crate::error::Failure;
use rustix::fs::{FileType, Mode, fchmod, fstat};
use std::io;

impl Output {
    /// If stdout is a regular file, removes its permissions for others. Call it before a secret is created, so that a failure
    /// leaves no unused secret behind.
    pub(crate) fn prepare_for_secret(&self) -> Result<(), Failure> {
        let stdout = io::stdout();
        let stat =
            fstat(&stdout).map_err(|error| Failure::other(format!("cannot examine stdout: {error}")))?;
        let before = Mode::from_raw_mode(stat.st_mode);
        let after = before - Mode::RWXO;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile || after == before {
            return Ok(());
        }
        fchmod(&stdout, after).map_err(|error| {
            Failure::other(format!(
                "the output is a secret, but its file is open to all users (mode {:04o}), and p2pctl cannot change that: {error}",
                before.bits()
            ))
            .hint("Run `chmod o= FILE`, and try again")
        })?;
        self.note(&format!(
            "The output is a secret, so the mode of its file was changed from {:04o} to {:04o}: only its owner and group have access",
            before.bits(),
            after.bits()
        ));
        Ok(())
    }
}
