//! The rule that a command changes only what its arguments name.
//!
//! Before its change, a command lists its *side effects*: wider access, lost access or lost data that the arguments do not ask
//! for. If there are any, it stops. Commands that take access away in an emergency never stop, and so do not use this module.

use crate::{
    error::Failure,
    output::{can_prompt, prompt},
};
use std::fmt::Write as _;

/// What a command would do besides what its arguments name, and what the user may have meant instead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SideEffects {
    effects: Vec<String>,
    alternatives: Vec<Alternative>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Alternative {
    purpose: String,
    command: String,
}

impl SideEffects {
    /// Adds an effect, which completes the sentence "this would also …".
    pub(crate) fn add(&mut self, effect: impl Into<String>) {
        self.effects.push(effect.into());
    }

    /// Offers a `command` that the user may have meant. `purpose` completes the sentence "To …".
    pub(crate) fn offer(&mut self, purpose: impl Into<String>, command: impl Into<String>) {
        self.alternatives.push(Alternative { purpose: purpose.into(), command: command.into() });
    }

    /// Succeeds if there are no side effects, or if the user consents to them: with `--yes`, or at a terminal.
    pub(crate) fn require_consent(&self, yes: bool) -> Result<(), Failure> {
        if self.effects.is_empty() || yes {
            return Ok(());
        }
        if can_prompt() {
            return prompt(&format!("This would also:{}\nGo ahead?", self.details()));
        }
        Err(self.stop().line("To go ahead anyway, add --yes."))
    }

    /// The failure of a command that has stopped before its change. Call it directly only if the user must choose one of the
    /// alternatives, so that `--yes` is no answer.
    pub(crate) fn stop(&self) -> Failure {
        let message = format!("nothing was changed, because this would also:{}", self.details());
        Failure { says_unchanged: true, ..Failure::usage(message) }
    }

    /// The effects and the alternatives, each on lines of its own.
    fn details(&self) -> String {
        let mut text = String::new();
        for effect in &self.effects {
            write!(text, "\n  - {effect}").expect("a string takes any text");
        }
        for Alternative { purpose, command } in &self.alternatives {
            write!(text, "\nTo {purpose}:\n  {command}").expect("a string takes any text");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Exit;

    #[test]
    fn only_an_effect_needs_consent() {
        let mut side_effects = SideEffects::default();
        side_effects.offer("use a new workload", "p2pctl policy allow db --workload shop-staging");
        assert_eq!(side_effects.require_consent(false), Ok(()));

        side_effects.add("let stage-1 call db.orders");
        assert_eq!(side_effects.require_consent(true), Ok(()));
        let failure = side_effects.stop();
        assert_eq!(failure.exit, Exit::Usage);
        assert_eq!(
            failure.message,
            "nothing was changed, because this would also:\n  - let stage-1 call db.orders\n\
             To use a new workload:\n  p2pctl policy allow db --workload shop-staging"
        );
    }
}
