//! Prints text without the keys and passwords in it.
//!
//! No URL parser can do this: what errors quote is mostly invalid, such as a password with an unescaped `/`.

use std::fmt;

/// No URL may contain `<`, so redacted output is refused as input.
const MARK: &str = "<redacted>";
/// What precedes a secret in a connection string.
const KEYWORDS: [&str; 6] = ["password=", "pwd=", "secret=", "token=", "apikey=", "api_key="];
/// How join tokens and access tokens begin.
const TOKEN_PREFIXES: [&str; 2] = ["p2pjoin", "eyJ"];
/// Every token is longer.
const TOKEN_MIN: usize = 40;

/// A URL or other value that may hold a secret. `Display` and `Debug` omit user information, queries and tokens.
#[derive(Clone, PartialEq, Eq)]
pub struct Redacted<T>(T);

impl<T: AsRef<str>> Redacted<T> {
    /// Wraps one value, which need not be valid.
    pub fn new(value: T) -> Self {
        Self(value)
    }

    /// The whole value, to use or store.
    pub fn expose(&self) -> &str {
        self.0.as_ref()
    }
}

impl<T: AsRef<str>> fmt::Display for Redacted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.expose();
        let end = secret_tail(text).unwrap_or(text.len());
        let tail = if end < text.len() { MARK } else { "" };
        match user_info(text) {
            // A password with `?` looks like a query with `@`, so neither side is safe.
            Some(user) if end <= user.end => write!(f, "{}{MARK}", &text[..user.start.min(end)]),
            Some(user) => write!(f, "{}{MARK}{}{tail}", &text[..user.start], &text[user.end..end]),
            None => write!(f, "{}{tail}", &text[..end]),
        }
    }
}

impl<T: AsRef<str>> fmt::Debug for Redacted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}

/// Where the user and the password of a URL are, with or without a scheme.
fn user_info(text: &str) -> Option<std::ops::Range<usize>> {
    let (before, host) = text.rsplit_once('@')?;
    let start = match before.split_once("://") {
        Some((_, path)) if path.starts_with('/') => return None,
        Some((scheme, _)) => scheme.len() + "://".len(),
        // Without a scheme, only `user:password@host:port` or `…@host/path` has user information: an instance, a mail address and
        // the path of a socket may have an `@`, too.
        None if before.contains(':') && has_port_or_path(host) && !before.contains("unix:") => 0,
        None => return None,
    };
    Some(start..before.len())
}

/// Whether `text` is a host followed by a port or a path. A plain number is no host: it is an id, as in GitHub's
/// subject `repo:acme@12/shop@34:ref:refs/heads/main`.
fn has_port_or_path(text: &str) -> bool {
    text.split_once([':', '/']).is_some_and(|(host, _)| host.parse::<u64>().is_err())
}

/// The offset from which everything may be secret.
fn secret_tail(text: &str) -> Option<usize> {
    [after_keyword(text), token_start(text), query_start(text)].into_iter().flatten().min()
}

/// The offset after the first of [`KEYWORDS`], in any letter case.
fn after_keyword(text: &str) -> Option<usize> {
    let lower = text.to_ascii_lowercase();
    KEYWORDS.iter().filter_map(|keyword| Some(lower.find(keyword)? + keyword.len())).min()
}

/// The offset of the first token: one of [`TOKEN_PREFIXES`] that begins a long run of encoded characters.
fn token_start(text: &str) -> Option<usize> {
    let is_encoded = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    let is_long =
        |start: &usize| text[*start..].bytes().take(TOKEN_MIN).filter(is_encoded).count() == TOKEN_MIN;
    let starts = TOKEN_PREFIXES.iter().flat_map(|prefix| text.match_indices(prefix));
    starts.map(|(start, _)| start).filter(is_long).min()
}

/// The offset after the `?`, `#` or `;` that ends the path of a URL.
fn query_start(text: &str) -> Option<usize> {
    let url = text.find([':', '/'])?;
    let separator = text[url..].find(['?', '#', ';'])?;
    Some(url + separator + 1)
}

/// Redacts each word of a finished message, such as a library's error. A URL in quotes is treated as one word.
pub fn message(text: &str) -> String {
    let mut redacted = String::new();
    let mut rest = text;
    while let Some(word) = rest.split_inclusive(char::is_whitespace).next() {
        let length = closing_quote(word, rest).unwrap_or(0).max(word.len());
        let (word, after) = rest.split_at(length);
        let value = word.trim_end().trim_end_matches(['"', '\'', '`', ')', ']', '}', ',', '.', ':', ';']);
        redacted += &Redacted(value).to_string();
        redacted += &word[value.len()..];
        rest = after;
    }
    redacted
}

/// If `word`, the first of `text`, opens a URL in quotes: the offset at which the quotes close, or else the line ends.
fn closing_quote(word: &str, text: &str) -> Option<usize> {
    let quote = word.chars().next()?;
    if !matches!(quote, '"' | '\'') || !word.contains("://") {
        return None;
    }
    Some(text[1..].find([quote, '\n'])? + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_message_keeps_all_but_its_secrets() {
        let plain = "write http://HOST:PORT; is it a.B@blue, token:ada@example.com or unix:/run/user@1/s?\n";
        assert_eq!(message(plain), plain);
        let subject = "sub \"repo:acme@12/shop@34:ref:refs/heads/main\"";
        assert_eq!(message(subject), subject);
        let redacted = message("no response (http://ada:pw@db:1/up?k=v), retrying");
        assert_eq!(redacted, "no response (http://<redacted>@db:1/up?<redacted>), retrying");
        assert_eq!(message(&redacted), redacted);
        assert_eq!(message(&format!("found 'p2pjoin1.{}'", "A".repeat(TOKEN_MIN))), "found '<redacted>'");
    }

    #[test]
    fn a_short_word_that_begins_like_a_token_hides_no_later_token() {
        let value = format!("eyJ/eyJ{}", "A".repeat(TOKEN_MIN));
        assert_eq!(Redacted::new(value).to_string(), "eyJ/<redacted>");
    }

    proptest! {
        #[test]
        fn no_part_of_a_secret_is_printed(secret in "Z[Z@/?#:;=&'é ]{0,8}Z") {
            for value in [
                format!("postgres://ada:{secret}@db/orders?key={secret}"),
                format!("https://{secret}@db"),
                format!("db:80/up?{secret}"),
                format!("host=db Password={secret}"),
            ] {
                let printed = format!("{0} {0:?}", Redacted::new(&value));
                prop_assert!(!printed.contains('Z'), "{} as {}", value, printed);
            }
        }
    }
}
