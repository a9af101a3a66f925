//! Reports checks and changes: a line for each step as it completes, or a single JSON object at the end.

use crate::{
    error::{Exit, Failure, Outcome},
    output::{
        Output,
        table::{Cell, Table, Tone},
    },
};
use serde::Serialize;
use std::{fmt, net::SocketAddr};

/// The fixed widths of the first two columns, because rows are printed one by one.
const STEP_WIDTH: usize = 13;
const RESULT_WIDTH: usize = 12;

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum StepResult {
    /// A check that passed.
    Checked,
    /// Nothing had to be changed.
    Unchanged,
    /// The step has changed something, or with `--dry-run` would have.
    Changed,
}

#[derive(Debug, Serialize)]
struct StepRecord {
    step: &'static str,
    result: StepResult,
    detail: String,
}

/// The host's node, for the structured output.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct NodeSummary {
    pub(super) node_id: String,
    pub(super) cluster_id: String,
    pub(super) role: String,
    /// The address at which other nodes connect to it, as far as this host knows.
    pub(super) address: Option<SocketAddr>,
}

/// The structured output.
#[derive(Serialize)]
struct HostReport<'a> {
    #[serde(flatten)]
    summary: &'a NodeSummary,
    changed: bool,
    dry_run: bool,
    steps: &'a [StepRecord],
}

/// The steps of one run, in order.
pub(super) struct Steps<'a> {
    output: &'a Output,
    dry_run: bool,
    records: Vec<StepRecord>,
}

impl fmt::Display for NodeSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is a {} of cluster {}", self.node_id, self.role, self.cluster_id)?;
        match self.address {
            Some(address) => write!(f, " at {address}"),
            None => Ok(()),
        }
    }
}

impl<'a> Steps<'a> {
    pub(super) fn new(output: &'a Output, dry_run: bool) -> Self {
        Self { output, dry_run, records: Vec::new() }
    }

    /// Whether changes are only reported.
    pub(super) fn dry_run(&self) -> bool {
        self.dry_run
    }

    /// The output for notes.
    pub(super) fn output(&self) -> &'a Output {
        self.output
    }

    /// Records a check that passed.
    pub(super) fn checked(&mut self, step: &'static str, detail: impl Into<String>) -> Result<(), Failure> {
        self.record(step, StepResult::Checked, detail.into())
    }

    /// Records a step that had nothing to do.
    pub(super) fn unchanged(&mut self, step: &'static str, detail: impl Into<String>) -> Result<(), Failure> {
        self.record(step, StepResult::Unchanged, detail.into())
    }

    /// Records a step that changed something, or would have.
    pub(super) fn changed(&mut self, step: &'static str, detail: impl Into<String>) -> Result<(), Failure> {
        self.record(step, StepResult::Changed, detail.into())
    }

    /// Records a step as changed if `changed`, and otherwise as unchanged.
    pub(super) fn record_change_if(
        &mut self,
        step: &'static str,
        changed: bool,
        detail: impl Into<String>,
    ) -> Result<(), Failure> {
        let result = if changed { StepResult::Changed } else { StepResult::Unchanged };
        self.record(step, result, detail.into())
    }

    /// Records a step, and prints its line unless the output is structured.
    fn record(&mut self, step: &'static str, result: StepResult, detail: String) -> Result<(), Failure> {
        if !self.output.format().is_structured() {
            let (label, tone) = match result {
                StepResult::Checked => ("checked", Tone::Good),
                StepResult::Unchanged => ("unchanged", Tone::Dim),
                StepResult::Changed if self.dry_run => ("would change", Tone::Warn),
                StepResult::Changed => ("changed", Tone::Good),
            };
            let mut line = Table::lines("");
            let padded = |text: &str, tone, width| Cell::new(text, tone).padded(width);
            line.row(vec![
                padded(step, Tone::Plain, STEP_WIDTH),
                padded(label, tone, RESULT_WIDTH),
                detail.as_str().into(),
            ]);
            self.output.data(&self.output.render(&line))?;
        }
        self.records.push(StepRecord { step, result, detail });
        Ok(())
    }

    /// Whether any step changed something, or would have.
    pub(super) fn any_changed(&self) -> bool {
        self.records.iter().any(|step| step.result == StepResult::Changed)
    }

    /// Ends a successful run. `state` describes the result for people.
    pub(super) fn finish(&self, summary: &NodeSummary, state: &str) -> Outcome {
        let changed = self.any_changed();
        let report = HostReport { summary, changed, dry_run: self.dry_run, steps: &self.records };
        self.output.object("Host", &report, |_| {
            if !changed {
                format!("unchanged: {state}\n")
            } else if self.dry_run {
                "Nothing was changed: this was a dry run.\n".to_owned()
            } else {
                format!("{state}\n")
            }
        })?;
        Ok(Exit::Success)
    }

    /// Adds to a failure what has been changed so far, and how to continue.
    pub(super) fn with_progress(&self, mut failure: Failure) -> Failure {
        let done: Vec<&str> = self
            .records
            .iter()
            .filter(|step| step.result == StepResult::Changed)
            .map(|step| step.step)
            .collect();
        let state = match done.as_slice() {
            _ if self.dry_run => return failure,
            [] if failure.says_unchanged => return failure,
            [] => "Nothing was changed".to_owned(),
            done => format!("Done so far: {}. Fix the cause, then run it again", done.join(", ")),
        };
        // The message may end with lines of the journal. The hint belongs before them.
        let (sentences, log) = match failure.message.split_once('\n') {
            Some((sentences, log)) => (sentences.to_owned(), format!("\n{log}")),
            None => (std::mem::take(&mut failure.message), String::new()),
        };
        failure.message = sentences;
        let mut failure = failure.hint(&state);
        failure.message.push_str(&log);
        failure
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn a_failure_says_what_state_it_left() {
        let output = Output::new(Format::Json);
        let mut steps = Steps::new(&output, false);
        let message_after =
            |steps: &Steps<'_>| steps.with_progress(Failure::other("it broke\n  | why")).message;
        steps.checked("port", "free").expect("told");
        assert_eq!(message_after(&steps), "it broke. Nothing was changed\n  | why");
        steps.changed("certificate", "made").expect("told");
        steps.changed("configuration", "written").expect("told");
        assert_eq!(
            message_after(&steps),
            "it broke. Done so far: certificate, configuration. Fix the cause, then run it again\n  | why"
        );
    }
}
