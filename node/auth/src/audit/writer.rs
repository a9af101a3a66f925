//! The thread that writes the audit log.

use super::AuditError;
use p2p_config::AuditTarget;
use prometheus_client::metrics::counter::Counter;
use std::{
    fs::{File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::mpsc::Receiver,
};
use tokio::sync::oneshot;

pub(super) enum Message {
    Line(String),
    /// Answered once all earlier lines are written.
    Flush(oneshot::Sender<()>),
}

enum Output {
    Stderr,
    File(LogFile),
}

/// A file to which lines are appended.
struct LogFile {
    path: PathBuf,
    file: File,
    /// Whether the file ends within a line, to which the next one must not be appended.
    torn: bool,
}

pub(super) struct Writer {
    output: Output,
    written: Counter,
    missing: Counter,
    /// Whether a failure was logged since the last line that could be written.
    troubled: bool,
}

impl Writer {
    pub(super) fn open(target: &AuditTarget, written: Counter, missing: Counter) -> Result<Self, AuditError> {
        let output = match target {
            AuditTarget::Stderr => Output::Stderr,
            AuditTarget::File(path) => {
                let file = LogFile::open(path).map_err(|error| AuditError { path: path.clone(), error })?;
                Output::File(file)
            }
        };
        Ok(Self { output, written, missing, troubled: false })
    }

    /// Writes until all senders are gone.
    pub(super) fn run(mut self, messages: &Receiver<Message>) {
        while let Ok(message) = messages.recv() {
            match message {
                Message::Line(line) => self.write(&line),
                // The receiver may have given up.
                Message::Flush(done) => done.send(()).unwrap_or_default(),
            }
        }
    }

    fn write(&mut self, line: &str) {
        match self.output.write(line) {
            Ok(()) => {
                self.written.inc();
                self.troubled = false;
            }
            Err(error) => {
                self.missing.inc();
                if !self.troubled {
                    p2p_runtime::error!(%error, "the audit log cannot be written; lines are lost until it can be again");
                }
                self.troubled = true;
            }
        }
    }
}

impl Output {
    fn write(&mut self, line: &str) -> io::Result<()> {
        match self {
            Self::Stderr => io::stderr().lock().write_all(line.as_bytes()),
            Self::File(file) => file.write(line),
        }
    }
}

impl LogFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        // A file that is writable but not readable is assumed to end with a whole line.
        Ok(Self { path: path.to_owned(), file, torn: is_torn(path).unwrap_or(false) })
    }

    fn write(&mut self, line: &str) -> io::Result<()> {
        // Log rotation moves the file away.
        if !is_at(&self.file, &self.path) {
            *self = Self::open(&self.path)?;
        }
        if self.torn {
            self.file.write_all(b"\n")?;
            self.torn = false;
        }
        let written = self.file.write_all(line.as_bytes());
        // A disk that becomes full may take part of a line.
        written.inspect_err(|_| self.torn = is_torn(&self.path).unwrap_or(true))
    }
}

fn is_at(file: &File, path: &Path) -> bool {
    let id = |metadata: io::Result<std::fs::Metadata>| metadata.ok().map(|it| (it.dev(), it.ino()));
    let open = id(file.metadata());
    open.is_some() && open == id(std::fs::metadata(path))
}

/// Whether the file ends within a line. Pipes and the like have no end.
fn is_torn(path: &Path) -> io::Result<bool> {
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() || metadata.len() == 0 {
        return Ok(false);
    }
    let mut last = [0];
    File::open(path)?.read_exact_at(&mut last, metadata.len() - 1)?;
    Ok(last != *b"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_was_cut_off_takes_no_other_with_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("audit.jsonl");
        std::fs::write(&path, "a\ncut off by a cra").expect("written");
        let mut log = LogFile::open(&path).expect("opened");
        log.write("b\n").expect("written");

        // A full disk: at first it takes nothing, then part of a line.
        let mut writable = std::mem::replace(&mut log.file, File::open(&path).expect("opened"));
        log.write("c\n").expect_err("refused");
        writable.write_all(b"cut off by a full di").expect("written");
        log.write("d\n").expect_err("refused");
        log.file = writable;
        log.write("e\n").expect("written");
        log.write("f\n").expect("written");
        let text = std::fs::read_to_string(&path).expect("a file");
        assert_eq!(text, "a\ncut off by a cra\nb\ncut off by a full di\ne\nf\n");
    }
}
