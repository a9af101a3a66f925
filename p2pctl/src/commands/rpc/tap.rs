//! `p2pctl rpc tap`

use crate::{
    commands::until_interrupted,
    error::{Failure, Outcome},
    output::{
        NOTHING, Output, printable,
        table::{Cell, Table, Tone},
        units,
    },
    session::{Session, refuses_credentials},
};
use clap::Args;
use p2p_client::Tap;
use p2p_proto::v1::{CallRecord, TapRequest, tap_response::Event};
use p2p_types::scope::MethodGlob;
use std::time::Duration;

/// The delay before a stream that has ended is opened again.
const REOPEN_DELAY: Duration = Duration::from_millis(250);

/// Shows the calls of the whole cluster as they finish, one line for each call
///
/// Use it to see the individual calls behind the figures of `services stats`. You must be an admin, and a
/// coordinator must be running.
///
/// Each line shows the time, the status and who set it, the duration, the method and the caller. The line
/// also shows the entry node, the instance, the number of attempts and the call's id. Messages, metadata and
/// tokens are never shown.
///
/// If you read the output too slowly, lines are dropped and counted. A slow reader never delays a call.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl rpc tap
  p2pctl rpc tap 'shop.Orders/*' --errors
  p2pctl rpc tap --slower-than 1s --caller workload:web -o json")]
pub(crate) struct TapArgs {
    /// Show only these methods, such as shop.Orders/Get, 'shop.Orders/*' or 'shop.*'
    #[arg(value_name = "GLOB", value_parser = glob)]
    methods: Option<MethodGlob>,
    /// Show only calls with a status other than OK
    #[arg(long)]
    errors: bool,
    /// Show only calls that took at least this long
    #[arg(long, value_name = "TIME", value_parser = p2p_config::parse_duration)]
    slower_than: Option<Duration>,
    /// Show only calls from this caller, as shown by `services stats --by caller`
    #[arg(long, value_name = "NAME")]
    caller: Option<String>,
}

/// The name of a service stands for its methods.
fn glob(text: &str) -> Result<MethodGlob, String> {
    text.parse().or_else(|error| format!("{text}/*").parse().map_err(|_| format!("{error}")))
}

/// Runs the verb.
pub(crate) async fn run(args: &TapArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let request = TapRequest {
        methods: args.methods.as_ref().map(ToString::to_string).unwrap_or_default(),
        errors: args.errors,
        slower_than_seconds: args.slower_than.unwrap_or_default().as_secs_f64(),
        caller: args.caller.clone().unwrap_or_default(),
    };
    let (mut tap, coordinator) = session
        .at_any_coordinator(output, async |node| Ok((node.tap(request.clone()).await?, node.clone())))
        .await?;
    until_interrupted(async {
        output.note("Waiting for calls. Ctrl-C stops.");
        loop {
            let end_reason = print(&mut tap, session, output).await?;
            // A stream ends with the credentials that opened it, and their files may have been renewed by now.
            tokio::time::sleep(REOPEN_DELAY).await;
            tap = match coordinator.tap(request.clone()).await {
                Ok(tap) => tap,
                Err(error) if refuses_credentials(&error) => return Err(session.call_failure(&error)),
                Err(_) => return Err(end_reason),
            };
            output.note("The stream was opened again; calls in between are missing.");
        }
    })
    .await
}

/// Prints calls until the stream ends, and returns the reason as `Ok`. `Err` means that printing has failed.
async fn print(tap: &mut Tap, session: &Session<'_>, output: &Output) -> Result<Failure, Failure> {
    loop {
        let response = match tap.next().await {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(Failure::other("the node has ended the stream")),
            Err(error) => return Ok(session.call_failure(&error)),
        };
        match response.event {
            Some(Event::Call(call)) => output.next("Call", &call, |output| output.render(&line(&call)))?,
            Some(Event::Missed(missed)) => {
                let text = format!("{missed} calls were missed: this reader was too slow\n");
                output.next("Missed", &serde_json::json!({"missed": missed}), |_| text)?;
            }
            Some(Event::Notice(notice)) => output.note(&printable(&notice)),
            None => {}
        }
    }
}

/// The line of one call, which begins with its time of day in UTC.
fn line(call: &CallRecord) -> Table {
    let (seconds, nanos) = call.time.map_or((0, 0), |time| (time.seconds.rem_euclid(86_400), time.nanos));
    let instance = match (call.node.as_str(), call.instance.as_str()) {
        ("", _) => NOTHING.to_owned(),
        (node, "") => node.to_owned(),
        (node, instance) => format!("{node}/{instance}"),
    };
    let reason = if call.reason.is_empty() { String::new() } else { format!(" ({})", call.reason) };
    let status = format!("{} by {}{reason}", call.status, call.source);
    let is_ok = call.status == "OK" || (call.status.starts_with("HTTP") && call.http_status < 400);
    let mut table = Table::lines("");
    table.row(vec![
        format!(
            "{:02}:{:02}:{:02}.{:03}Z",
            seconds / 3600,
            seconds / 60 % 60,
            seconds % 60,
            nanos / 1_000_000
        )
        .into(),
        Cell::new(format!("{status:<19}"), if is_ok { Tone::Good } else { Tone::Bad }),
        format!("{:>6}", units::seconds(Some(call.duration_seconds))).into(),
        format!("{} {}", call.method, call.http_path).trim_end().into(),
        format!("{} > {} > {instance}", call.caller, call.entry_node).into(),
        format!("attempts={} id={}", call.attempts, call.call_id).into(),
    ]);
    table
}
