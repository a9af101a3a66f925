//! Printing. Data goes to stdout, everything else to stderr; with structured output, both are objects.
//!
//! | module | purpose |
//! |---|---|
//! | [`table`] | aligned columns with coloured cells |
//! | [`json`] | re-indenting of JSON text |
//! | `secret` | the mode of a file that gets a secret |
//! | [`yaml`] | YAML that YAML 1.1 and 1.2 parsers read alike |

pub(crate) mod json;
pub(crate) mod progress;
mod secret;
pub(crate) mod table;
pub(crate) mod units;
pub(crate) mod yaml;

use crate::error::Failure;
use clap::ValueEnum;
use serde::Serialize;
use std::{
    ffi::OsString,
    io::{self, IsTerminal as _, Write as _},
    process::ExitCode,
    sync::LazyLock,
};
use table::Table;
use tokio_util::sync::CancellationToken;

/// The version of the JSON and YAML output.
const SCHEMA: &str = "p2pctl/v1";

/// Cancelled once a write has found that the reader of stdout is gone, as after `p2pctl ... | head`. Only endless output stops
/// for that. Any other verb finishes its work, and exits with the code of that work.
pub(crate) static READER_GONE: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Aligned columns
    Table,
    /// Like table, with more columns
    Wide,
    /// JSON, for scripts
    Json,
    /// YAML, for scripts
    Yaml,
}

impl Format {
    /// Whether the format is JSON or YAML.
    pub(crate) fn is_structured(self) -> bool {
        match self {
            Self::Json | Self::Yaml => true,
            Self::Table | Self::Wide => false,
        }
    }

    /// The format given on a command line, even if the rest of it is invalid.
    pub(crate) fn from_raw_args(args: impl IntoIterator<Item = OsString>) -> Self {
        let args: Vec<String> = args.into_iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
        let mut values = args.iter().enumerate().filter_map(|(index, arg)| match arg.as_str() {
            "-o" | "--output" => args.get(index + 1).map(String::as_str),
            flag => flag.strip_prefix("--output=").or_else(|| flag.strip_prefix("-o")),
        });
        let last = values.next_back().map(|value| value.trim_start_matches('='));
        last.and_then(|value| Self::from_str(value, false).ok()).unwrap_or(Self::Table)
    }
}

#[derive(Serialize)]
struct List<'a, T> {
    schema: &'static str,
    kind: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    changed: Option<bool>,
    items: &'a [T],
}

#[derive(Serialize)]
struct Object<'a, T> {
    schema: &'static str,
    kind: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    changed: Option<bool>,
    #[serde(flatten)]
    body: &'a T,
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    code: &'a str,
    message: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    details: &'a [serde_json::Value],
}

#[derive(Serialize)]
struct NoteBody<'a> {
    message: &'a str,
}

/// Prints data and messages in the chosen format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    format: Format,
    color: bool,
    /// The width of the terminal in characters; `None` without a terminal, or with `-o wide`.
    width: Option<usize>,
    /// The field `changed` of structured output; `None` omits it.
    changed: Option<bool>,
}

fn terminal_width() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    // Terminals of unknown size report 0.
    if size.ws_col == 0 { None } else { Some(usize::from(size.ws_col)) }
}

impl Output {
    /// Output in `format`, coloured if stdout is a terminal and `NO_COLOR` is not set.
    pub(crate) fn new(format: Format) -> Self {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let is_dumb_terminal = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        let terminal = io::stdout().is_terminal();
        let width = if terminal && format == Format::Table { terminal_width() } else { None };
        Self { format, color: terminal && !no_color && !is_dumb_terminal, width, changed: None }
    }

    /// This output with the field `changed` in structured output, as configuration management needs it.
    pub(crate) fn changed(&self, changed: bool) -> Self {
        Self { changed: Some(changed), ..*self }
    }

    /// The chosen format.
    pub(crate) fn format(&self) -> Format {
        self.format
    }

    /// Whether colours are wanted.
    pub(crate) fn color(&self) -> bool {
        self.color
    }

