//! The byte positions of a configuration's entries in its text.
//!
//! An edit replaces only the bytes of one entry, so that the user's comments and formatting stay. In YAML, *block* style has a
//! line for each item or field, and *flow* style has brackets or braces. An *anchor* (`&name`) marks a value that an *alias*
//! (`*name`) repeats.
//!
//! They come from the parser with which the node reads its file (granit, used by serde-saphyr), so that both agree on what is a
//! key, a comment or a value.

use super::render::Quotes;
use granit_parser::{Event, Options, Parser, ScalarStyle, Span, StructureStyle, options};
use std::{iter::Peekable, ops::Range};

/// A byte order mark, which may precede the YAML.
pub(super) const BOM: char = '\u{feff}';

/// The notation of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// A scalar with these quotes, or an alias.
    Scalar(Quotes),
    /// `- item` lines, starting at this byte.
    BlockList(usize),
    /// `name: value` lines, starting at this byte.
    BlockMapping(usize),
    /// `[a, b]` or `{a: b}`.
    Flow,
    /// No value after the colon.
    Missing,
}

/// An entry of the file's top-level mapping, or of a mapping or list within it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EntryLayout {
    /// Empty in a list.
    pub(super) key: String,
    /// The key as written, including quotes, or the `-` of a list item.
    pub(super) key_span: Range<usize>,
    /// The position after the colon or the `-`.
    pub(super) after_colon: usize,
    /// The value with its anchor and tag; an empty range after the colon if there is none.
    pub(super) value: Range<usize>,
    pub(super) form: Form,
    /// The anchors defined in the value.
    anchors: Vec<usize>,
}

/// The notation of the collection that holds the entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Root {
    /// No collection: nothing but comments.
    Empty,
    /// Block style, with a line for each entry.
    Block,
    /// Flow style; the opening brace or bracket ends at this byte.
    Flow(usize),
}

/// The entries of a file, or of a value in it, and their positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) root: Root,
    pub(super) entries: Vec<EntryLayout>,
    /// The end of the document: at `...`, or else the end of the text.
    pub(super) end: usize,
    /// All aliases, in the order of the text.
    aliases: Vec<Alias>,
}

/// A `*name` that refers to an anchor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Alias {
    anchor_id: usize,
    /// The byte position of the alias in the text.
    offset: usize,
}

/// The text uses YAML syntax that is not supported for editing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UnsupportedSyntax;

impl Layout {
    /// Locates the entries of `text`, which must be valid YAML.
    pub(super) fn of(text: &str) -> Result<Self, UnsupportedSyntax> {
        let base_offset = if text.starts_with(BOM) { BOM.len_utf8() } else { 0 };
        Self::read(text, base_offset, base_offset, &text[base_offset..])
    }

    /// Locates the parts of the list or mapping that is the value of `entry`.
    pub(super) fn of_value(text: &str, entry: &EntryLayout) -> Result<Self, UnsupportedSyntax> {
        let first = match entry.form {
            Form::BlockList(first) | Form::BlockMapping(first) => first,
            Form::Flow => content_start(text, entry.value.start),
            Form::Scalar(_) | Form::Missing => return Err(UnsupportedSyntax),
        };
        let text = &text[..entry.value.end];
        // Indentation matters in a block, so the first line is indented again.
        let column = text[..first].rfind('\n').map_or(first, |newline| first - newline - 1);
        let fragment = " ".repeat(column) + &text[first..];
        Self::read(text, first, first - column, &fragment)
    }

    /// Parses `fragment`, which starts at byte `base_offset` of `text` and has content from byte `first` on.
    fn read(text: &str, first: usize, base_offset: usize, fragment: &str) -> Result<Self, UnsupportedSyntax> {
        let events = Parser::new_from_str_with_options(fragment, options());
        let mut events = events.collect::<Result<Vec<_>, _>>().map_err(|_| UnsupportedSyntax)?;
        events.retain(|(event, _)| !matches!(event, Event::StreamStart { .. } | Event::StreamEnd { .. }));
        let mut reader =
            LayoutReader { text, base_offset, events: events.into_iter().peekable(), aliases: Vec::new() };
        reader.document(first)
    }

    /// `text` with each alias turned into a plain scalar of the same length, so that a part of the text parses without the
    /// anchors.
    pub(super) fn mask_aliases(&self, text: &str) -> String {
        let mut masked = text.to_owned();
        for alias in self.aliases.iter().filter(|alias| text[alias.offset..].starts_with('*')) {
            masked.replace_range(alias.offset..=alias.offset, "x");
        }
        masked
    }

    /// The entry for `key`, and its index.
    pub(super) fn entry(&self, key: &str) -> Option<(usize, &EntryLayout)> {
        self.entries.iter().enumerate().find(|(_, entry)| entry.key == key)
    }

    /// The position of an alias outside of `entry` that refers to its value.
    pub(super) fn outside_alias_of(&self, entry: &EntryLayout) -> Option<usize> {
        for alias in &self.aliases {
            if entry.anchors.contains(&alias.anchor_id) && !entry.value.contains(&alias.offset) {
                return Some(alias.offset);
            }
        }
        None
    }
}

