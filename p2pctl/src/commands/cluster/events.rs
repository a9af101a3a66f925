//! `p2pctl cluster events`

use super::event::{ClusterEvent, active_name};
use crate::{
    commands::until_interrupted,
    error::{Exit, Failure, Outcome},
    output::{
        Output,
        table::{Cell, Table},
    },
    session::{FailoverConnection, Session},
};
use clap::Args;
use p2p_client::{CallError, Connection, Events};
use p2p_proto::v1::events_response::Event;
use serde::Serialize;
use std::{collections::HashMap, time::Duration};

/// The width of the STATE column: "suspect -> alive" is the longest change.
const CHANGE_WIDTH: usize = 16;
/// The width of the NODE column with --follow; longer ids shift the rest of their line.
const NODE_WIDTH: usize = 16;

/// The delay before events are requested from another node.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// Shows the changes of members and of active instances that the connected node has seen, with the reasons
///
/// Use it to see what happened in the cluster, or to watch an upgrade. The oldest event comes first.
///
/// A node keeps the last 4096 events since it started, and at most 16 events for each member.
///
/// The state "active" means that the node has chosen the active instance of a service with `one_active`. The
/// node keeps the last 256 of those events.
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
async fn stored_events(node: &Connection) -> Result<Vec<ClusterEvent>, CallError> {
    let follows = false;
    let mut events = node.events(follows).await?;
    let mut all = Vec::new();
    while let Some(event) = events.next().await? {
        match event.event {
            Some(Event::Evidence(evidence)) => all.push(ClusterEvent::Member(evidence)),
            Some(Event::ActiveInstance(change)) => all.push(ClusterEvent::Active(change)),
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
    stored: &[ClusterEvent],
    printed: &mut PrintedEvents,
    output: &Output,
) -> Result<(), Failure> {
    let mut stored = stored.iter();
    // The next request reports why the stream has ended.
    while let Ok(Some(event)) = events.next().await {
        let event = match event.event {
            Some(Event::Evidence(evidence)) => ClusterEvent::Member(evidence),
            Some(Event::ActiveInstance(change)) => ClusterEvent::Active(change),
            Some(Event::Missed(missed)) => {
                let text = format!("{missed} events were missed: this reader was too slow\n");
                output.next("Missed", &Missed { missed }, |_| text)?;
                continue;
            }
            None => continue,
        };
        // `any` advances the iterator, so each stored event is skipped once. The first new event exhausts the iterator, so
        // nothing is skipped after it.
        if !stored.any(|known| *known == event) {
            print(&event, output)?;
            printed.record(&event);
        }
    }
    Ok(())
}

fn print(event: &ClusterEvent, output: &Output) -> Result<(), Failure> {
    output.next("Event", event, |output| output.render(&line(event)))
}

/// What an event is about.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Subject {
    Member(String),
    Service(String),
}

fn subject(event: &ClusterEvent) -> Subject {
    match event {
        ClusterEvent::Member(evidence) => Subject::Member(evidence.node_id.clone()),
        ClusterEvent::Active(change) => Subject::Service(change.service.clone()),
    }
}

/// The member's state after `event`, or the service's active instance.
fn state_after(event: &ClusterEvent) -> String {
    match event {
        ClusterEvent::Member(_) => event.state().to_owned(),
        ClusterEvent::Active(change) => active_name(change),
    }
}

/// The events that were printed so far, as far as needed to print none twice after a change of nodes.
#[derive(Debug, Default)]
struct PrintedEvents {
    last: Option<ClusterEvent>,
    /// Each subject's state after its last event.
    states: HashMap<Subject, String>,
}

impl PrintedEvents {
    /// Records `event` as known to the user.
    fn record(&mut self, event: &ClusterEvent) {
        self.states.insert(subject(event), state_after(event));
        self.last = Some(event.clone());
    }

    /// Selects the stored events of a node that have not been printed.
    fn unprinted<'a>(&self, stored: &'a [ClusterEvent]) -> Vec<&'a ClusterEvent> {
        let Some(last) = &self.last else { return stored.iter().collect() };
        // The same node as before: continue after the last event.
        if let Some(end) = stored.iter().rposition(|event| event == last) {
            return stored[end + 1..].iter().collect();
        }
        // Another node has seen the same changes at other times and for other reasons: print only subjects whose state differs.
        let newest: HashMap<Subject, &ClusterEvent> =
            stored.iter().map(|event| (subject(event), event)).collect();
        let is_new = |event: &&ClusterEvent| {
            let subject = subject(event);
            std::ptr::eq(newest[&subject], *event) && self.states.get(&subject) != Some(&state_after(event))
        };
        stored.iter().filter(is_new).collect()
    }
}