    /// Prints `items`, as a table unless the output is structured.
    pub(crate) fn list<T: Serialize>(
        &self,
        kind: &str,
        items: &[T],
        table: impl FnOnce(Detail) -> Table,
    ) -> Result<(), Failure> {
        let list = List { schema: SCHEMA, kind, changed: self.changed, items };
        match self.format {
            Format::Json => self.data(&json_text(&list)?),
            Format::Yaml => self.data(&yaml::text(&list)?),
            Format::Table => self.data(&self.render(&table(Detail::Normal))),
            Format::Wide => self.data(&self.render(&table(Detail::Wide))),
        }
    }

    /// Like [`Self::list`], for repeated output: each list is one line of JSON, or a YAML document of its own.
    pub(crate) fn next_list<T: Serialize>(
        &self,
        kind: &str,
        items: &[T],
        table: impl FnOnce(Detail) -> Table,
    ) -> Result<(), Failure> {
        let list = List { schema: SCHEMA, kind, changed: self.changed, items };
        match self.format {
            Format::Json | Format::Yaml => self.next_data(&list),
            Format::Table | Format::Wide => self.list(kind, items, table),
        }
    }

    /// Whether stdout is a terminal that supports cursor movement, so that output can be redrawn in place.
    pub(crate) fn redraws(&self) -> bool {
        io::stdout().is_terminal() && std::env::var_os("TERM").is_some_and(|term| term != "dumb")
    }

    /// Prints one object, as `text` unless the output is structured.
    pub(crate) fn object<T: Serialize>(
        &self,
        kind: &str,
        body: &T,
        text: impl FnOnce(&Self) -> String,
    ) -> Result<(), Failure> {
        let object = Object { schema: SCHEMA, kind, changed: self.changed, body };
        match self.format {
            Format::Json => self.data(&json_text(&object)?),
            Format::Yaml => self.data(&yaml::text(&object)?),
            Format::Table | Format::Wide => self.data(&text(self)),
        }
    }

    /// Like [`Self::object`], for a series of objects: each is one line of JSON, or a YAML document of its own.
    pub(crate) fn next<T: Serialize>(
        &self,
        kind: &str,
        body: &T,
        line: impl FnOnce(&Self) -> String,
    ) -> Result<(), Failure> {
        let object = Object { schema: SCHEMA, kind, changed: self.changed, body };
        match self.format {
            Format::Json | Format::Yaml => self.next_data(&object),
            Format::Table | Format::Wide => self.data(&line(self)),
        }
    }

    /// Prints one value of a series.
    fn next_data(&self, value: &impl Serialize) -> Result<(), Failure> {
        self.data(&self.series_item(value)?)
    }

    /// One line of JSON, or one YAML document.
    fn series_item(&self, value: &impl Serialize) -> Result<String, Failure> {
        match self.format {
            Format::Yaml => yaml::text(value).map(|text| format!("---\n{text}")),
            Format::Json | Format::Table | Format::Wide => {
                let text = serde_json::to_string(value);
                text.map(|text| json::without_controls(&text) + "\n")
                    .map_err(|error| Failure::other(error.to_string()))
            }
        }
    }

    /// Renders `table` to fit the terminal.
    pub(crate) fn render(&self, table: &Table) -> String {
        match self.width {
            Some(width) => table.render_within(width, self.color),
            None => table.render(self.color),
        }
    }

    /// Prints `text` to stdout. A closed pipe is no failure; see [`READER_GONE`].
    pub(crate) fn data(&self, text: &str) -> Result<(), Failure> {
        let mut stdout = io::stdout().lock();
        match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                READER_GONE.cancel();
                Ok(())
            }
            Err(error) => Err(Failure::other(format!("cannot write to stdout: {error}"))),
        }
    }

    /// Prints a note to stderr.
    pub(crate) fn note(&self, text: &str) {
        self.print_to_stderr("Note", &NoteBody { message: text.trim() }, text);
    }

    /// Prints a failure to stderr, and returns its exit code.
    pub(crate) fn failure(&self, failure: &Failure) -> ExitCode {
        let message = if failure.is_verbatim {
            failure.message.clone()
        } else {
            p2p_types::redact::message(&failure.message)
        };
        let body = ErrorBody { code: failure.code, message: &message, details: &failure.details };
        let mut lines = vec![format!("error: {}", message.trim_end())];
        for detail in &failure.details {
            lines.push(format!("detail: {}", json::pretty(&detail.to_string())));
        }
        self.print_to_stderr("Error", &body, &lines.join("\n"));
        failure.exit.into()
    }

    /// Prints `line` to stderr, or `body` as an object if the output is structured.
    fn print_to_stderr(&self, kind: &str, body: &impl Serialize, line: &str) {
        let text = match self.format {
            Format::Json | Format::Yaml => {
                let object = Object { schema: SCHEMA, kind, changed: None, body };
                self.series_item(&object).unwrap_or_else(|failure| failure.message)
            }
            Format::Table | Format::Wide => printable(line) + "\n",
        };
        // If stderr is closed, the exit code still reports the failure.
        if io::stderr().lock().write_all(text.as_bytes()).is_err() {}
    }
}

