//! Parts of the messages that tell a user what to do.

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

/// The first few of `items`, and the number of the others.
pub fn first_few(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let mut items = items.into_iter();
    let named: Vec<String> = items.by_ref().take(NAMED_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
