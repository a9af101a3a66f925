//! A log with a thread of its own, so that a slow disk or a stalled reader delays nobody. Lines that do not fit its queue are
//! dropped, and counted.

use crate::Metrics;
use p2p_types::{lock, log::Throttle};
use prometheus_client::metrics::{counter::Counter, family::Family};
use std::{
    fs::{File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// The maximum size of the lines that wait, in bytes.
const PENDING_MAX: usize = 4 * 1024 * 1024;
/// How long a flush waits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long [`LineWriter::write_promptly`] waits.
const PROMPT_TIMEOUT: Duration = Duration::from_millis(2);

/// How many lines of a log were written, and how many are missing.
#[derive(Clone, Debug)]
pub struct LineCounts {
    family: Family<[(&'static str, &'static str); 1], Counter>,
    written: Counter,
    missing: Counter,
}

impl Default for LineCounts {
    fn default() -> Self {
        let family = Family::<_, Counter>::default();
        let of = |result| family.get_or_create_owned(&[("result", result)]);
        Self { written: of("written"), missing: of("missing"), family }
    }
}

impl LineCounts {
    /// Registers the counters as the metric `name`. Its help calls the log `log_name`.
    pub fn register(&self, metrics: &Metrics, name: &str, log_name: &str) {
        let help = format!("Lines of {log_name}, by whether they were written or are missing");
        metrics.register(name, &help, self.family.clone());
    }
}

#[derive(Debug, Default)]
struct LineQueue {
    text: String,
    lines: u64,
    writing: bool,
    closed: bool,
}

impl LineQueue {
    fn is_busy(&self) -> bool {
        self.writing || self.lines > 0
    }
}

/// The state that a [`LineWriter`] shares with its thread.
#[derive(Debug)]
struct Shared {
    log_name: &'static str,
    queue: Mutex<LineQueue>,
    /// Signalled when the queue gets its first line, or is closed.
    filled: Condvar,
    /// Signalled when the thread has finished a write.
    written: Condvar,
    counts: LineCounts,
    /// Whether lines were lost since the last write that succeeded.
    has_lost: AtomicBool,
    error_throttle: Throttle,
}

/// Accepts the lines of a log. After it is dropped, its thread writes the remaining lines, and ends.
#[derive(Debug)]
pub struct LineWriter {
    shared: Arc<Shared>,
}

impl LineWriter {
    /// Opens the log `log_name`: the file at `path`, or else standard error.
    pub fn open(log_name: &'static str, path: Option<&Path>, counts: LineCounts) -> io::Result<Self> {
        let mut file = path.map(LogFile::open).transpose()?;
        Self::start(log_name, counts, move |text| match &mut file {
            Some(file) => file.write(text),
            None => io::stderr().lock().write_all(text.as_bytes()),
        })
    }

    fn start(
        log_name: &'static str,
        counts: LineCounts,
        write: impl FnMut(&str) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            log_name,
            queue: Mutex::default(),
            filled: Condvar::new(),
            written: Condvar::new(),
            counts,
            has_lost: AtomicBool::new(false),
            error_throttle: Throttle::new(),
        });
        let writer = Self { shared: shared.clone() };
        std::thread::Builder::new().name("log".to_owned()).spawn(move || shared.run(write))?;
        Ok(writer)
    }

    /// Queues `line`, which ends with a newline.
    pub fn write(&self, line: &str) {
        let mut queue = self.shared.lock();
        if queue.text.len() + line.len() > PENDING_MAX {
            drop(queue);
            return self.shared.record_loss(1, &"it cannot keep up");
        }
        queue.text.push_str(line);
        queue.lines += 1;
        if queue.lines == 1 && !queue.writing {
            self.shared.filled.notify_one();
        }
    }

    /// Like [`Self::write`], but waits briefly for the write unless the log is behind, so that a crash right afterwards does not
    /// lose the line.
    pub(super) fn write_promptly(&self, line: &str) {
        let keeps_up = !self.shared.lock().is_busy();
        self.write(line);
        if keeps_up {
            self.wait(PROMPT_TIMEOUT);
        }
    }

    /// Blocks until all lines are written, for at most a second. Returns whether they are.
    pub fn flush(&self) -> bool {
        self.wait(FLUSH_TIMEOUT)
    }

    fn wait(&self, timeout: Duration) -> bool {
        let waited =
            self.shared.written.wait_timeout_while(self.shared.lock(), timeout, |queue| queue.is_busy());
        let (_queue, result) = waited.unwrap_or_else(PoisonError::into_inner);
        !result.timed_out()
    }
}

