//! Reading of passphrases from a file, standard input, or the terminal without echo.

use crate::error::Failure;
use age::secrecy::{ExposeSecret as _, SecretString};
use clap::Args;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Read, Write as _},
    path::PathBuf,
};

/// The minimum length of a passphrase, in characters: nothing limits the attempts of somebody who has the file.
const MIN_PASSPHRASE: usize = 12;
/// The byte order mark, which some editors put at the start of a file.
const BOM: char = '\u{feff}';
/// The most bytes read as a passphrase.
const MAX_PASSPHRASE_LEN: u64 = 4096;

/// A passphrase, which `Debug` does not reveal.
#[derive(Debug)]
pub(super) struct Passphrase(SecretString);

impl Passphrase {
    /// Takes the first line of a text.
    pub(super) fn new(text: &str) -> Result<Self, Failure> {
        let line = text.lines().next().unwrap_or_default();
        if line.chars().count() < MIN_PASSPHRASE {
            let message = format!("the passphrase must have at least {MIN_PASSPHRASE} characters");
            return Err(
                Failure::usage(message).hint("Several random words are easy to remember and hard to guess.")
            );
        }
        Ok(Self(SecretString::from(line.to_owned())))
    }

    /// [`Self::new`] for an existing backup, whose passphrase may be one character short: earlier releases included a byte order
    /// mark in the length.
    pub(super) fn existing(text: &str) -> Result<Self, Failure> {
        Self::new(text).or_else(|too_short| Self::new(&format!("{BOM}{text}")).map_err(|_| too_short))
    }

    /// The passphrase as earlier releases read it from a file with a byte order mark.
    pub(super) fn with_bom(&self) -> Self {
        Self(SecretString::from(format!("{BOM}{}", self.0.expose_secret())))
    }

    pub(super) fn secret(&self) -> SecretString {
        self.0.clone()
    }
}

/// The source of a passphrase for non-interactive use.
#[derive(Debug, Args)]
pub(super) struct PassphraseSource {
    /// Read the passphrase from the first line of this file, or - for stdin. By default, p2pctl prompts for
    /// the passphrase
    #[arg(long, value_name = "FILE|-")]
    passphrase_file: Option<PathBuf>,
}

impl PassphraseSource {
    /// Reads the passphrase, if a file is given.
    pub(super) fn read(&self) -> Result<Option<Passphrase>, Failure> {
        self.text()?.map(|text| Passphrase::new(&text)).transpose()
    }

    /// The text of the file, if one is given.
    pub(super) fn text(&self) -> Result<Option<String>, Failure> {
        let Some(path) = &self.passphrase_file else { return Ok(None) };
        let text = if path.as_os_str() == "-" {
            read_bounded(io::stdin().lock())
        } else {
            File::open(path).and_then(read_bounded)
        };
        text.map(Some).map_err(|error| {
            Failure::usage(format!("cannot read the passphrase from {}: {error}", path.display()))
        })
    }
}

/// Reads at most `MAX_PASSPHRASE_LEN` bytes of text.
fn read_bounded(reader: impl Read) -> io::Result<String> {
    let mut text = String::new();
    p2p_types::text::reader(reader).take(MAX_PASSPHRASE_LEN).read_to_string(&mut text)?;
    Ok(text)
}

/// Prompts for an existing passphrase on the terminal.
pub(super) fn prompt_for_existing() -> Result<Passphrase, Failure> {
    Passphrase::existing(&read_without_echo("Passphrase of the backup: ")?)
}

/// Prompts twice for a new passphrase on the terminal: a typo would otherwise be noticed only when restoring.
pub(super) fn prompt_for_new() -> Result<Passphrase, Failure> {
    let first = Passphrase::new(&read_without_echo("New passphrase for the backup: ")?)?;
    let second = read_without_echo("Repeat the passphrase: ")?;
    if first.0.expose_secret() != second.lines().next().unwrap_or_default() {
        return Err(Failure::usage("the two passphrases differ; nothing was written"));
    }
    Ok(first)
}

/// Reads a line from the terminal without echo, even if stdin and stdout are redirected.
fn read_without_echo(prompt: &str) -> Result<String, Failure> {
    let no_terminal = |error: io::Error| {
        Failure::usage(format!("cannot ask for the passphrase without a terminal ({error})"))
            .hint("Pass --passphrase-file FILE, or - for stdin.")
    };
    let terminal = File::options().read(true).write(true).open("/dev/tty").map_err(no_terminal)?;
    let mut line = String::new();
    let read_result = {
        let _echo_guard = EchoGuard::new(&terminal).map_err(|error| no_terminal(error.into()))?;
        (&terminal)
            .write_all(prompt.as_bytes())
            .and_then(|()| BufReader::new((&terminal).take(MAX_PASSPHRASE_LEN)).read_line(&mut line))
    };
    // Without echo, Enter has not moved the cursor to a new line.
    read_result.and_then(|_| (&terminal).write_all(b"\n")).map_err(no_terminal)?;
    Ok(line)
}

/// Disables the terminal's echo until it is dropped.
struct EchoGuard<'a> {
    terminal: &'a File,
    original_modes: Termios,
}

impl<'a> EchoGuard<'a> {
    fn new(terminal: &'a File) -> rustix::io::Result<Self> {
        let original_modes = tcgetattr(terminal)?;
        let mut modes = original_modes.clone();
        modes.local_modes.remove(LocalModes::ECHO);
        tcsetattr(terminal, OptionalActions::Flush, &modes)?;
        Ok(Self { terminal, original_modes })
    }
}

impl Drop for EchoGuard<'_> {
    fn drop(&mut self) {
        // Nothing to restore if the terminal is gone.
        if tcsetattr(self.terminal, OptionalActions::Now, &self.original_modes).is_err() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passphrase_is_the_first_line_and_not_short() {
        let read = |text: &str| Passphrase::new(text).map(|found| found.0.expose_secret().to_owned());
        assert_eq!(read("correct horse battery\nmore\n").as_deref(), Ok("correct horse battery"));
        assert_eq!(read(" with spaces around \r\n").as_deref(), Ok(" with spaces around "));
        for short in ["", "\n", "hunter2", "\ncorrect horse battery"] {
            assert!(read(short).is_err_and(|failure| failure.message.contains("at least 12 characters")));
        }
        let debug_text = format!("{:?}", Passphrase::new("correct horse battery").expect("long enough"));
        assert!(!debug_text.contains("horse"), "{debug_text}");
    }
}
