//! Errors in a configuration, each with its location and a remedy.

use p2p_types::{redact, redact::Redacted};
use std::{fmt, sync::Arc};

/// Where a value was given. Ordered like the sources: the file by line, the environment, `--set`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// A line of the file; line 0 stands for the file as a whole.
    File {
        /// The file as the user named it.
        name: Arc<str>,
        /// From 1.
        line: u64,
    },
    /// The environment variable of this name.
    Env(String),
    /// A `--set` argument.
    Set,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { name, line: 0 } => f.write_str(name),
            Self::File { name, line } => write!(f, "{name}:{line}"),
            Self::Env(name) => f.write_str(name),
            Self::Set => f.write_str("--set"),
        }
    }
}

/// What is wrong, and what is expected instead.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// The file could not be opened or read.
    #[error("cannot be read: {0}; name the node's configuration file with --config")]
    Unreadable(#[source] std::io::Error),
    /// The text is larger than a configuration can sensibly be.
    #[error("is larger than {} KiB, too large for a configuration; is this the right file?", .limit / 1024)]
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The text is not a single YAML document, or exceeds the parser's budget.
    #[error("not valid YAML: {0}")]
    Syntax(String),
    /// The document is not a mapping.
    #[error("expected lines of the form `key: value`")]
    NotAMapping,
    /// A `--set` argument without `=`.
    #[error("expected KEY=VALUE")]
    NotAnAssignment,
    /// A key that is not in the table.
    #[error("unknown key{}", did_you_mean(.nearest.as_deref()))]
    UnknownKey {
        /// The most similar known name, if any is similar.
        nearest: Option<String>,
    },
    /// A key that the file gives more than once.
    #[error("given more than once, first on line {first}; keep one of them")]
    Duplicate {
        /// The line of its first occurrence.
        first: u64,
    },
    /// A value of the wrong type or out of range.
    #[error("{}", invalid_value(found, why.as_deref(), expected))]
    Value {
        /// The value, shortened.
        found: String,
        /// Why the value is invalid, unless the expected type explains that.
        why: Option<String>,
        /// A description of valid values.
        expected: &'static str,
    },
    /// A rule across keys is violated, or no default could be found.
    #[error("{0}")]
    Rule(String),
}

/// Describes an invalid value. If an item of a list has a reason, `expected` is omitted, because it describes the whole list.
/// Such a `found` starts with `item N: `, which `InvalidValue::in_item` adds.
fn invalid_value(found: &str, reason: Option<&str>, expected: &str) -> String {
    let Some(reason) = reason else { return format!("found {found}, expected {expected}") };
    if !found.starts_with("item ") {
        return format!("found {found} ({reason}), expected {expected}");
    }
    // A mapping is not quoted, and the words "a mapping" would add nothing, so the reason takes their place.
    match found.strip_suffix("a mapping") {
        Some(item) => format!("{item}{reason}"),
        None => format!("found {found} ({reason})"),
    }
}

fn did_you_mean(nearest: Option<&str>) -> String {
    match nearest {
        Some(name) => format!(", did you mean {name}?"),
        None => "; `p2pctl config show-defaults` explains the known ones".to_owned(),
    }
}

/// `text` with line breaks and other control characters escaped.
pub(super) fn one_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        let is_unicode_line_break = matches!(c, '\u{2028}' | '\u{2029}');
        if c.is_control() || is_unicode_line_break {
            line.extend(c.escape_default());
        } else {
            line.push(c);
        }
    }
    line
}

/// One error.
#[derive(Debug)]
pub struct ConfigError {
    /// Where the invalid value was given.
    pub origin: Origin,
    /// The key, if the error concerns a single key.
    pub key: Option<String>,
    /// What is wrong and what is expected.
    pub problem: Problem,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.as_ref().map(|key| format!("{key}: ")).unwrap_or_default();
        // Any part may quote the user's text.
        f.write_str(&one_line(&format!("{}: {key}{}", self.origin, self.problem)))
    }
}

impl std::error::Error for ConfigError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.problem.source()
    }
}

/// All errors in a configuration, displayed one per line. Nothing of the configuration has been applied.
#[derive(Debug, thiserror::Error)]
#[error("{}", .errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct ConfigErrors {
    /// At least one error. The errors of the file come first, by line, then those of the environment, then those of `--set`.
    pub errors: Vec<ConfigError>,
}

impl ConfigErrors {
    /// Sorts `errors` by their origin, and redacts the secrets that they may quote.
    pub(super) fn new(mut errors: Vec<ConfigError>) -> Self {
        for error in &mut errors {
            // A stray value is read as a key, so keys are redacted, too.
            error.key = error.key.take().map(|key| Redacted::new(key).to_string());
            if let Problem::Syntax(text) | Problem::Rule(text) = &mut error.problem {
                *text = redact::message(text);
            }
        }
        errors.sort_by(|a, b| a.origin.cmp(&b.origin));
        Self { errors }
    }
}
