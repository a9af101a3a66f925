//! The live screen: takes updates, keys and signals, and draws frames.

use super::{
    draw::{self, FrameContext},
    model::{Model, Update},
    poller::Poller,
    terminal::Terminal,
    view::{Flow, View},
};
use crate::error::{Exit, Failure, Outcome};
use crossterm::event::{Event, EventStream, KeyEventKind};
use futures_util::StreamExt as _;
use p2p_types::unix::unix_now;
use std::time::Duration;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

/// The capacity of the queue of updates.
const UPDATE_QUEUE_CAPACITY: usize = 256;
/// The shortest time between redraws for updates. A key causes a redraw at once.
const FRAME_INTERVAL: Duration = Duration::from_millis(250);

/// Shows the cluster until the user quits.
pub(super) async fn run(
    poller: &Poller,
    initial_updates: Vec<Update>,
    poll_interval: Duration,
    mut view: View,
    mut context: FrameContext,
) -> Outcome {
    let (sender, mut updates) = mpsc::channel(UPDATE_QUEUE_CAPACITY);
    let mut terminated = listen_for(SignalKind::terminate())?;
    let mut hung_up = listen_for(SignalKind::hangup())?;
    let mut interrupted = listen_for(SignalKind::interrupt())?;
    let mut model = Model::default();
    for update in initial_updates {
        model.update(update);
    }
    let mut terminal = Terminal::enter()?;
    let mut keys = EventStream::new();
    let mut frames = tokio::time::interval(FRAME_INTERVAL);
    let mut polling = std::pin::pin!(poller.follow(poll_interval, &sender));
    let mut is_outdated = true;
    loop {
        // An arm that does not `continue` or return leads to a redraw.
        tokio::select! {
            () = &mut polling => return Ok(Exit::Success),
            Some(update) = updates.recv() => {
                model.update(update);
                is_outdated = true;
                continue;
            }
            event = keys.next() => match event {
                Some(Ok(Event::Key(key))) if key.kind != KeyEventKind::Release => {
                    if view.press(key, &model) == Flow::Quit {
                        return Ok(Exit::Success);
                    }
                }
                Some(Ok(Event::Resize(..))) => {}
                Some(Ok(_)) => continue,
                Some(Err(error)) => return Err(Failure::other(format!("cannot read keys: {error}"))),
                None => return Ok(Exit::Success),
            },
            _ = frames.tick() => {
                let now = unix_now();
                let was_outdated = std::mem::take(&mut is_outdated);
                // Even without an update, the ages on the screen change every second.
                if !was_outdated && now == context.now {
                    continue;
                }
                context.now = now;
            }
            _ = terminated.recv() => return Ok(Exit::Success),
            _ = hung_up.recv() => return Ok(Exit::Success),
            _ = interrupted.recv() => return Ok(Exit::Success),
        }
        terminal.draw(|buffer, area| draw::draw(buffer, area, &model, &mut view, &context))?;
    }
}

fn listen_for(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::other(format!("cannot listen for signals: {error}")))
}
