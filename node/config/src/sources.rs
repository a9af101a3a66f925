//! File, environment and `--set`, read as YAML values with their origins.
//!
//! A later source replaces the value of a key. A *drop-in*, a file in `node.d/`, instead appends to a list. Overridden values are
//! kept, because each must be valid, and every value keeps its *origin*, so that an error can name the line or variable.
//!
//! serde-saphyr is the parser because it reports lines, passes on duplicate keys, has a budget against alias bombs and,
//! with strict booleans, reads `yes` and `on` as text.

use super::{
    ENV_PREFIX, GivenBy, Listener, drop_in,
    error::{ConfigError, Origin, Problem, one_line},
    keys::{KEYS, accepts},
    lines::{LineMessage, Lines},
    setting::Setting as _,
    writers::Writers,
};
use p2p_types::suggest::nearest;
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{
    DuplicateKeyPolicy, Error, MergeKeyPolicy, MessageFormatter, Options, Spanned, TagPolicy,
    UserMessageFormatter,
};
use serde_yaml::Value;
use std::{
    collections::BTreeMap, ffi::OsString, fmt, fs::File, io::Read, net::Ipv6Addr,
    os::unix::ffi::OsStringExt as _, path::Path, sync::Arc,
};

/// Maximum size of a file, and of a value in the environment or `--set`, in bytes.
pub(super) const MAX_TEXT_LEN: u64 = 1024 * 1024;

/// The most aliases in a file, and the most anchors: several for each service.
const ALIASES_MAX: usize = 8 * super::service::MAX_SERVICES;
const VALUES_MAX: usize = 20_000;
const DEPTH_MAX: usize = 16;

/// A problem of a text, and its line.
pub(super) struct LineProblem {
    /// From 1; 0 if the line is unknown, or the problem concerns the whole text.
    pub(super) line: u64,
    pub(super) problem: Problem,
}

/// A value given to a key by one source.
pub(super) struct SourceValue {
    pub(super) origin: Origin,
    /// Null resets the key to its default.
    pub(super) value: Value,
    lines: Lines,
}

impl SourceValue {
    /// The origin of a part of the value. `path` has the part's position in each nested list or mapping. A part whose line is
    /// unknown, or is that of an anchor further up, gets the line of the key.
    pub(super) fn origin_at(&self, path: &[usize]) -> Origin {
        let mut origin = self.origin.clone();
        if let Origin::File { line, .. } = &mut origin {
            *line = self.lines.find(path).unwrap_or(0).max(*line);
        }
        origin
    }
}

/// An item of a list that drop-ins may add to.
pub(super) struct ListItem<'a> {
    pub(super) value: &'a Value,
    pub(super) origin: Origin,
    /// The name of the drop-in that the item comes from; `None` for the main file, the environment and `--set`.
    drop_in: Option<&'a Arc<str>>,
}

