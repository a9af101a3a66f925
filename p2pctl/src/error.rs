//! Failures, and the exit codes that scripts rely on.

use std::process::ExitCode;
use tonic::Code;

/// The outcome of a run. Scripts rely on the exit codes, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// Success, and nothing is wrong.
    Success,
    /// A failure without an exit code of its own.
    Failure,
    /// An invalid command line; nothing was done.
    Usage,
    /// No such node, service, method or metric.
    NotFound,
    /// Not authenticated, not trusted, or not allowed.
    Denied,
    /// The node cannot be reached.
    Unreachable,
    /// Success, but the cluster is degraded.
    Degraded,
    /// Only some nodes responded to a broadcast.
    Partial,
    /// No response in time.
    TimedOut,
    /// The called method itself returned this error.
    MethodError(Code),
}

impl Exit {
    /// The process's exit code.
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Success => 0,
            Self::Failure => 1,
            Self::Usage => 2,
            Self::NotFound => 3,
            Self::Denied => 4,
            Self::Unreachable => 5,
            Self::Degraded => 6,
            Self::Partial => 7,
            Self::TimedOut => 8,
            // gRPC codes are 0 to 16.
            Self::MethodError(code) => 64 + code as u8,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.number())
    }
}

/// Why a verb failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The exit code.
    pub(crate) exit: Exit,
    /// The machine-readable code, as in `"code": "unavailable"`.
    pub(crate) code: &'static str,
    /// What happened, and what to do next.
    pub(crate) message: String,
    /// Whether the message says that nothing was changed. `init`, `join` and `leave` then do not say so a second time.
    pub(crate) says_unchanged: bool,
    /// Whether the message is printed as it is. Any other message may quote a secret, and is redacted.
    pub(crate) is_verbatim: bool,
    /// The details of a called method's error, as proto3 JSON.
    pub(crate) details: Vec<serde_json::Value>,
}

/// What a verb returns.
pub(crate) type Outcome = Result<Exit, Failure>;

impl Failure {
    fn new(exit: Exit, code: &'static str, message: impl Into<String>) -> Self {
        Self {
            exit,
            code,
            message: message.into(),
            says_unchanged: false,
            is_verbatim: false,
            details: Vec::new(),
        }
    }

    /// The command line, or a file that it names, is invalid.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, "usage", message)
    }

    /// The requested object does not exist.
    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(Exit::NotFound, "not_found", message)
    }

    /// The node cannot authenticate the caller.
    pub(crate) fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(Exit::Denied, "unauthenticated", message)
    }

    /// One side does not trust the other's certificate.
    pub(crate) fn untrusted(message: impl Into<String>) -> Self {
        Self::new(Exit::Denied, "untrusted", message)
    }

    /// The caller is authenticated, but not authorized.
    pub(crate) fn denied(message: impl Into<String>) -> Self {
        Self::new(Exit::Denied, "permission_denied", message)
    }

    /// The node cannot be reached.
    pub(crate) fn unreachable(message: impl Into<String>) -> Self {
        Self::new(Exit::Unreachable, "unavailable", message)
    }

    /// Some of several requests failed.
    pub(crate) fn partial(message: impl Into<String>) -> Self {
        Self::new(Exit::Partial, "partial", message)
    }

    /// No response in time.
    pub(crate) fn timed_out(message: impl Into<String>) -> Self {
        Self::new(Exit::TimedOut, "deadline_exceeded", message)
    }

    /// Any other failure.
    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self::new(Exit::Failure, "failure", message)
    }

    /// The called method itself returned an error.
    pub(crate) fn method_error(code: Code, message: impl Into<String>) -> Self {
        Self::new(Exit::MethodError(code), code_label(code), message).verbatim()
    }

    /// Exempts the message from redaction.
    pub(crate) fn verbatim(self) -> Self {
        Self { is_verbatim: true, ..self }
    }

    /// Appends advice to the message.
    pub(crate) fn hint(mut self, advice: &str) -> Self {
        let separator = if self.message.ends_with(['.', '?', '!']) { " " } else { ". " };
        self.message.push_str(separator);
        self.message.push_str(advice);
        self
    }

    /// Appends a line to the message.
    pub(crate) fn line(mut self, text: &str) -> Self {
        self.message.push('\n');
        self.message.push_str(text);
        self
    }

    /// [`Self::hint`], for a failure that then says that nothing was changed.
    pub(crate) fn hint_unchanged(self, advice: &str) -> Self {
        Self { says_unchanged: true, ..self.hint(advice) }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::other(format!("{error:#}"))
    }
}

impl From<clap::Error> for Failure {
    /// For structured output only: clap's message without its prefix and usage lines.
    fn from(error: clap::Error) -> Self {
        let text = error.render().to_string();
        let first = text.split("\n\n").next().unwrap_or_default();
        let words = first.trim_start_matches("error:").split_whitespace().collect::<Vec<_>>();
        Self::usage(words.join(" "))
    }
}

/// The name of a gRPC code in JSON.
pub(crate) fn code_label(code: Code) -> &'static str {
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "cancelled",
        Code::Unknown => "unknown",
        Code::InvalidArgument => "invalid_argument",
        Code::DeadlineExceeded => "deadline_exceeded",
        Code::NotFound => "not_found",
        Code::AlreadyExists => "already_exists",
        Code::PermissionDenied => "permission_denied",
        Code::ResourceExhausted => "resource_exhausted",
        Code::FailedPrecondition => "failed_precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out_of_range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data_loss",
        Code::Unauthenticated => "unauthenticated",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_the_documented_ones() {
        for (failure, number, code) in [
            (Failure::other("x"), 1, "failure"),
            (Failure::usage("x"), 2, "usage"),
            (Failure::not_found("x"), 3, "not_found"),
            (Failure::unauthenticated("x"), 4, "unauthenticated"),
            (Failure::untrusted("x"), 4, "untrusted"),
            (Failure::denied("x"), 4, "permission_denied"),
            (Failure::unreachable("x"), 5, "unavailable"),
            (Failure::partial("x"), 7, "partial"),
            (Failure::timed_out("x"), 8, "deadline_exceeded"),
            (Failure::method_error(Code::NotFound, "x"), 69, "not_found"),
            (Failure::method_error(Code::Unauthenticated, "x"), 80, "unauthenticated"),
        ] {
            assert_eq!((failure.exit.number(), failure.code), (number, code));
        }
        assert_eq!((Exit::Success.number(), Exit::Degraded.number()), (0, 6));
    }

    #[test]
    fn advice_follows_as_its_own_sentence() {
        assert_eq!(Failure::other("it broke").hint("Fix it.").message, "it broke. Fix it.");
        assert_eq!(Failure::other("broke?").hint("Yes.").message, "broke? Yes.");
    }
}
