//! Takes over the terminal while `top` runs, and restores it however that ends.

use crate::error::Failure;
use ratatui::{DefaultTerminal, buffer::Buffer, layout::Rect};

pub(super) struct Terminal(DefaultTerminal);

impl Terminal {
    /// Enters raw mode and the alternate screen, and installs a hook that restores the terminal before a panic is printed.
    pub(super) fn enter() -> Result<Self, Failure> {
        ratatui::try_init().map(Self).map_err(|error| {
            restore();
            Failure::other(format!("cannot draw on this terminal: {error}"))
        })
    }

    pub(super) fn draw(&mut self, render: impl FnOnce(&mut Buffer, Rect)) -> Result<(), Failure> {
        let drawn = self.0.draw(|frame| {
            let area = frame.area();
            render(frame.buffer_mut(), area);
        });
        drawn.map(|_| ()).map_err(|error| Failure::other(format!("cannot draw on this terminal: {error}")))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // During a panic, the hook has already restored the terminal. A second restore would move the cursor back above the panic
        // message.
        if !std::thread::panicking() {
            restore();
        }
    }
}

fn restore() {
    // A terminal that is gone needs no restoring.
    ratatui::try_restore().ok();
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    /// Set in the child process, which runs on a terminal and panics.
    const ON_A_TERMINAL: &str = "P2PCTL_TEST_ON_A_TERMINAL";
    /// The escape sequence that leaves the alternate screen.
    const LEAVE: &str = "\u{1b}[?1049l";

    /// `script` of util-linux provides the terminal.
    #[test]
    fn a_panic_restores_the_terminal_before_its_message() {
        if std::env::var_os(ON_A_TERMINAL).is_some() {
            let _terminal = Terminal::enter().expect("a terminal");
            panic!("a defect");
        }
        let program = std::env::current_exe().expect("this one");
        let (_, module) = module_path!().split_once("::").expect("a module of p2pctl");
        let line = format!(
            "stty -g; '{}' --exact {module}::a_panic_restores_the_terminal_before_its_message --nocapture; stty -g",
            program.display()
        );
        let mut command = Command::new("script");
        command.args(["-qec", &line, "/dev/null"]).env(ON_A_TERMINAL, "1").env("TERM", "xterm");
        let output = match command.stdin(Stdio::null()).output() {
            Ok(output) => output,
            Err(error) => return p2p_testkit::skip(&format!("cannot run `script` for a terminal ({error})")),
        };
        let printed = String::from_utf8_lossy(&output.stdout);
        let (before, after) = printed.split_once(LEAVE).expect(&printed);
        assert!(!before.contains("a defect") && after.contains("a defect"), "{printed:?}");
        assert_eq!(printed.lines().next(), printed.lines().last(), "the modes of the terminal: {printed:?}");
    }
}