/// The drop-in that each item comes from, by key and index.
pub(super) type DropInNames = BTreeMap<(&'static str, usize), Arc<str>>;

/// All given values in ascending order of precedence, and the errors found so far.
pub(super) struct Sources {
    name: Arc<str>,
    values: BTreeMap<&'static str, Vec<SourceValue>>,
    /// The values of each drop-in file, in the order of their names.
    drop_ins: Vec<Sources>,
    is_drop_in: bool,
    /// Who can write this file, if it is a drop-in.
    writers: Writers,
    /// A warning for each drop-in whose rules are ignored.
    pub(super) ignored: Vec<String>,
    pub(super) errors: Vec<ConfigError>,
    /// Whether the file could be read as a mapping. If not, further checks would be misleading, since what the file sets
    /// is unknown.
    pub(super) file_is_readable: bool,
}

impl Sources {
    /// No values yet. Errors refer to the file as `name`.
    pub(super) fn new(name: String) -> Self {
        Self {
            name: name.into(),
            values: BTreeMap::new(),
            drop_ins: Vec::new(),
            is_drop_in: false,
            writers: Writers::default(),
            ignored: Vec::new(),
            errors: Vec::new(),
            file_is_readable: true,
        }
    }

    /// The values given for `key`; later values override earlier values.
    pub(super) fn values(&self, key: &str) -> &[SourceValue] {
        self.values.get(key).map_or(&[], Vec::as_slice)
    }

    /// What drop-ins add to `key`.
    pub(super) fn additions(&self, key: &str) -> impl Iterator<Item = &SourceValue> {
        self.drop_ins.iter().flat_map(move |file| file.values(key)).filter(|given| !given.value.is_null())
    }

    /// The items of the list `key`: first the items of the key's last value, then the items of the drop-ins. Several applications
    /// may need the same listener, so a drop-in's copy of an earlier listener is skipped.
    pub(super) fn items(&self, key: &str) -> Vec<ListItem<'_>> {
        let mut items = Vec::new();
        let mut listeners = Vec::new();
        for file in std::iter::once(self).chain(&self.drop_ins) {
            let Some(list) = file.values(key).last() else { continue };
            let drop_in = file.is_drop_in.then_some(&file.name);
            for (index, value) in list.value.as_sequence().into_iter().flatten().enumerate() {
                if key == "listeners"
                    && let Ok(listener) = Listener::read(value)
                {
                    if file.is_drop_in && listeners.contains(&listener) {
                        continue;
                    }
                    listeners.push(listener);
                }
                items.push(ListItem { value, origin: list.origin_at(&[index]), drop_in });
            }
        }
        items
    }

    /// The origin of one of [`Self::items`].
    pub(super) fn item_origin(&self, key: &str, index: usize) -> Origin {
        self.items(key).get(index).map_or_else(|| self.origin(key), |item| item.origin.clone())
    }

    pub(super) fn drop_in_names(&self) -> DropInNames {
        let mut names = DropInNames::new();
        for key in drop_in::KEYS {
            for (index, item) in self.items(key).iter().enumerate() {
                if let Some(name) = item.drop_in {
                    names.insert((key, index), Arc::clone(name));
                }
            }
        }
        names
    }

    /// Whether any source gives `key` a value.
    pub(super) fn is_given(&self, key: &str) -> bool {
        self.values(key).last().is_some_and(|last| !last.value.is_null())
    }

    /// Every key that was given a value, with the kind of source.
    pub(super) fn given(&self) -> BTreeMap<&'static str, GivenBy> {
        let mut given = BTreeMap::new();
        for (key, values) in &self.values {
            if let Some(last) = values.last()
                && !last.value.is_null()
            {
                given.insert(*key, GivenBy::from(&last.origin));
            }
        }
        for key in drop_in::KEYS {
            if !self.is_given(key)
                && let Some(first) = self.additions(key).next()
            {
                given.insert(key, GivenBy::from(&first.origin));
            }
        }
        given
    }

    /// The origin of the value of `key`: the last source that names it, or else the file as a whole.
    pub(super) fn origin(&self, key: &str) -> Origin {
        self.values(key).last().map_or_else(|| self.origin_of_line(0), |last| last.origin.clone())
    }

    /// Adds the file at `path`.
    pub(super) fn add_file(&mut self, path: &Path) {
        match File::open(path).map_err(Problem::Unreadable).and_then(read_text) {
            Ok(text) => self.add_text(&text),
            Err(problem) => self.fail_file(0, problem),
        }
    }

    /// Adds the drop-ins of the file at `main`, which was added before.
    pub(super) fn add_drop_ins(&mut self, main: &Path) {
        if !self.file_is_readable {
            return;
        }
        for (path, read) in drop_in::read(main) {
            let mut file = Self { is_drop_in: true, ..Self::new(path.display().to_string()) };
            match read {
                Ok(read) => {
                    file.add_text(&read.text);
                    file.writers = read.writers;
                }
                Err(problem) => file.fail_file(0, problem),
            }
            self.errors.append(&mut file.errors);
            self.drop_ins.push(file);
        }
    }

    /// Drops the rules of `token_exchange` from each drop-in that somebody other than the `trusted` users can write. A folder
    /// of drop-ins may be open to those who deploy applications, and a rule could give them the policy.
    pub(super) fn ignore_exposed_rules(&mut self, trusted: &[u32]) {
        for file in &mut self.drop_ins {
            if !file.items(drop_in::EXCHANGE_KEY).is_empty()
                && let Some(cause_and_remedy) = file.writers.untrusted_writer_message(trusted)
            {
                file.values.remove(drop_in::EXCHANGE_KEY);
                self.ignored.push(format!(
                    "the token_exchange rules in {} are ignored, because other users can change them: {cause_and_remedy}",
                    file.name
                ));
            }
        }
    }

    /// Adds the text of a file.
    pub(super) fn add_text(&mut self, text: &str) {
        if text.len() as u64 > MAX_TEXT_LEN {
            return self.fail_file(0, Problem::TooLarge { limit: MAX_TEXT_LEN });
        }
        match parse::<TopLevel>(text) {
            // The text is parsed a second time for the lines of the parts of each value.
            Ok(TopLevel::Mapping(entries)) => self.add_entries(entries, parse(text).unwrap_or_default()),
            Ok(TopLevel::Other) => self.fail_file(0, Problem::NotAMapping),
            Err(LineProblem { line, problem }) => self.fail_file(line, problem),
        }
    }

    /// Adds the top-level `entries` of a file, and refuses a key that is repeated. `lines` has one item for each entry.
    fn add_entries(&mut self, entries: Vec<(Spanned<String>, Value)>, lines: Lines) {
        let mut lines = lines.parts.into_iter();
        let mut first_lines = BTreeMap::new();
        for (key, value) in entries {
            let inner = lines.next().unwrap_or_default().inner;
            let line = key.referenced.line();
            if let Some(first) = first_lines.get(&key.value) {
                self.add_error(self.origin_of_line(line), key.value, Problem::Duplicate { first: *first });
                continue;
            }
            first_lines.insert(key.value.clone(), line);
            self.add(self.origin_of_line(line), key.value, value, inner);
        }
    }

    /// Adds the environment variables that start with [`ENV_PREFIX`]. All others are ignored, even if they are not UTF-8.
    pub(super) fn add_env(&mut self, env: impl Iterator<Item = (OsString, OsString)>) {
        let env = env.map(|(name, value)| (name.to_string_lossy().into_owned(), value));
        // Sorted, so that the order of errors is stable.
        for (name, value) in env.collect::<BTreeMap<_, _>>() {
            let Some(upper) = name.strip_prefix(ENV_PREFIX) else { continue };
            let key = upper.to_ascii_lowercase();
            let is_upper_case = key.to_ascii_uppercase() == upper;
            let origin = Origin::Env(name.clone());
            if is_upper_case && is_known_key(&key) {
                match utf8(value.into_vec()) {
                    Ok(text) => self.add_yaml(origin, key, &text),
                    Err(problem) => self.add_error(origin, key, problem),
                }
            } else {
                let nearest = nearest(&key, key_names())
                    .map(|name| format!("{ENV_PREFIX}{}", name.to_ascii_uppercase()));
                self.add_error(origin, key, Problem::UnknownKey { nearest });
            }
        }
    }

    /// Adds `KEY=VALUE` arguments; for the same key, the last argument wins.
    pub(super) fn add_sets(&mut self, sets: &[String]) {
        for set in sets {
            match set.split_once('=') {
                Some((key, text)) => self.add_yaml(Origin::Set, key.to_owned(), text),
                None => self.add_error(Origin::Set, shorten(set), Problem::NotAnAssignment),
            }
        }
    }

    /// Adds the value of `key` from the `text` of a variable or an argument.
    fn add_yaml(&mut self, origin: Origin, key: String, text: &str) {
        if text.len() as u64 > MAX_TEXT_LEN {
            return self.add_error(origin, key, Problem::TooLarge { limit: MAX_TEXT_LEN });
        }
        match parse_argument(&key, text) {
            Ok(value) => self.add(origin, key, value, Lines::default()),
            Err(LineProblem { problem, .. }) => self.add_error(origin, key, problem),
        }
    }

    /// Adds a value of `key`, unless the key is unknown, or not allowed in a drop-in.
    fn add(&mut self, origin: Origin, key: String, value: Value, lines: Lines) {
        if self.is_drop_in && !drop_in::KEYS.contains(&key.as_str()) {
            let problem = match nearest(&key, drop_in::KEYS) {
                Some(name) => Problem::UnknownKey { nearest: Some(name.to_owned()) },
                None => Problem::Rule(
                    "a drop-in takes only services, listeners and token_exchange; set other keys in the main file".to_owned(),
                ),
            };
            return self.add_error(origin, shorten(&key), problem);
        }
        match KEYS.iter().find(|known| known.name == key) {
            Some(known) => {
                self.values.entry(known.name).or_default().push(SourceValue { origin, value, lines })
            }
            None => {
                let nearest = nearest(&key, key_names()).map(str::to_owned);
                self.add_error(origin, shorten(&key), Problem::UnknownKey { nearest });
            }
        }
    }

    fn origin_of_line(&self, line: u64) -> Origin {
        Origin::File { name: Arc::clone(&self.name), line }
    }

    fn add_error(&mut self, origin: Origin, key: String, problem: Problem) {
        self.errors.push(ConfigError { origin, key: Some(key), problem });
    }

    fn fail_file(&mut self, line: u64, problem: Problem) {
        self.file_is_readable = false;
        self.errors.push(ConfigError { origin: self.origin_of_line(line), key: None, problem });
    }
}

