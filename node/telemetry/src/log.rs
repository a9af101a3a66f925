//! The log: lines of text or JSON on standard error, with the same fields. Each line names its module, by which `log_level`
//! can filter.

use super::lines::{LineCounts, LineWriter};
use p2p_types::log::standard_levels;
use std::{
    io,
    sync::{Arc, LazyLock},
};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::{
    EnvFilter,
    filter::LevelFilter,
    fmt::{
        FmtContext, FormatEvent, FormatFields, FormattedFields, MakeWriter,
        format::{Format, Json, JsonFields, Writer},
    },
    layer::SubscriberExt as _,
    registry::LookupSpan,
    reload,
    util::SubscriberInitExt as _,
};

/// Global, like the log.
pub(super) static LINES: LazyLock<LineCounts> = LazyLock::new(LineCounts::default);

/// The filter of the log, which can be changed while the process runs. Dropping it flushes the log.
#[derive(Debug)]
pub struct LogFilter {
    handle: reload::Handle<EnvFilter, tracing_subscriber::Registry>,
    lines: Arc<LineWriter>,
}

impl Drop for LogFilter {
    fn drop(&mut self) {
        self.lines.flush();
    }
}

struct Stderr {
    lines: Arc<LineWriter>,
    is_journal: bool,
}

impl<'a> MakeWriter<'a> for Stderr {
    type Writer = EventWriter<'a>;

    fn make_writer(&'a self) -> Self::Writer {
        EventWriter { lines: &self.lines, prefix: "" }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self::Writer {
        // The journal takes the priority from the start of each line (sd-daemon(3)).
        let prefix = match *event.level() {
            _ if !self.is_journal => "",
            Level::ERROR => "<3>",
            Level::WARN => "<4>",
            Level::INFO => "<6>",
            _ => "<7>",
        };
        EventWriter { lines: &self.lines, prefix }
    }
}

/// Whether standard error is systemd's journal. The variable alone may be inherited from a process that redirects it.
pub fn stderr_is_journal() -> bool {
    let stream = rustix::fs::fstat(io::stderr()).map(|file| format!("{}:{}", file.st_dev, file.st_ino));
    stream.is_ok_and(|stream| std::env::var("JOURNAL_STREAM") == Ok(stream))
}

struct EventWriter<'a> {
    lines: &'a LineWriter,
    prefix: &'static str,
}

/// Each write is one event.
impl io::Write for EventWriter<'_> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let text: String = text.split_inclusive('\n').flat_map(|line| [self.prefix, line]).collect();
        self.lines.write_promptly(&text);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LogFilter {
    /// Replaces the filter.
    ///
    /// # Errors
    ///
    /// The new filter does not parse; the old filter stays.
    pub fn set(&self, filter: &str) -> Result<(), String> {
        self.handle.reload(parse(filter)?).map_err(|error| error.to_string())?;
        warn_of_unknown_directive(filter);
        Ok(())
    }
}

/// The crates that log in a node.
const CRATES: [&str; 9] = ["p2p", "h2", "hyper", "rustls", "tonic", "tower", "tokio", "foca", "reqwest"];

/// A verbose level is meant for the node's events, not for every frame. A later directive for one of these libraries overrides
/// this default.
const QUIET_LIBRARIES: &str = "h2=info,hyper=info,tonic=info,tower=info,reqwest=info,";

/// rustls warns of what any client can send, such as the IP address that grpc-js gives as the server name. Handshakes that fail
/// have our own metric and log line. A filter that names rustls overrides this.
const QUIET_RUSTLS: &str = "rustls=off,";

/// The first directive in `filter` that is neither a level nor a known target.
fn first_unknown_directive(filter: &str) -> Option<String> {
    let is_target = |directive: &str| {
        directive.contains(['=', ':', '[']) || CRATES.iter().any(|name| directive.starts_with(name))
    };
    let is_unknown = |directive: &&str| directive.parse::<LevelFilter>().is_err() && !is_target(directive);
    standard_levels(filter).split(',').find(is_unknown).map(str::to_owned)
}

fn parse(filter: &str) -> Result<EnvFilter, String> {
    // An unknown directive must not silence warnings, least of all the warning about itself. A later level overrides this
    // minimum.
    let minimum = if first_unknown_directive(filter).is_some() { "warn," } else { "" };
    let standard = standard_levels(filter);
    let is_verbose = standard
        .split(',')
        .any(|directive| directive.parse().is_ok_and(|level: LevelFilter| level > LevelFilter::INFO));
    let quiet = if is_verbose { QUIET_LIBRARIES } else { "" };
    EnvFilter::try_new(format!("{minimum}{QUIET_RUSTLS}{quiet}{standard}"))
        .map_err(|error| format!("log_level {filter:?}: {error}"))
}

