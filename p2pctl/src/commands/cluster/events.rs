//! `p2pctl cluster events`

use super::evidence::{change, time};
use crate::{
    commands::until_interrupted,
    error::{Exit, Failure, Outcome},
    output::{Output, table::Table},
    session::{FailoverConnection, Session},
};
use clap::Args;
use p2p_client::{CallError, Connection, Events};
use p2p_proto::v1::{Evidence, MemberState, events_response::Event};
use serde::Serialize;
use std::{collections::HashMap, time::Duration};

/// The width of the STATE column: "suspect -> alive" is the longest change.
const CHANGE_WIDTH: usize = 16;
/// The width of the NODE column with --follow; longer ids shift the rest of their line.
const NODE_WIDTH: usize = 16;

/// The delay before events are requested from another node.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// Shows the membership changes that the connected node has seen, with the reason for each change
///
/// Use it to see what happened in the cluster, or to watch an upgrade. The oldest event comes first.
///
/// A node keeps the last 4096 events since it started, and at most 16 events for each member.
///
/// With --follow, p2pctl automatically switches to another node if the connected node stops. Events that were
/// already printed are not repeated.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl cluster events
  p2pctl cluster events --follow
  p2pctl cluster events -o json | jq -r \\
      '.items[] | select(.to == \"down\").node_id'

With --follow, -o json prints one object per line. If your application reads too slowly, a line reports how \
many events were skipped.")]
pub(crate) struct EventsArgs {
    /// Keep printing new events until Ctrl-C
    #[arg(short, long)]
    follow: bool,
}

/// The structured output for a gap.
#[derive(Serialize)]
struct Missed {
    missed: u64,
}

/// Runs the verb.
pub(crate) async fn run(args: &EventsArgs, session: &Session<'_>, output: &Output) -> Outcome {
    if args.follow {
        return until_interrupted(follow(session, output)).await;
    }
    let connection = session.connect().await?;
    let all = session.response(stored_events(&connection)).await?;
    output.list("EventList", &all, |_| table(&all))?;
    Ok(Exit::Success)
}

/// The events that the node has stored, oldest first.
async fn stored_events(node: &Connection) -> Result<Vec<Evidence>, CallError> {
    let follows = false;
    let mut events = node.events(follows).await?;
    let mut all = Vec::new();
    while let Some(event) = events.next().await? {
        match event.event {
            Some(Event::Evidence(evidence)) => all.push(evidence),
            // Stored events are never missed; unknown kinds of a newer release are skipped.
            Some(Event::Missed(_)) | None => {}
        }
    }
    Ok(all)
}

/// Prints stored and new events. If the node stops, continues with another node.
async fn follow(session: &Session<'_>, output: &Output) -> Result<!, Failure> {
    let mut cluster = FailoverConnection::open(session, output).await?;
    let mut printed = PrintedEvents::default();
    loop {
        let follows = true;
        let (stored, events) =
            cluster.retry(async |node| Ok((stored_events(node).await?, node.events(follows).await?))).await?;
        for event in printed.unprinted(&stored) {
            print(event, output)?;
        }
        for event in &stored {
            printed.record(event);
        }
        print_stream(events, &stored, &mut printed, output).await?;
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Prints new events until the stream ends. The stream first repeats the `stored` events, which are skipped.
async fn print_stream(
    mut events: Events,
    stored: &[Evidence],
    printed: &mut PrintedEvents,
    output: &Output,
) -> Result<(), Failure> {
    let mut stored = stored.iter();
    // The next request reports why the stream has ended.
    while let Ok(Some(event)) = events.next().await {
        match event.event {
            // `any` advances the iterator, so each stored event is skipped once. The first new event exhausts the iterator, so
            // nothing is skipped after it.
            Some(Event::Evidence(event)) if stored.any(|known| *known == event) => {}
            Some(Event::Evidence(event)) => {
                print(&event, output)?;
                printed.record(&event);
            }
            Some(Event::Missed(missed)) => {
                let text = format!("{missed} events were missed: this reader was too slow\n");
                output.next("Missed", &Missed { missed }, |_| text)?;
            }
            None => {}
        }
    }
    Ok(())
}

fn print(event: &Evidence, output: &Output) -> Result<(), Failure> {
    output.next("Event", event, |output| output.render(&line(event)))
}

/// The events that were printed so far, as far as needed to print none twice after a change of nodes.
#[derive(Debug, Default)]
struct PrintedEvents {
    last: Option<Evidence>,
    /// Each member's state after its last event, by node id.
    states: HashMap<String, MemberState>,
}

impl PrintedEvents {
    /// Records `event` as known to the user.
    fn record(&mut self, event: &Evidence) {
        self.states.insert(event.node_id.clone(), event.to());
        self.last = Some(event.clone());
    }

    /// Selects the stored events of a node that have not been printed.
    fn unprinted<'a>(&self, stored: &'a [Evidence]) -> Vec<&'a Evidence> {
        let Some(last) = &self.last else { return stored.iter().collect() };
        // The same node as before: continue after the last event.
        if let Some(end) = stored.iter().rposition(|event| event == last) {
            return stored[end + 1..].iter().collect();
        }
        // Another node has seen the same changes at other times and for other reasons: print only members whose state differs.
        let newest: HashMap<&str, &Evidence> =
            stored.iter().map(|event| (event.node_id.as_str(), event)).collect();
        let is_new = |event: &&Evidence| {
            std::ptr::eq(newest[event.node_id.as_str()], *event)
                && self.states.get(&event.node_id) != Some(&event.to())
        };
        stored.iter().filter(is_new).collect()
    }
}