/// The value of `key` in an argument or a variable. It is YAML, unless that would misread a text such as `::` or `01`.
pub(super) fn parse_argument(key: &str, text: &str) -> Result<Value, LineProblem> {
    let as_text = Value::from(text.trim());
    if text.trim().is_empty() {
        return Ok(Value::Null);
    }
    if text.parse::<Ipv6Addr>().is_ok() {
        return Ok(as_text);
    }
    let value: Value = parse(text)?;
    let is_text = value.is_number() && !accepts(key, &value) && accepts(key, &as_text);
    Ok(if is_text { as_text } else { value })
}

fn key_names() -> impl Iterator<Item = &'static str> {
    KEYS.iter().map(|key| key.name)
}

fn is_known_key(name: &str) -> bool {
    key_names().any(|known| known == name)
}

/// Truncates an unknown key, which may have any length.
fn shorten(key: &str) -> String {
    key.chars().take(80).collect()
}

pub(super) fn read_text(file: File) -> Result<String, Problem> {
    let mut bytes = Vec::new();
    // The size of a pipe is unknown in advance, so read at most one byte beyond the limit.
    file.take(MAX_TEXT_LEN + 1).read_to_end(&mut bytes).map_err(Problem::Unreadable)?;
    if bytes.len() as u64 > MAX_TEXT_LEN {
        return Err(Problem::TooLarge { limit: MAX_TEXT_LEN });
    }
    utf8(p2p_types::text::decode(&bytes))
}