fn warn_of_unknown_directive(filter: &str) {
    if let Some(directive) = first_unknown_directive(filter) {
        p2p_types::warn!(
            word = directive,
            "log_level: taken for the name of a crate, because it is none of error, warn, info, debug and trace"
        );
    }
}

/// Starts logging to standard error, once per process. `filter` is in the syntax of tracing's `EnvFilter`.
///
/// # Errors
///
/// The filter does not parse, or logging was started before.
pub fn start_logging(filter: &str, json: bool) -> Result<LogFilter, String> {
    let (filtering, handle) = reload::Layer::new(parse(filter)?);
    let registry = tracing_subscriber::registry().with(filtering);
    let lines =
        Arc::new(LineWriter::open("the log", None, LINES.clone()).map_err(|error| error.to_string())?);
    let stderr = Stderr { lines: lines.clone(), is_journal: stderr_is_journal() };
    let layer = tracing_subscriber::fmt::layer().with_writer(stderr);
    let started = if json {
        registry.with(layer.fmt_fields(JsonFields::new()).event_format(JsonLines::default())).try_init()
    } else {
        let colour =
            std::env::var_os("NO_COLOR").is_none() && std::io::IsTerminal::is_terminal(&std::io::stderr());
        registry.with(layer.with_ansi(colour)).try_init()
    };
    started.map_err(|error| error.to_string())?;
    warn_of_unknown_directive(filter);
    Ok(LogFilter { handle, lines })
}

/// One JSON object per line, with the fields of spans beside the fields of the event, so that `trace_id` is at the top level, as
/// it is in text.
struct JsonLines(Format<Json>);

impl Default for JsonLines {
    fn default() -> Self {
        let format = tracing_subscriber::fmt::format().json().flatten_event(true);
        Self(format.with_current_span(false).with_span_list(false))
    }
}

impl<S, N> FormatEvent<S, N> for JsonLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        // The closing brace is removed, so that the fields of the spans can be appended.
        let object = line.trim_end().strip_suffix('}').ok_or(std::fmt::Error)?;
        writer.write_str(object)?;
        for span in context.event_scope().into_iter().flatten() {
            // The fields of a span are formatted as an object, too.
            let extensions = span.extensions();
            let fields = extensions.get::<FormattedFields<N>>().map(|fields| fields.fields.as_str());
            let fields = fields.and_then(|fields| fields.trim().strip_prefix('{')?.strip_suffix('}'));
            if let Some(fields) = fields.filter(|fields| !fields.is_empty()) {
                write!(writer, ",{fields}")?;
            }
        }
        writer.write_str("}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("not poisoned").write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_verbose_level_leaves_out_libraries_unless_they_are_named() {
        let debugs = |filter| {
            let subscriber = tracing_subscriber::registry().with(parse(filter).unwrap());
            tracing::subscriber::with_default(subscriber, || {
                let ours = tracing::enabled!(target: "p2p_node::gossip", tracing::Level::DEBUG);
                (ours, tracing::enabled!(target: "h2::codec", tracing::Level::DEBUG))
            })
        };
        assert_eq!(
            ["debug", "trace", "debug,h2=debug"].map(debugs),
            [(true, false), (true, false), (true, true)]
        );
    }

    #[test]
    fn a_line_of_json_is_one_object_with_the_fields_of_its_spans() {
        let lines = Lines::default();
        let written = lines.clone();
        let layer = tracing_subscriber::fmt::layer().with_writer(move || written.clone());
        let layer = layer.fmt_fields(JsonFields::new()).event_format(JsonLines::default());
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::info!(number = 7, "outside");
            let span = tracing::error_span!("request", trace_id = "4bf9", span_id = "00f0");
            span.in_scope(|| tracing::info!(text = "a \"}\" in it", "within"));
        });
        let text = String::from_utf8(lines.0.lock().expect("not poisoned").clone()).expect("text");
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).expect("an object")).collect();
        assert_eq!((&lines[0]["message"], &lines[0]["number"]), (&"outside".into(), &7.into()));
        assert!(lines[0].get("trace_id").is_none());
        assert_eq!((&lines[1]["trace_id"], &lines[1]["span_id"]), (&"4bf9".into(), &"00f0".into()));
        assert_eq!(lines[1]["text"], "a \"}\" in it");
    }

    #[test]
    fn rustls_warns_only_if_it_is_named() {
        let warns = |filter| {
            let subscriber = tracing_subscriber::registry().with(parse(filter).unwrap());
            tracing::subscriber::with_default(
                subscriber,
                || tracing::enabled!(target: "rustls::msgs::handshake", tracing::Level::WARN),
            )
        };
        assert_eq!(["info", "debug", "info,rustls=warn"].map(warns), [false, false, true]);
    }
}
