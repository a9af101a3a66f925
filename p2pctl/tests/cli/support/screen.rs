//! `p2pctl` on a pseudo-terminal.

use super::text;
use rustix::{
    process::{Pid, Signal, kill_process},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{Termios, Winsize, tcgetattr, tcsetwinsize},
};
use std::{
    ffi::OsStr,
    fs::{File, OpenOptions},
    io::{Read as _, Write as _},
    os::unix::ffi::OsStrExt as _,
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, channel},
    time::{Duration, Instant},
};

/// A time that only a defect exceeds.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The marker that the test writes after the last output of the command.
const END: &str = "(the command has ended)";

/// A terminal, initially of 80 by 24 characters, and a command on it.
pub struct Screen {
    keyboard: File,
    line: File,
    before: Termios,
    child: Child,
    chunks: Receiver<Vec<u8>>,
    /// The output since this was last cleared.
    pub output: String,
}

fn size(columns: u16, rows: u16) -> Winsize {
    Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }
}

impl Screen {
    /// Runs the command on a new terminal, of a common type unless it sets TERM itself.
    pub fn open(command: &mut Command) -> Self {
        let keyboard =
            openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).expect("a terminal");
        grantpt(&keyboard).expect("granted");
        unlockpt(&keyboard).expect("unlocked");
        let path = ptsname(&keyboard, Vec::new()).expect("a name");
        let line = OpenOptions::new().read(true).write(true).open(OsStr::from_bytes(path.as_bytes()));
        let line = line.expect("opened");
        tcsetwinsize(&line, size(80, 24)).expect("sized");
        let before = tcgetattr(&line).expect("a terminal");
        let end = || Stdio::from(line.try_clone().expect("a file"));
        if !command.get_envs().any(|(name, _)| name == "TERM") {
            command.env("TERM", "xterm-256color");
        }
        let child = command.stdin(end()).stdout(end()).stderr(end()).spawn().expect("started");
        let keyboard = File::from(keyboard);
        let (mut screen, (sender, chunks)) = (keyboard.try_clone().expect("a file"), channel());
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(length) = screen.read(&mut bytes)
                && sender.send(bytes[..length].to_vec()).is_ok()
            {}
        });
        Self { keyboard, line, before, child, chunks, output: String::new() }
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Reads until `expected` appears in the output.
    pub fn wait_for(&mut self, expected: &str) {
        while !self.output.contains(expected) {
            let more = self.chunks.recv_timeout(TIMEOUT);
            self.output
                .push_str(&text(&more.unwrap_or_else(|_| panic!("{expected:?} in {:?}", self.output))));
        }
    }

    pub fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).expect("a terminal");
    }

    /// Resizes the terminal and notifies the command.
    pub fn resize(&self, columns: u16, rows: u16) {
        tcsetwinsize(&self.line, size(columns, rows)).expect("sized");
        kill_process(self.pid(), Signal::WINCH).expect("a process of ours");
    }

    /// Asserts that the command exits with `code` and restores the terminal's modes. Returns `self.output` with the rest of the
    /// output.
    pub fn ends(mut self, code: i32) -> String {
        let deadline = Instant::now() + TIMEOUT;
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("a process of ours") {
                break status;
            }
            if Instant::now() > deadline {
                self.child.kill().expect("a process of ours");
                panic!("it does not end: {:?}", self.output);
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        let after = tcgetattr(&self.line).expect("a terminal");
        self.line.write_all(END.as_bytes()).expect("a terminal");
        self.wait_for(END);
        assert_eq!(status.code(), Some(code), "{:?}", self.output);
        assert_eq!(
            (after.local_modes, after.input_modes, after.output_modes),
            (self.before.local_modes, self.before.input_modes, self.before.output_modes)
        );
        self.output
    }
}
