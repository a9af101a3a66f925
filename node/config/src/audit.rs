//! The destination of the audit log.

use std::{fmt, path::PathBuf, str::FromStr};

/// A file, or standard error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditTarget {
    /// Standard error, beside the log.
    Stderr,
    /// A file, to which lines are appended.
    File(PathBuf),
}

impl AuditTarget {
    /// The file, unless the target is stderr.
    pub fn file(&self) -> Option<&std::path::Path> {
        match self {
            Self::File(path) => Some(path),
            Self::Stderr => None,
        }
    }

    /// The path, as error messages show it.
    pub fn path(&self) -> PathBuf {
        match self {
            Self::Stderr => "stderr".into(),
            Self::File(path) => path.clone(),
        }
    }
}

impl FromStr for AuditTarget {
    type Err = !;
    fn from_str(text: &str) -> Result<Self, !> {
        Ok(if text == "stderr" { Self::Stderr } else { Self::File(text.into()) })
    }
}

impl fmt::Display for AuditTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path().display().fmt(f)
    }
}