/// Which columns a table shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// The most useful columns.
    Normal,
    /// All columns.
    Wide,
}

fn json_text(value: &impl Serialize) -> Result<String, Failure> {
    let text = serde_json::to_string_pretty(value);
    text.map(|text| json::without_controls(&text) + "\n").map_err(|error| Failure::other(error.to_string()))
}

/// Replaces control characters, which could control the terminal: labels and messages come from other hosts.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() && c != '\n' { '?' } else { c }).collect()
}

/// Prompts for confirmation on the terminal, unless `yes` is set. Fails without a terminal.
pub(crate) fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    if !can_prompt() {
        let message = "nothing was done: this needs confirmation, but there is no terminal to ask on";
        return Err(Failure::usage(message).hint_unchanged(&format!("{question} Pass --yes to confirm")));
    }
    prompt(question)
}

/// Whether a user at a terminal can respond to [`prompt`].
pub(crate) fn can_prompt() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks `question` on the terminal, and fails unless the user agrees.
pub(crate) fn prompt(question: &str) -> Result<(), Failure> {
    let mut stderr = io::stderr();
    let prompted = write!(stderr, "{} [y/N] ", printable(question)).and_then(|()| stderr.flush());
    let mut response = String::new();
    let read_result = prompted.and_then(|()| io::stdin().read_line(&mut response));
    read_result.map_err(|error| Failure::other(format!("cannot ask for confirmation: {error}")))?;
    match response.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(Failure { says_unchanged: true, ..Failure::other("nothing was done") }),
    }
}

/// The placeholder for an empty cell.
pub(crate) const NOTHING: &str = "-";

pub(crate) use p2p_types::advice::quoted;

/// `path` as one argument of a command that is suggested to the user.
pub(crate) fn quoted_path(path: &std::path::Path) -> String {
    quoted(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_known_even_when_the_rest_does_not_parse() {
        let format_of = |line: &str| Format::from_raw_args(line.split(' ').map(OsString::from));
        for line in ["p2pctl x -o json", "p2pctl -ojson x", "p2pctl --output=json x", "p2pctl -o=json"] {
            assert_eq!(format_of(line), Format::Json, "{line}");
        }
        assert_eq!(format_of("p2pctl cluster nodes -o yaml"), Format::Yaml);
        assert_eq!(format_of("p2pctl cluster nodes -o"), Format::Table);
    }

    #[test]
    fn lists_and_objects_carry_schema_and_kind_first() {
        let list = List { schema: SCHEMA, kind: "NodeList", changed: None, items: &["a"] };
        assert_eq!(
            serde_json::to_string(&list).expect("serializes"),
            r#"{"schema":"p2pctl/v1","kind":"NodeList","items":["a"]}"#
        );
        let body = ErrorBody { code: "unavailable", message: "why", details: &[] };
        assert_eq!(
            serde_json::to_string(&Object { schema: SCHEMA, kind: "Error", changed: None, body: &body })
                .expect("serializes"),
            r#"{"schema":"p2pctl/v1","kind":"Error","code":"unavailable","message":"why"}"#
        );
    }

    #[test]
    fn text_from_other_hosts_cannot_drive_the_terminal() {
        assert_eq!(printable("a\u{1b}[31mb\nc"), "a?[31mb\nc");
    }
}