impl Drop for LineWriter {
    fn drop(&mut self) {
        self.shared.lock().closed = true;
        self.shared.filled.notify_one();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, LineQueue> {
        lock(&self.queue)
    }

    /// The log's thread: writes all queued lines at once, until the queue is closed and empty.
    fn run(&self, mut write: impl FnMut(&str) -> io::Result<()>) {
        loop {
            let mut queue = self.lock();
            queue.writing = false;
            self.written.notify_all();
            let waited = self.filled.wait_while(queue, |queue| queue.lines == 0 && !queue.closed);
            let mut queue = waited.unwrap_or_else(PoisonError::into_inner);
            let text = std::mem::take(&mut queue.text);
            let lines = std::mem::take(&mut queue.lines);
            if lines == 0 {
                return;
            }
            queue.writing = true;
            drop(queue);
            if let Err(error) = write(&text) {
                self.record_loss(lines, &error);
                continue;
            }
            self.counts.written.inc_by(lines);
            if self.has_lost.swap(false, Ordering::Relaxed) {
                p2p_types::warn!(missing = self.counts.missing.get(), "{} is written again", self.log_name);
            }
        }
    }

    /// Counts lost lines, and logs the `error`. That message may go into this very log, so the caller must not hold the lock, and
    /// the message is throttled.
    fn record_loss(&self, lines: u64, error: &dyn std::fmt::Display) {
        self.counts.missing.inc_by(lines);
        self.has_lost.store(true, Ordering::Relaxed);
        if self.error_throttle.admit(error.to_string()).is_some() {
            p2p_types::error!(%error, "{} cannot be written; lines are lost until it can be again", self.log_name);
        }
    }
}

/// A file to which lines are appended.
struct LogFile {
    path: PathBuf,
    file: File,
    /// Whether the file ends within a line, to which the next line must not be appended.
    is_torn: bool,
}

impl LogFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = p2p_persist::owner::open_or_create(OpenOptions::new().append(true).mode(0o600), path)?;
        // A file that is writable but not readable is assumed to end with a whole line.
        Ok(Self { path: path.to_owned(), file, is_torn: is_torn(path).unwrap_or(false) })
    }

    fn write(&mut self, line: &str) -> io::Result<()> {
        // Log rotation moves the file away.
        if !is_at(&self.file, &self.path) {
            *self = Self::open(&self.path)?;
        }
        if self.is_torn {
            self.file.write_all(b"\n")?;
            self.is_torn = false;
        }
        let written = self.file.write_all(line.as_bytes());
        // A disk that becomes full may take part of a line. If the file cannot be checked, it is assumed to be torn, which costs
        // at most an empty line.
        written.inspect_err(|_| self.is_torn = is_torn(&self.path).unwrap_or(true))
    }
}

/// Whether the open `file` is still the file at `path`.
fn is_at(file: &File, path: &Path) -> bool {
    let id = |metadata: io::Result<std::fs::Metadata>| {
        metadata.ok().map(|metadata| (metadata.dev(), metadata.ino()))
    };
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
    fn a_stalled_reader_blocks_nobody_and_each_line_is_written_or_counted() {
        let (counts, (sender, reader)) = (LineCounts::default(), std::sync::mpsc::sync_channel(0));
        let write = move |text: &str| sender.send(text.to_owned()).map_err(io::Error::other);
        let writer = LineWriter::start("the log", counts.clone(), write).unwrap();
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        tracing::subscriber::with_default(subscriber, || {
            (0..10_000).for_each(|number| writer.write(&format!("{number:999}\n")))
        });
        let logged = std::fs::read_to_string(log.path()).unwrap();
        assert!(logged.lines().count() == 1 && logged.contains("lines are lost"), "{logged}");
        assert!(!writer.flush());
        drop(writer);
        let text: String = reader.iter().collect();
        let numbers: Vec<u64> = text.lines().map(|line| line.trim().parse().unwrap()).collect();
        assert!(numbers.is_sorted() && text.len() <= 2 * PENDING_MAX);
        assert_eq!([counts.written.get(), 10_000 - counts.missing.get()], [numbers.len() as u64; 2]);
    }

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