fn utf8(bytes: Vec<u8>) -> Result<String, Problem> {
    String::from_utf8(bytes).map_err(|error| {
        Problem::Syntax(format!("byte {} is not UTF-8 text", error.utf8_error().valid_up_to() + 1))
    })
}

/// The parser's options. Aliases are allowed, within a budget that no hand-written file exceeds.
fn options() -> Options {
    let mut options = Options::default();
    options.strict_booleans = true;
    options.tag_policy = TagPolicy::RejectUnsupported;
    options.duplicate_keys = DuplicateKeyPolicy::PassThrough;
    options.merge_keys = MergeKeyPolicy::Merge;
    options.emit_comments = false;
    options.with_snippet = false;
    options.alias_limits.max_total_replayed_events = 2 * VALUES_MAX;
    options.budget = serde_saphyr::budget! {
        max_depth: DEPTH_MAX,
        // With 2, a second document gets an error of its own instead of one about the budget.
        max_documents: 2,
        max_nodes: VALUES_MAX,
        max_events: 50_000,
        max_anchors: ALIASES_MAX,
        max_aliases: ALIASES_MAX,
        enforce_alias_anchor_ratio: false,
    };
    options
}

fn exceeds_budget(error: &Error) -> bool {
    matches!(error, Error::Budget { .. } | Error::AliasReplayLimitExceeded { .. })
        || matches!(error, Error::AliasError { error, .. } if exceeds_budget(error))
}

fn too_complex() -> String {
    format!(
        "it is too complex; a file may have {ALIASES_MAX} aliases, {VALUES_MAX} values with those that aliases repeat, and \
         {DEPTH_MAX} levels"
    )
}

