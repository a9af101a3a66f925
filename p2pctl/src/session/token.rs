//! The caller's access token: its source, which is the command line, a file or standard input, and its expiry.

use crate::error::Failure;
use anyhow::Context as _;
use p2p_client::Token;
use p2p_node::diagnose::expiry::is_long_lived;
use p2p_types::{text, unix::short};
use std::{fmt, fs::File, io::Read, ops::Range, path::PathBuf, str::FromStr};

/// The most bytes read as a token; nodes accept up to 8 KiB.
const MAX_BYTES: u64 = 64 * 1024;

/// In seconds.
const DAY: i64 = 86_400;
/// For how long before its expiry a long-lived token causes a warning. The period covers a weekend.
const NOTICE_SECONDS: i64 = 3 * DAY;

/// `TOKEN`, `@FILE` or `-`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum TokenSource {
    /// The token itself.
    Text(String),
    /// A file that holds the token.
    File(PathBuf),
    /// Standard input.
    Stdin,
}

impl FromStr for TokenSource {
    type Err = !;
    fn from_str(text: &str) -> Result<Self, !> {
        Ok(match text.strip_prefix('@') {
            Some(path) => Self::File(path.into()),
            None if text == "-" => Self::Stdin,
            None => Self::Text(text.to_owned()),
        })
    }
}

impl fmt::Debug for TokenSource {
    /// Never shows the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("Text(..)"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
            Self::Stdin => f.write_str("Stdin"),
        }
    }
}

impl TokenSource {
    /// Reads the token's text.
    pub(crate) fn read(&self) -> Result<String, Failure> {
        let text = match self {
            Self::Text(text) if std::path::Path::new(text).is_file() => {
                Err(anyhow::anyhow!("{text} is a file, not a token; write @{text}"))
            }
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => File::open(path)
                .map_err(anyhow::Error::from)
                .and_then(read_bounded)
                .with_context(|| format!("cannot read the token from {}", path.display())),
            Self::Stdin => read_bounded(std::io::stdin().lock()).context("cannot read the token from stdin"),
        };
        text.map(|text| without_scheme(text.trim()).to_owned())
            .map_err(|error| Failure::usage(format!("{error:#}")))
    }

    /// Reads and parses the token.
    pub(crate) fn token(&self) -> Result<Token, Failure> {
        let text = self.read()?;
        if text.is_empty() {
            return Err(Failure::usage(match self {
                Self::Text(_) => "the token is empty".to_owned(),
                Self::File(path) => format!("the token in {} is empty", path.display()),
                Self::Stdin => "the token on stdin is empty".to_owned(),
            }));
        }
        text.parse().map_err(|error| {
            Failure::usage(format!("--token: {error}")).hint("Pass the token itself, @FILE, or - for stdin")
        })
    }
}

/// The warning for a token with this `lifetime`, if the token is long-lived and expires soon. All times are Unix seconds.
pub(super) fn expiry_warning(lifetime: &Range<i64>, now: i64) -> Option<String> {
    let left = lifetime.end.saturating_sub(now);
    if !is_long_lived(lifetime) || !(1..=NOTICE_SECONDS).contains(&left) {
        return None;
    }
    let left = short(left.unsigned_abs());
    Some(format!(
        "warning: your token expires in {left}; an admin can issue a new one with `p2pctl token issue`"
    ))
}

/// `text` without a leading `Bearer `, since a token may be copied from a header.
fn without_scheme(text: &str) -> &str {
    let split = text.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    split.map_or(text, |(_, token)| token.trim_start())
}

fn read_bounded(from: impl Read) -> anyhow::Result<String> {
    let mut text = String::new();
    let read = text::reader(from).take(MAX_BYTES + 1).read_to_string(&mut text)?;
    anyhow::ensure!(read as u64 <= MAX_BYTES, "it is larger than {MAX_BYTES} bytes");
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_for_more_than_a_week_warns_in_its_last_three_days() {
        for (days, days_left, warns) in
            [(30, 4, false), (30, 3, true), (8, 1, true), (7, 1, false), (30, 0, false)]
        {
            let warning = expiry_warning(&(0..days * DAY), (days - days_left) * DAY);
            assert_eq!(warning.is_some(), warns, "{days_left} of {days} days left");
        }
    }

    #[test]
    fn a_token_comes_from_the_line_or_a_file_and_is_never_printed() {
        let source = |text: &str| text.parse::<TokenSource>().expect("any text does");
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("token");
        std::fs::write(&file, "a.b.c\n").expect("written");
        assert_eq!(source(&format!("@{}", file.display())).read().as_deref(), Ok("a.b.c"));
        assert_eq!(source("x.y.z").read().as_deref(), Ok("x.y.z"));
        assert_eq!(format!("{:?}", source("x.y.z")), "Text(..)");
        assert_eq!(source("-"), TokenSource::Stdin);
        for bad in ["@/no/such/file", "a b", ""] {
            assert_eq!(source(bad).token().expect_err(bad).exit, crate::error::Exit::Usage);
        }
    }
}
