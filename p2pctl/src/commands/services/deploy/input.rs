//! The standard input of the command. With several steps, each run of the command gets the same bytes.
//!
//! Otherwise the first host would consume the input, as in `-- ssh {node} sh < deploy.sh`, and the other hosts would get none.

use crate::error::Failure;
use rustix::{
    fs::{SeekFrom, seek, tell},
    io::ioctl_fionread,
    net::{RecvFlags, recv},
};
use std::{
    io::{self, IsTerminal as _},
    os::fd::AsFd as _,
    process::Stdio,
    time::Duration,
};
use tokio::{
    io::{AsyncWriteExt as _, Interest},
    net::unix::pipe::Receiver,
    process::ChildStdin,
};

/// How much of a pipe is buffered for later steps.
const REPLAY_MAX_MIB: usize = 64;
/// The interval at which a command's pipe is checked for whether the command has begun to read.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) enum CommandInput {
    /// The command inherits standard input, because that is a terminal or because the command runs only once.
    Inherited,
    /// The command inherits a file, which is rewound to this offset.
    File(u64),
    /// The command gets a copy of a pipe or socket.
    Pipe(Replay),
}

impl CommandInput {
    /// `is_repeated` says that the command may run more than once.
    pub(super) fn new(is_repeated: bool) -> Result<Self, Failure> {
        if !is_repeated || io::stdin().is_terminal() {
            return Ok(Self::Inherited);
        }
        if let Ok(offset) = tell(io::stdin()) {
            return Ok(Self::File(offset));
        }
        // Unchecked, because the checked constructor refuses sockets and turns blocking mode off.
        let copy = io::stdin().as_fd().try_clone_to_owned().map_err(unreadable)?;
        let source = Receiver::from_owned_fd_unchecked(copy).map_err(unreadable)?;
        Ok(Self::Pipe(Replay { source, buffered: Vec::new(), has_overflowed: false }))
    }

    /// Fails if the next run of the command could not get the bytes that earlier runs have read.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if let Self::Pipe(replay) = self
            && replay.has_overflowed
        {
            let text = format!(
                "the command has read more than {REPLAY_MAX_MIB} MiB from a pipe, too much to repeat"
            );
            return Err(Failure::other(text).hint("Save the input in a file, and pass it with `< FILE`."));
        }
        Ok(())
    }

    /// The standard input for the next run of the command.
    pub(super) fn rewind(&self) -> Result<Stdio, Failure> {
        match self {
            Self::Inherited => Ok(Stdio::inherit()),
            Self::File(offset) => {
                seek(io::stdin(), SeekFrom::Start(*offset)).map_err(|error| unreadable(error.into()))?;
                Ok(Stdio::inherit())
            }
            Self::Pipe(_) => Ok(Stdio::piped()),
        }
    }

    /// Writes to the command's `pipe`, if it has one, until the input ends or the command closes the pipe.
    pub(super) async fn feed(&mut self, pipe: Option<ChildStdin>) -> Result<(), Failure> {
        let (Self::Pipe(replay), Some(pipe)) = (self, pipe) else { return Ok(()) };
        match replay.feed(pipe).await {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(unreadable(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

fn unreadable(error: io::Error) -> Failure {
    Failure::other(format!("cannot pass stdin to the command: {error}"))
}

/// A pipe or socket, and the bytes that have been read from it. The pipe may never end, so it is not read to its end in advance.
pub(super) struct Replay {
    source: Receiver,
    buffered: Vec<u8>,
    has_overflowed: bool,
}

impl Replay {
    /// Writes the buffered bytes to `pipe`, and then new bytes as they arrive. May be cancelled at any point, because bytes are
    /// buffered before they are written.
    async fn feed(&mut self, mut pipe: ChildStdin) -> io::Result<()> {
        // `await_first_read` writes a byte that it leaves in stdin, so that byte is read below, but must not be written again.
        let mut already_written = 0;
        if self.buffered.is_empty() {
            already_written = self.await_first_read(&mut pipe).await?;
        }
        pipe.write_all(&self.buffered).await?;
        while let Some(length) = self.readable_bytes().await? {
            let mut chunk = vec![0; length];
            let length = rustix::io::read(io::stdin(), &mut chunk)?;
            self.buffer(&chunk[..length]);
            pipe.write_all(&chunk[already_written..length]).await?;
            already_written = 0;
        }
        Ok(())
    }

    /// Offers the first byte without consuming it, and waits until the command has read that byte. A command that
    /// reads nothing must leave the input alone, which may be the rest of a script or of a `while read` loop.
    /// Returns how many bytes were written.
    async fn await_first_read(&self, pipe: &mut ChildStdin) -> io::Result<usize> {
        if self.readable_bytes().await?.is_none() {
            return Ok(0);
        }
        let mut byte = [0];
        if recv(io::stdin(), &mut byte, RecvFlags::PEEK).is_ok() {
            pipe.write_all(&byte).await?;
        } else if !copy_first_byte(pipe)? {
            return Ok(0);
        }
        while ioctl_fionread(&*pipe)? > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(byte.len())
    }

    /// Waits until bytes can be read without blocking, and returns their number; `None` at the end of the input.
    /// The descriptor stays in blocking mode, because other processes share it.
    async fn readable_bytes(&self) -> io::Result<Option<usize>> {
        loop {
            let is_closed = self.source.ready(Interest::READABLE).await?.is_read_closed();
            // `WouldBlock` makes the next `ready` wait for an event.
            let result = self.source.try_io(|| match ioctl_fionread(io::stdin())? {
                0 if is_closed => Ok(None),
                0 => Err(io::ErrorKind::WouldBlock.into()),
                length => usize::try_from(length).map(Some).map_err(io::Error::other),
            });
            if !result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                return result;
            }
        }
    }

    fn buffer(&mut self, chunk: &[u8]) {
        if self.buffered.len() + chunk.len() > REPLAY_MAX_MIB << 20 {
            self.has_overflowed = true;
        }
        if !self.has_overflowed {
            self.buffered.extend_from_slice(chunk);
        }
    }
}

/// Copies the first byte of the pipe on stdin to `pipe`, without consuming it. Returns whether the system could.
#[cfg(target_os = "linux")]
fn copy_first_byte(pipe: &ChildStdin) -> io::Result<bool> {
    use nix::{
        errno::Errno,
        fcntl::{SpliceFFlags, tee},
    };
    match tee(io::stdin(), pipe, 1, SpliceFFlags::SPLICE_F_NONBLOCK) {
        // The command has ended already.
        Err(Errno::EPIPE) => Err(Errno::EPIPE.into()),
        copied => Ok(copied == Ok(1)),
    }
}

#[cfg(not(target_os = "linux"))]
fn copy_first_byte(_: &ChildStdin) -> io::Result<bool> {
    Ok(false)
}
