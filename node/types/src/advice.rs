//! Parts of the messages that tell a user what to do.

use p2p_proto::v1::UpstreamInfo;

/// How many items of a list a message shows.
const NAMED_MAX: usize = 5;

/// `argument`, quoted for a shell, as part of a command that is suggested to the user.
pub fn quoted(argument: &str) -> String {
    let needs_no_quotes = |c: char| c.is_ascii_alphanumeric() || "/._-+:@%".contains(c);
    if !argument.is_empty() && argument.chars().all(needs_no_quotes) {
        return argument.to_owned();
    }
    format!("'{}'", argument.replace('\'', r"'\''"))
}

/// The URL of `upstream` as its operator wrote it. Its `url` has `tcp://` in place of a database's scheme. A valid URL has
/// neither a user nor a query, so it holds no secret.
pub fn declared_url(upstream: &UpstreamInfo) -> String {
    match upstream.url.strip_prefix("tcp://") {
        Some(address) if !upstream.database.is_empty() => format!("{}://{address}", upstream.database),
        Some(_) | None => upstream.url.clone(),
    }
}

/// The first few of `items`, and the number of the others.
pub fn first_few(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let mut items = items.into_iter();
    let named: Vec<String> = items.by_ref().take(NAMED_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