fn table(events: &[ClusterEvent]) -> Table {
    let mut table = Table::new(&["TIME", "NODE", "STATE", "WHY"]);
    for event in events {
        table.row(cells(event, 0, 0));
    }
    table
}

/// One event, in columns of fixed width.
fn line(event: &ClusterEvent) -> Table {
    let mut table = Table::lines("");
    table.row(cells(event, NODE_WIDTH, CHANGE_WIDTH));
    table
}

fn cells(event: &ClusterEvent, node_width: usize, change_width: usize) -> Vec<Cell> {
    vec![
        event.at().map(ToString::to_string).unwrap_or_default().into(),
        format!("{:<node_width$}", event.node_id()).into(),
        Cell::new(format!("{:<change_width$}", event.label()), event.tone()),
        event.reason().into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::{
        Timestamp,
        v1::{ActiveInstanceChange, Evidence, MemberState},
    };

    fn event(seconds: i64, node: &str, from: MemberState, to: MemberState) -> ClusterEvent {
        ClusterEvent::Member(Evidence {
            at: Some(Timestamp { seconds, nanos: 5_000_000 }),
            node_id: node.into(),
            from: from.into(),
            to: to.into(),
            reason: "reported by w1".into(),
            ..Evidence::default()
        })
    }

    fn active(seconds: i64, service: &str, node: &str) -> ClusterEvent {
        ClusterEvent::Active(ActiveInstanceChange {
            at: Some(Timestamp { seconds, nanos: 5_000_000 }),
            service: service.into(),
            node_id: node.into(),
            previous: "w9".into(),
            reason: "it is down".into(),
            ..ActiveInstanceChange::default()
        })
    }

    #[test]
    fn a_change_of_the_active_instance_names_both_instances() {
        assert_eq!(
            line(&active(1, "db", "w2")).render(false),
            "1970-01-01T00:00:01.005Z  w2                active            db moved from w9 to w2: it is down\n"
        );
    }

    #[test]
    fn the_choice_of_the_next_node_is_printed_only_if_it_differs() {
        let mut printed = PrintedEvents::default();
        let alive = |seconds| event(seconds, "w2", MemberState::Suspect, MemberState::Alive);
        for event in [alive(1), active(2, "db", "w2"), active(3, "cache", "w2")] {
            printed.record(&event);
        }
        let other = [alive(4), active(5, "db", "w2"), active(6, "cache", "w3")];
        assert_eq!(printed.unprinted(&other), [&other[2]]);
    }

    #[test]
    fn events_are_a_table_and_followed_ones_align_with_each_other() {
        let events = [
            event(1, "worker-3", MemberState::Alive, MemberState::Suspect),
            event(1, "worker-3", MemberState::Suspect, MemberState::Down),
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
        let first = [event(1, "w1", Alive, Suspect), event(2, "w1", Suspect, Down)];
        let mut printed = PrintedEvents::default();
        assert_eq!(printed.unprinted(&first).len(), 2);
        first.iter().for_each(|event| printed.record(event));

        // The same node again, with one new event.
        let again = [first.as_slice(), &[event(3, "w2", Alive, Suspect)]].concat();
        assert_eq!(printed.unprinted(&again), [&again[2]]);
        // Another node, which saw w1 go down a little later, and the first node go down.
        let other =
            [event(2, "w1", Alive, Suspect), event(3, "w1", Suspect, Down), event(4, "c1", Alive, Down)];
        assert_eq!(printed.unprinted(&other), [&other[2]]);
    }
}
