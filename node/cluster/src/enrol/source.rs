//! Sources of a join token.

use p2p_identity::{InvalidJoinToken, JoinToken, join_token::MAX_TOKEN_LEN};
use std::{
    fmt,
    fs::File,
    io::{self, Read},
    path::PathBuf,
};

/// The source of a join token. Nothing is read until it is needed, and `Debug` does not show the token.
#[derive(Clone, PartialEq, Eq)]
pub enum JoinSource {
    /// The token itself.
    Text(String),
    /// A file with the token in it: `@FILE`, or `join_token_file`.
    File(PathBuf),
    /// Standard input: `-`.
    Stdin,
}

/// Why no join token could be read. The error does not quote the text, since it may be a secret.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// Reading failed.
    #[error("the join token cannot be read from {from}: {error}")]
    Read {
        /// The source.
        from: String,
        /// The system's error.
        error: io::Error,
    },
    /// The text is not a valid join token.
    #[error("{from} does not contain a valid join token: {reason}")]
    Invalid {
        /// The source.
        from: String,
        /// The reason.
        reason: InvalidJoinToken,
    },
}

impl JoinSource {
    /// Interprets the argument of `--join`: a token, `@FILE` or `-`.
    pub fn from_argument(argument: &str) -> Self {
        match (argument, argument.strip_prefix('@')) {
            ("-", _) => Self::Stdin,
            (_, Some(file)) => Self::File(file.into()),
            (token, None) => Self::Text(token.to_owned()),
        }
    }

    /// Reads the token, ignoring surrounding whitespace.
    ///
    /// # Errors
    ///
    /// If nothing can be read, or the text is not a valid join token.
    pub fn read(&self) -> Result<JoinToken, SourceError> {
        let text = match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => File::open(path).and_then(read_bounded),
            Self::Stdin => read_bounded(io::stdin().lock()),
        };
        let text = text.map_err(|error| SourceError::Read { from: self.to_string(), error })?;
        text.trim().parse().map_err(|reason| SourceError::Invalid { from: self.to_string(), reason })
    }
}

/// Reads slightly more than the longest token, enough to detect a text that is too long.
fn read_bounded(from: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    p2p_types::text::reader(from).take(MAX_TOKEN_LEN as u64 + 64).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

impl fmt::Display for JoinSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("--join"),
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Stdin => f.write_str("standard input"),
        }
    }
}

impl fmt::Debug for JoinSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinSource({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_argument_names_a_token_a_file_or_standard_input() {
        assert_eq!(JoinSource::from_argument("-"), JoinSource::Stdin);
        assert_eq!(JoinSource::from_argument("@/run/t"), JoinSource::File("/run/t".into()));
        assert_eq!(JoinSource::from_argument("p2pjoin1.x"), JoinSource::Text("p2pjoin1.x".into()));
    }

    #[test]
    fn no_message_repeats_the_token() {
        let source = JoinSource::from_argument("p2pjoin1.SECRET");
        let error = source.read().expect_err("damaged").to_string();
        assert!(error.starts_with("--join does not contain a valid join token: it is damaged"), "{error}");
        assert!(!format!("{source:?} {error}").contains("SECRET"));
        let error = JoinSource::File("/does/not/exist".into()).read().expect_err("missing").to_string();
        assert!(
            error.starts_with("the join token cannot be read from /does/not/exist: No such file"),
            "{error}"
        );
    }
}
