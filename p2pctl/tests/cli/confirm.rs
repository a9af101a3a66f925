//! Confirmation prompts on a terminal.

use crate::support::{Dev, screen::Screen, text};

#[test]
fn a_node_is_evicted_only_after_confirmation() {
    let dev = Dev::start();
    let confirm_with = |key: &str, code: i32| {
        let mut screen =
            Screen::open(&mut dev.worker_command(true, &["cluster", "evict", "worker-9", "--unknown"]));
        screen.wait_for("Evict worker-9, with all that it has signed, until it is readmitted? [y/N] ");
        screen.press(key);
        screen.ends(code)
    };
    let evicted = || text(&dev.at_worker(true, &["token", "revocations"]).stdout).contains("worker-9");
    for no in ["n\n", "\n", "yep\n"] {
        assert!(confirm_with(no, 1).contains("error: nothing was done"));
    }
    assert!(!evicted());
    assert!(confirm_with("y\n", 0).contains("evicted worker-9: enforced on 2 of 2 nodes"));
    assert!(evicted());
}