fn table(events: &[Evidence]) -> Table {
    let mut table = Table::new(&["TIME", "NODE", "STATE", "WHY"]);
    for event in events {
        let cells = [time(event).into(), event.node_id.as_str().into(), change(event, 0)];
        table.row([cells.as_slice(), &[event.reason.as_str().into()]].concat());
    }
    table
}

/// One event, in columns of fixed width.
fn line(event: &Evidence) -> Table {
    let mut table = Table::lines("");
    let node = format!("{:<NODE_WIDTH$}", event.node_id);
    table.row(vec![
        time(event).into(),
        node.into(),
        change(event, CHANGE_WIDTH),
        event.reason.as_str().into(),
    ]);
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::Timestamp;

    fn event(node: &str, from: MemberState, to: MemberState) -> Evidence {
        Evidence {
            at: Some(Timestamp { seconds: 1, nanos: 5_000_000 }),
            node_id: node.into(),
            from: from.into(),
            to: to.into(),
            reason: "reported by w1".into(),
            ..Evidence::default()
        }
    }

    #[test]
    fn events_are_a_table_and_followed_ones_align_with_each_other() {
        let events = [
            event("worker-3", MemberState::Alive, MemberState::Suspect),
            event("worker-3", MemberState::Suspect, MemberState::Down),
        ];
        assert_eq!(
            table(&events).render(false),
            "\
TIME                      NODE      STATE             WHY
1970-01-01T00:00:01.005Z  worker-3  alive -> suspect  reported by w1
1970-01-01T00:00:01.005Z  worker-3  suspect -> down   reported by w1
"
        );
        let lines: Vec<String> = events.iter().map(|event| line(event).render(false)).collect();
        assert_eq!(
            lines,
            [
                "1970-01-01T00:00:01.005Z  worker-3          alive -> suspect  reported by w1\n",
                "1970-01-01T00:00:01.005Z  worker-3          suspect -> down   reported by w1\n",
            ]
        );
    }

    #[test]
    fn only_unprinted_events_of_the_next_node_are_printed() {
        use MemberState::{Alive, Down, Suspect};
        let at = |seconds, event| Evidence { at: Some(Timestamp { seconds, nanos: 0 }), ..event };
        let first = [at(1, event("w1", Alive, Suspect)), at(2, event("w1", Suspect, Down))];
        let mut printed = PrintedEvents::default();
        assert_eq!(printed.unprinted(&first).len(), 2);
        first.iter().for_each(|event| printed.record(event));

        // The same node again, with one new event.
        let again = [first.as_slice(), &[at(3, event("w2", Alive, Suspect))]].concat();
        assert_eq!(printed.unprinted(&again), [&again[2]]);
        // Another node, which saw w1 go down a little later, and the first node go down.
        let other = [
            at(2, event("w1", Alive, Suspect)),
            at(3, event("w1", Suspect, Down)),
            at(4, event("c1", Alive, Down)),
        ];
        assert_eq!(printed.unprinted(&other), [&other[2]]);
    }
}