fn options() -> Options {
    options! { emit_anchor_events: true, emit_comments: false }
}

type Events<'a> = Peekable<std::vec::IntoIter<(Event<'a>, Span)>>;

/// Turns the parser's events into a [`Layout`].
struct LayoutReader<'a> {
    text: &'a str,
    /// The byte of `text` at which the parsed part starts; the positions of events are relative to that byte.
    base_offset: usize,
    events: Events<'a>,
    aliases: Vec<Alias>,
}

/// A value that is being parsed.
struct ParsedValue {
    /// The text and range of a scalar, which can serve as a key.
    key: Option<(String, Range<usize>)>,
    /// The end of its last non-empty part.
    end: Option<usize>,
    form: Form,
    anchors: Vec<usize>,
}

/// The first byte from `offset` on that is neither whitespace nor part of a comment.
fn next_token(text: &str, offset: usize) -> usize {
    let mut rest = text[offset..].trim_ascii_start();
    while rest.starts_with('#') {
        rest = rest.split_once('\n').map_or("", |(_, next)| next).trim_ascii_start();
    }
    text.len() - rest.len()
}

/// The first byte from `offset` on that is not part of an anchor or a tag.
fn content_start(text: &str, offset: usize) -> usize {
    let mut offset = offset;
    while text[offset..].starts_with(['&', '!']) {
        let length = text[offset..].find(|c: char| c.is_ascii_whitespace()).unwrap_or(text.len() - offset);
        offset = next_token(text, offset + length);
    }
    offset
}

