//! Progress of slow operations, shown on a terminal.

use std::{
    io::{IsTerminal as _, Write as _, stderr},
    pin::pin,
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

/// Operations that finish within this time show no progress.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
/// The time between two frames.
const FRAME_INTERVAL: Duration = Duration::from_millis(125);
/// The frames of the spinner.
const FRAMES: [char; 4] = ['|', '/', '-', '\\'];

/// Awaits `work`. If it is slow and stderr is a terminal that can erase a line, displays the `description` and the elapsed time
/// there. `work` must not print anything meanwhile.
pub(crate) async fn with_progress<T>(description: &str, work: impl Future<Output = T>) -> T {
    with_progress_since(Instant::now(), description, work).await
}

/// Like [`with_progress`], for a part of an operation that began at `started`.
pub(crate) async fn with_progress_since<T>(
    started: Instant,
    description: &str,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    let is_dumb_terminal = std::env::var_os("TERM").is_none_or(|term| term == "dumb");
    if is_dumb_terminal || !stderr().is_terminal() {
        return work.await;
    }
    if let Ok(result) = timeout_at(started + QUIET_PERIOD, &mut work).await {
        return result;
    }
    // Erases the line also if this future is dropped.
    let _line = ProgressLine;
    let mut ticks = interval(FRAME_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut spinner = FRAMES.iter().cycle();
    loop {
        tokio::select! {
            result = &mut work => return result,
            _ = ticks.tick() => {
                draw(&progress_text(*spinner.next().expect("a cycle"), description, started.elapsed()));
            }
        }
    }
}

/// Erases the progress line when dropped.
struct ProgressLine;

impl Drop for ProgressLine {
    fn drop(&mut self) {
        draw("");
    }
}

fn progress_text(frame: char, description: &str, elapsed: Duration) -> String {
    format!("{frame} {} ({} s)", super::printable(description), elapsed.as_secs())
}

/// Replaces the progress line with `text`.
fn draw(text: &str) {
    let mut terminal = stderr().lock();
    // Nothing to do if the terminal is gone.
    write!(terminal, "\r\u{1b}[2K{text}").and_then(|()| terminal.flush()).ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_waited_for_cannot_drive_the_terminal() {
        assert_eq!(progress_text('|', "a\u{1b}[2J", Duration::from_millis(2900)), "| a?[2J (2 s)");
    }
}
