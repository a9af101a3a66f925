//! The *base line* of a policy file: the comment with which `policy get` begins, and which says what the file has seen.
//!
//! The line is no part of the policy. It is not stored, and no diff shows it.

use std::fmt;

/// The content of a base line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Base {
    /// The version that the file started from.
    pub(super) version: u64,
    /// Identifies the file in the versions that come from it. A version records 0 for a file without a base line.
    pub(super) file_id: u64,
}

impl Base {
    /// The base of a new file that starts from `version`.
    pub(super) fn new(version: u64) -> Self {
        Self { version, file_id: rand::random::<u64>().max(1) }
    }

    /// Reads a base line by its words, since formatters change the spaces around them.
    fn parse(line: &str) -> Option<Self> {
        // Concatenating files leaves a byte order mark at the start of a line.
        let comment =
            line.trim_start_matches('\u{feff}').trim_start().strip_prefix('#')?.to_ascii_lowercase();
        let words: Vec<&str> =
            comment.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
        let words = words.strip_suffix(&["keep", "this", "line"]).unwrap_or(&words);
        let ["based", "on", "policy", "version", version, "file", "id", file_id] = words else {
            return None;
        };
        Some(Self { version: version.parse().ok()?, file_id: u64::from_str_radix(file_id, 16).ok()? })
    }
}

impl fmt::Display for Base {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { version, file_id } = self;
        write!(formatter, "# Based on policy version {version}, file id {file_id:016x}. Keep this line.")
    }
}

/// The text of a policy file, taken apart.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PolicyText {
    /// Of several base lines, the newest: a user may add a new line without deleting the old line.
    pub(super) base: Option<Base>,
    /// The policy, without base lines.
    pub(super) document: String,
    /// The policy with an empty line for each base line. Messages about it have the line numbers of the file.
    pub(super) aligned: String,
}

impl PolicyText {
    /// A base line may stand anywhere, such as below a licence or `---`.
    pub(super) fn new(text: &str) -> Self {
        let mut parts = Self::default();
        for line in text.trim_start_matches('\u{feff}').split_inclusive('\n') {
            let Some(base) = Base::parse(line) else {
                parts.document.push_str(line);
                parts.aligned.push_str(line);
                continue;
            };
            parts.aligned.push('\n');
            if parts.base.is_none_or(|earlier| earlier.version < base.version) {
                parts.base = Some(base);
            }
        }
        parts
    }
}

/// A stored document without base lines. Clients other than this p2pctl store them like any comment.
pub(super) fn without_base(document: &str) -> String {
    PolicyText::new(document).document
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: Base = Base { version: 3, file_id: 0xab };

    #[test]
    fn the_line_is_found_however_the_file_is_saved() {
        let line = BASE.to_string();
        for saved in [
            format!("{line}\n"),
            format!("{line}\r\n"),
            format!("\u{feff}{line}\n"),
            format!("  {}  \n", line.replace("# ", "#").replace(", ", ",\t")),
            format!("{}\n", line.replace(" Keep this line.", "")),
            format!("{}\n", line.to_uppercase()),
        ] {
            for above in ["", "---\n", "# SPDX-License-Identifier: MIT\n"] {
                let expected = PolicyText {
                    base: Some(BASE),
                    document: format!("{above}default: deny\n"),
                    aligned: format!("{above}\ndefault: deny\n"),
                };
                assert_eq!(PolicyText::new(&format!("{above}{saved}default: deny\n")), expected, "{saved:?}");
            }
        }
    }

    #[test]
    fn the_newest_line_is_the_base() {
        let older = Base::new(2);
        for text in [format!("{older}\n{BASE}\n"), format!("{BASE}\n{older}\n")] {
            assert_eq!(PolicyText::new(&text).base, Some(BASE));
            assert_eq!(without_base(&text), "");
        }
    }

    #[test]
    fn other_comments_stay() {
        for text in ["# Based on policy version 3\n".to_owned(), format!("{BASE}\rdefault: deny\r")] {
            assert_eq!(without_base(&text), text);
        }
    }
}