impl LayoutReader<'_> {
    /// Reads the collection that is the whole document, whose content starts at byte `first`.
    fn document(&mut self, first: usize) -> Result<Layout, UnsupportedSyntax> {
        let mut layout =
            Layout { root: Root::Empty, entries: Vec::new(), end: self.text.len(), aliases: Vec::new() };
        if self.events.next_if(|(event, _)| matches!(event, Event::DocumentStart { .. })).is_none() {
            return Ok(layout);
        }
        match self.events.next().ok_or(UnsupportedSyntax)? {
            (Event::SequenceStart { style, .. }, span) => {
                layout.root = self.root(style, &span)?;
                let mut end = if let Root::Flow(open) = layout.root { open } else { first };
                while self.events.next_if(|(event, _)| matches!(event, Event::SequenceEnd { .. })).is_none() {
                    let item = self.item(layout.root, end)?;
                    end = item.value.end;
                    layout.entries.push(item);
                }
            }
            (Event::MappingStart { style, .. }, span) => {
                layout.root = self.root(style, &span)?;
                self.events.next_if(|(event, _)| matches!(event, Event::Anchor { .. }));
                while self.events.next_if(|(event, _)| matches!(event, Event::MappingEnd { .. })).is_none() {
                    let entry = self.entry(layout.root)?;
                    layout.entries.push(entry);
                }
            }
            // An empty document.
            (Event::Scalar { .. }, span) if self.byte_range(&span)?.is_empty() => {}
            _ => return Err(UnsupportedSyntax),
        }
        if let Some((Event::DocumentEnd { .. }, span)) = self.events.next() {
            let mark = self.byte_range(&span)?;
            if self.text[mark.start..].starts_with("...") {
                layout.end = mark.start;
            }
        }
        layout.aliases = std::mem::take(&mut self.aliases);
        Ok(layout)
    }

    fn root(&self, style: StructureStyle, span: &Span) -> Result<Root, UnsupportedSyntax> {
        if style == StructureStyle::Block {
            return Ok(Root::Block);
        }
        Ok(Root::Flow(self.byte_range(span)?.start + 1))
    }

    /// The list item after the item that ends at `end`.
    fn item(&mut self, root: Root, end: usize) -> Result<EntryLayout, UnsupportedSyntax> {
        let mark = next_token(self.text, end);
        let key_span = match (root, self.text[mark..].chars().next()) {
            (Root::Block, Some('-')) => mark..mark + 1,
            (Root::Block, _) => return Err(UnsupportedSyntax),
            (Root::Flow(_) | Root::Empty, Some(',')) => {
                let start = next_token(self.text, mark + 1);
                start..start
            }
            (Root::Flow(_) | Root::Empty, _) => mark..mark,
        };
        let node = self.node()?;
        self.build_entry(String::new(), key_span.clone(), key_span.end, node)
    }

    /// Reads the next `key: value` of a mapping. A key that is not a scalar, or that no colon follows, is not supported.
    fn entry(&mut self, root: Root) -> Result<EntryLayout, UnsupportedSyntax> {
        let ParsedValue { key: Some((key, key_span)), .. } = self.node()? else {
            return Err(UnsupportedSyntax);
        };
        let mut node = self.node()?;
        let between = &self.text[key_span.end..];
        let colon = between.find(|c: char| !c.is_ascii_whitespace()).ok_or(UnsupportedSyntax)?;
        if !between[colon..].starts_with(':') {
            return Err(UnsupportedSyntax);
        }
        let after_colon = key_span.end + colon + 1;
        // For a block, the parser reports the start of the next token instead of the end.
        if root == Root::Block && matches!(node.form, Form::BlockList(_) | Form::BlockMapping(_)) {
            node.end = node.end.map(|end| self.end_of_block(end));
        }
        self.build_entry(key, key_span, after_colon, node)
    }

    /// Builds the entry whose value, after `after_colon`, is `node`.
    fn build_entry(
        &self,
        key: String,
        key_span: Range<usize>,
        after_colon: usize,
        node: ParsedValue,
    ) -> Result<EntryLayout, UnsupportedSyntax> {
        let ParsedValue { end, mut form, anchors, .. } = node;
        let Some(end) = end else {
            let value = after_colon..after_colon;
            return Ok(EntryLayout { key, key_span, after_colon, value, form: Form::Missing, anchors });
        };
        // For a block, the parser reports the start of the first part, not of the mark before it.
        let start = next_token(self.text, after_colon);
        let first = content_start(self.text, start);
        if let Form::BlockList(offset) | Form::BlockMapping(offset) = &mut form {
            *offset = first;
        }
        let written = self.text.get(start..end).ok_or(UnsupportedSyntax)?.trim_ascii_end();
        let value = start..start + written.len();
        Ok(EntryLayout { key, key_span, after_colon, value, form, anchors })
    }

    /// The end of a block whose last non-empty part ends at `end`: a `-` or `:` without a value may follow.
    fn end_of_block(&mut self, end: usize) -> usize {
        let next = self.events.peek().map(|(_, span)| *span);
        let next = next.and_then(|span| self.byte_range(&span).ok());
        let next = next.map_or(self.text.len(), |range| range.start).max(end);
        let mut last = end;
        let mut in_comment = false;
        for (offset, c) in self.text[end..next].char_indices() {
            in_comment = c == '#' || (in_comment && c != '\n');
            if !in_comment && !c.is_ascii_whitespace() {
                last = end + offset + c.len_utf8();
            }
        }
        last
    }

    /// Parses a value with all its parts. The first event gives the value's form, and later events only move its end.
    fn node(&mut self) -> Result<ParsedValue, UnsupportedSyntax> {
        let mut node = ParsedValue { key: None, end: None, form: Form::Missing, anchors: Vec::new() };
        // The styles of the collections that have started and not ended yet.
        let mut open_collections = Vec::new();
        let mut is_first_event = true;
        loop {
            let (event, span) = self.events.next().ok_or(UnsupportedSyntax)?;
            let range = self.byte_range(&span)?;
            #[expect(clippy::wildcard_enum_match_arm, reason = "foreign, non-exhaustive enum")]
            let form = match event {
                // No value. An empty block scalar has a mark, so its range is not empty.
                Event::Scalar { style: ScalarStyle::Plain { .. }, .. } if range.is_empty() => Form::Missing,
                Event::Scalar { value, style, .. } => {
                    if is_first_event {
                        node.key = Some((value.into_owned(), range.clone()));
                    }
                    node.end = node.end.max(Some(range.end));
                    Form::Scalar(Quotes::of(style))
                }
                Event::Alias { anchor_id, .. } => {
                    self.aliases.push(Alias { anchor_id, offset: range.start });
                    node.end = node.end.max(Some(range.end));
                    Form::Scalar(Quotes::Needed)
                }
                Event::SequenceStart { style, .. } | Event::MappingStart { style, .. }
                    if style == StructureStyle::Flow =>
                {
                    open_collections.push(style);
                    Form::Flow
                }
                Event::SequenceStart { style, .. } => {
                    open_collections.push(style);
                    Form::BlockList(range.start)
                }
                Event::MappingStart { style, .. } => {
                    open_collections.push(style);
                    Form::BlockMapping(range.start)
                }
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                    if open_collections.pop() == Some(StructureStyle::Flow) {
                        node.end = node.end.max(Some(range.end));
                    }
                    node.form
                }
                Event::Anchor { anchor_id, .. } => {
                    node.anchors.push(anchor_id);
                    node.end = node.end.max(Some(range.end));
                    node.form
                }
                _ => return Err(UnsupportedSyntax),
            };
            // A block starts before its first part.
            if let Form::BlockList(offset) | Form::BlockMapping(offset) = form {
                node.end = node.end.max(Some(offset));
            }
            if is_first_event {
                node.form = form;
                is_first_event = false;
            }
            // The parser reports a value's anchor after the value's first event.
            let anchor_follows =
                self.events.peek().is_some_and(|(event, _)| matches!(event, Event::Anchor { .. }));
            if open_collections.is_empty() && !anchor_follows {
                return Ok(node);
            }
        }
    }

    /// The range of `span` in the whole text.
    fn byte_range(&self, span: &Span) -> Result<Range<usize>, UnsupportedSyntax> {
        let range = span.byte_range().ok_or(UnsupportedSyntax)?;
        let range = range.start + self.base_offset..range.end + self.base_offset;
        if self.text.get(range.clone()).is_some() { Ok(range) } else { Err(UnsupportedSyntax) }
    }
}