/// The parser's messages for a wrong shape, each with its replacement.
const SHAPE_MESSAGES: [(&str, &str); 4] = [
    ("expected mapping start", "expected `key: value`"),
    ("expected sequence start", "expected a list, such as [a, b]"),
    ("expected string scalar", "expected text, not a list or `key: value` (workload:NAME has no space)"),
    ("null is not allowed here", "a value is missing; write `key: value`, with a space after the colon"),
];

/// What is wrong with a document, without its position.
pub(super) fn message_of(error: &Error) -> String {
    let message = UserMessageFormatter.format_message(error.without_snippet());
    match SHAPE_MESSAGES.iter().find(|(original, _)| *original == message) {
        Some((_, replacement)) => (*replacement).to_owned(),
        None => message.into_owned(),
    }
}

/// Parses one YAML document. An error comes with its line, or 0 if that is unknown.
pub(super) fn parse<'de, T: Deserialize<'de>>(text: &'de str) -> Result<T, LineProblem> {
    deserialize(text)
        .map_err(|LineMessage { line, message }| LineProblem { line, problem: Problem::Syntax(message) })
}

/// [`parse`] with the bare message, for callers whose text may be valid YAML and still not fit `T`.
pub(super) fn deserialize<'de, T: Deserialize<'de>>(text: &'de str) -> Result<T, LineMessage> {
    serde_saphyr::from_str_with_options(text, options()).map_err(|error| {
        let line = error.location().map_or(0, |location| location.line());
        if exceeds_budget(error.without_snippet()) {
            return LineMessage { line, message: too_complex() };
        }
        if let Some(advice) = no_break_space(text, line) {
            return advice;
        }
        let mut message = one_line(&message_of(&error));
        if has_unquoted_ipv6(text, line) {
            message.push_str("; put an IPv6 address in quotes, as in \"::\"");
        }
        LineMessage { line, message }
    })
}

/// Whether the value in `line`, which counts from 1, ends with `::`. YAML takes that for the start of a mapping.
fn has_unquoted_ipv6(text: &str, line: u64) -> bool {
    let Ok(number @ 1..) = usize::try_from(line) else { return false };
    let Some(entry) = text.lines().nth(number - 1) else { return false };
    entry.split_whitespace().nth(1).is_some_and(|value| value.ends_with("::"))
}

/// The first line up to `last` that has a no-break space outside a comment, as text pasted from a web page does. YAML takes that
/// space for part of a word, and reports an error only in a later line.
pub(super) fn no_break_space(text: &str, last: u64) -> Option<LineMessage> {
    let has_no_break_space = |text: &str| text.split('#').next().unwrap_or_default().contains('\u{a0}');
    let (_, line) = text.lines().zip(1..=last).find(|(text, _)| has_no_break_space(text))?;
    Some(LineMessage { line, message: "the line has a no-break space (U+00A0); type a plain one".to_owned() })
}

/// The top level of a file: its entries in order, including repeated keys.
pub(super) enum TopLevel {
    Mapping(Vec<(Spanned<String>, Value)>),
    /// A list or a scalar.
    Other,
}

impl<'de> Deserialize<'de> for TopLevel {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TopLevelVisitor)
    }
}

struct TopLevelVisitor;

impl<'de> Visitor<'de> for TopLevelVisitor {
    type Value = TopLevel;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("lines of the form `key: value`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<TopLevel, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(TopLevel::Mapping(entries))
    }

    /// A file that holds only comments sets nothing.
    fn visit_unit<E>(self) -> Result<TopLevel, E> {
        Ok(TopLevel::Mapping(Vec::new()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<TopLevel, A::Error> {
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(TopLevel::Other)
    }

    fn visit_str<E>(self, _: &str) -> Result<TopLevel, E> {
        Ok(TopLevel::Other)
    }

    fn visit_bool<E>(self, _: bool) -> Result<TopLevel, E> {
        Ok(TopLevel::Other)
    }

    fn visit_u64<E>(self, _: u64) -> Result<TopLevel, E> {
        Ok(TopLevel::Other)
    }

    fn visit_i64<E>(self, _: i64) -> Result<TopLevel, E> {
        Ok(TopLevel::Other)
    }

    fn visit_f64<E>(self, _: f64) -> Result<TopLevel, E> {
        Ok(TopLevel::Other)
    }
}
