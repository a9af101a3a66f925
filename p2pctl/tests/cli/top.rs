//! `p2pctl top` against a local cluster: the output of --once as a golden file, and the live screen on a pseudo-terminal.

use crate::support::{Dev, golden::assert_golden, screen::Screen, text};
use rustix::process::{Signal, kill_process};
use std::process::Output;

/// The sequence that leaves the alternate screen.
const LEAVE: &str = "\u{1b}[?1049l";

fn succeeds(output: &Output) -> String {
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// The output with each figure replaced by `#` at the right end of its column, and without the parts that differ between
/// runs: the time, the totals, and how long ago events happened.
fn stable(picture: &str) -> String {
    let mut lines = picture.lines();
    let members = lines.next().expect("a line of members");
    let (members, clock) = members.rsplit_once("  ").expect("the time stands to the right");
    assert!(clock.len() == 9 && clock.ends_with('Z'), "{clock}");
    let sums = lines.next().expect("a line of sums");
    assert!(sums.contains(" calls/s  ") && sums.ends_with("seen by worker-1"), "{sums}");
    let mut output = format!("{}\n", members.trim_end());
    let mut figures_from = None;
    for line in lines {
        match (line.split_whitespace().next().unwrap_or_default(), figures_from) {
            ("NODES", _) => figures_from = line.find("CALLS/S"),
            ("EVENTS", _) => figures_from = None,
            (_, Some(from)) if line.len() > from => {
                let (facts, figures) = line.split_at(from);
                let ends = |(at, c): (usize, char)| c != ' ' && figures[at + 1..].starts_with([' ', '\n']);
                let last = figures.len() - 1;
                let figure = |(at, c)| if at == last || ends((at, c)) { '#' } else { ' ' };
                output.push_str(&format!(
                    "{facts}{}\n",
                    figures.char_indices().map(figure).collect::<String>()
                ));
                continue;
            }
            _ => {}
        }
        // The age may have one digit or two.
        let line = line
            .split_once(" ago")
            .map_or(line.to_owned(), |(_, event)| format!("AGO {}", event.trim_start()));
        output.push_str(&line);
        output.push('\n');
    }
    output
}

#[test]
fn top_displays_the_cluster_once_and_live() {
    let dev = Dev::start();
    one_snapshot_has_nodes_services_and_events_and_is_machine_readable(&dev);
    let once = Screen::open(&mut dev.worker_command(true, &["top", "--once"])).ends(0);
    assert!(once.contains("| asking every node twice"), "it says why that takes a second: {once:?}");
    the_screen_follows_keys_sizes_and_signals_and_gives_the_terminal_back(&dev);
}

fn one_snapshot_has_nodes_services_and_events_and_is_machine_readable(dev: &Dev) {
    let once = |more: &[&str]| {
        let mut command = dev.worker_command(true, &[&["top", "--once"], more].concat());
        command.env("COLUMNS", "100").output().expect("ran")
    };
    assert_golden("top_once", &stable(&succeeds(&once(&["--sort", "node"]))));

    let json = succeeds(&once(&["-o", "json", "--filter", "worker-1"]));
    let picture: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!((&picture["schema"], &picture["kind"]), (&"p2pctl/v1".into(), &"Top".into()));
    let nodes = picture["nodes"].as_array().expect("a list");
    assert_eq!((nodes.len(), &nodes[0]["node_id"]), (1, &"worker-1".into()));
    for figure in ["calls_per_second", "errors_per_second", "gossip_interval_seconds", "process_cpu_ratio"] {
        assert!(nodes[0][figure].is_f64(), "{figure} of {}", nodes[0]);
    }
    assert_eq!(nodes[0]["p99_seconds"], serde_json::Value::Null);
    assert!(picture["events"].is_array() && picture["services"].is_array(), "{picture}");

    for (arguments, exit, reason) in [
        (["top"].as_slice(), 2, "--once prints a snapshot"),
        (&["top", "-o", "json"], 2, "require --once"),
        (&["top", "--interval", "10ms"], 2, "from 1s to 1m"),
        (&["top", "--once", "--interval", "5s"], 2, "cannot be used with"),
        (&["top", "--once", "--endpoint", "127.0.0.1:1"], 5, "127.0.0.1:1"),
    ] {
        let output = dev.worker_command(true, &[]).args(arguments).output().expect("ran");
        let errors = text(&output.stderr);
        assert!(
            output.status.code() == Some(exit) && errors.contains(reason),
            "{:?}: {errors}",
            output.status
        );
        assert_eq!(text(&output.stdout), "");
    }
    let anonymous = dev.at_worker(false, &["top", "--once"]);
    assert_eq!(anonymous.status.code(), Some(4), "{}", text(&anonymous.stderr));
}

/// `p2pctl top` on a pseudo-terminal.
fn live(dev: &Dev, environment: &[(&str, &str)]) -> Screen {
    let mut top = dev.worker_command(true, &["top", "--interval", "1s"]);
    Screen::open(top.envs(environment.iter().copied()))
}

fn the_screen_follows_keys_sizes_and_signals_and_gives_the_terminal_back(dev: &Dev) {
    let mut screen = live(dev, &[]);
    screen.wait_for("coordinator-1");
    assert!(screen.output.contains("\u{1b}[38;5;2"), "healthy is green: {:?}", screen.output);
    screen.output.clear();
    screen.resize(120, 40);
    screen.wait_for("ROLE");
    screen.press("\t\r");
    screen.wait_for("certificate");
    screen.press("q");
    assert!(screen.ends(0).contains(LEAVE));

    let mut screen = live(dev, &[("NO_COLOR", "1")]);
    screen.wait_for("coordinator-1");
    screen.press("\u{3}");
    let output = screen.ends(0);
    assert!(output.contains(LEAVE) && !output.contains("\u{1b}[38;5;"), "{output:?}");

    let mut screen = live(dev, &[]);
    screen.wait_for("coordinator-1");
    kill_process(screen.pid(), Signal::TERM).expect("a process of ours");
    assert!(screen.ends(0).contains(LEAVE));
}
