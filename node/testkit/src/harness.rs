//! What libtest lacks: skipping at run time, and a process for a single test.

use std::{
    env,
    io::{self, Write as _},
    process::{Command, Output},
    thread,
};

/// Set in the process that [`rerun`] starts.
const RERUN: &str = "P2P_TEST_RERUN";

/// Reports that this machine lacks something that the current test needs.
///
/// # Panics
///
/// If the variable `CI` is set and not empty: there, every check must run.
#[track_caller]
pub fn skip(reason: &str) {
    let in_ci = env::var_os("CI").is_some_and(|value| !value.is_empty());
    assert!(!in_ci, "CI is set, so this test may not be skipped: {reason}");
    // libtest would hide `eprintln!` in a test that passes.
    writeln!(io::stderr(), "SKIP {}: {reason}", test_name()).expect("stderr is open");
}

/// Whether [`rerun`] started this process.
pub fn is_rerun() -> bool {
    env::var_os(RERUN).is_some()
}

/// Runs only the current test again, through `wrapper`, a command that executes its last arguments as `env` does. Check the
/// result with [`assert_passed`].
pub fn rerun(wrapper: &mut Command) -> Output {
    wrapper.arg(env::current_exe().expect("the path of this test"));
    wrapper.args([&test_name(), "--exact", "--nocapture", "--color=never"]).env(RERUN, "1");
    // The wrapper's environment may have been cleared.
    wrapper.envs(env::var_os("CI").map(|value| ("CI", value)));
    wrapper.output().expect("the wrapper starts")
}

/// Prints the output of [`rerun`], and asserts that the test ran and passed.
#[track_caller]
#[expect(clippy::print_stdout, reason = "libtest shows it if the test fails")]
pub fn assert_passed(output: &Output) {
    let stdout = String::from_utf8_lossy(&output.stdout);
    println!("{stdout}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "the child process failed ({}); see its output above", output.status);
    // libtest also succeeds if its filter matches nothing.
    assert!(stdout.contains("test result: ok. 1 passed;"), "the child process did not run the test");
}

/// The test's full path, after which libtest names its thread.
fn test_name() -> String {
    thread::current().name().expect("called on the test's thread").to_owned()
}
