//! File names in the state directory, labels, and log formats.

use std::{collections::BTreeMap, fmt, path::Path, str::FromStr};

/// Maximum length of a file name, in bytes: the limit of file systems (255), less the suffixes of temporary files and of
/// damaged files that are set aside.
pub(crate) const MAX_FILE_NAME_LEN: usize = 200;
/// Maximum number of labels of one node.
pub(crate) const MAX_LABELS: usize = 32;
/// Maximum length of a label's name, in bytes.
pub(crate) const MAX_LABEL_NAME_LEN: usize = 63;
/// Maximum length of a label's value, in bytes.
pub(crate) const MAX_LABEL_VALUE_LEN: usize = 255;

/// Why a text is not a file name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidFileName {
    /// Empty.
    #[error("it is empty")]
    Empty,
    /// Longer than `MAX_FILE_NAME_LEN`.
    #[error("it is longer than {MAX_FILE_NAME_LEN} bytes")]
    TooLong,
    /// With `/`, `\` or a control character.
    #[error("it may not lead out of state_directory; set that key to move the files")]
    Separator,
    /// Starts with a dot.
    #[error("names that start with a dot are reserved for temporary files")]
    Hidden,
    /// Used by the node itself.
    #[error("the node keeps another file of that name")]
    Reserved,
}

/// The name of a file in the state directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileName(String);

impl FileName {
    /// Names of files in the state directory that are not configurable.
    pub(crate) const RESERVED: [&'static str; 5] =
        ["lock", "identity_state.json", "token_signers.json", "trust_bundle.json", "ca_rotation.json"];

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl AsRef<Path> for FileName {
    fn as_ref(&self) -> &Path {
        Path::new(&self.0)
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl FromStr for FileName {
    type Err = InvalidFileName;
    fn from_str(text: &str) -> Result<Self, InvalidFileName> {
        if text.is_empty() {
            return Err(InvalidFileName::Empty);
        }
        if text.len() > MAX_FILE_NAME_LEN {
            return Err(InvalidFileName::TooLong);
        }
        if text.contains(|c: char| matches!(c, '/' | '\\') || c.is_control()) {
            return Err(InvalidFileName::Separator);
        }
        if text.starts_with('.') {
            return Err(InvalidFileName::Hidden);
        }
        if Self::RESERVED.contains(&text) {
            return Err(InvalidFileName::Reserved);
        }
        Ok(Self(text.to_owned()))
    }
}

/// Why a mapping is not a set of labels.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLabels {
    /// More than `MAX_LABELS`.
    #[error("{0} labels, at most {MAX_LABELS} are allowed")]
    TooMany(usize),
    /// An invalid name: `NAME=VALUE` would be ambiguous.
    #[error("label name {0:?} is not 1 to {MAX_LABEL_NAME_LEN} of letters, digits, '.', '_', '-' and '/'")]
    Name(String),
    /// A value that is too long or has control characters.
    #[error("the value of label {0:?} is longer than {MAX_LABEL_VALUE_LEN} bytes or has control characters")]
    Value(String),
}

/// The labels of a node, by which others can select it, or of a service. At most `MAX_LABELS`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels(BTreeMap<String, String>);

impl Labels {
    /// The labels, by name.
    pub fn as_map(&self) -> &BTreeMap<String, String> {
        &self.0
    }
}

impl TryFrom<BTreeMap<String, String>> for Labels {
    type Error = InvalidLabels;
    fn try_from(labels: BTreeMap<String, String>) -> Result<Self, InvalidLabels> {
        if labels.len() > MAX_LABELS {
            return Err(InvalidLabels::TooMany(labels.len()));
        }
        for (name, value) in &labels {
            let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/');
            if !(1..=MAX_LABEL_NAME_LEN).contains(&name.len()) || !name.chars().all(is_name_char) {
                return Err(InvalidLabels::Name(name.clone()));
            }
            if value.len() > MAX_LABEL_VALUE_LEN || value.contains(char::is_control) {
                return Err(InvalidLabels::Value(name.clone()));
            }
        }
        Ok(Self(labels))
    }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Pretty,
    /// One JSON object per line, for collectors.
    Json,
}

/// The name of a log format that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("there is no such format")]
pub struct UnknownLogFormat;

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Pretty => "pretty",
            Self::Json => "json",
        })
    }
}

impl FromStr for LogFormat {
    type Err = UnknownLogFormat;
    fn from_str(text: &str) -> Result<Self, UnknownLogFormat> {
        match text {
            "pretty" => Ok(Self::Pretty),
            "json" => Ok(Self::Json),
            _ => Err(UnknownLogFormat),
        }
    }
}
