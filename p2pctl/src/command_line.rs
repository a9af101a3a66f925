//! The command line as the user has typed it, from which a stop derives the commands that it offers.

use crate::output::quoted;
use std::fmt;

/// The arguments of p2pctl.
#[derive(Clone, Debug)]
pub(crate) struct CommandLine {
    /// The arguments before `--`.
    arguments: Vec<String>,
    /// `--` and what follows it, such as the command of a deploy.
    trailing: Vec<String>,
}

impl CommandLine {
    /// The command line of this process.
    pub(crate) fn current() -> Self {
        Self::new(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()))
    }

    /// A command line of `words`, which do not include the program's name.
    pub(crate) fn new(words: impl IntoIterator<Item = String>) -> Self {
        let mut arguments: Vec<String> = words.into_iter().collect();
        let end = arguments.iter().position(|word| word == "--").unwrap_or(arguments.len());
        let trailing = arguments.split_off(end);
        hide_token(&mut arguments);
        Self { arguments, trailing }
    }

    /// Whether the line has `flag`, such as `--lease`.
    pub(crate) fn has(&self, flag: &str) -> bool {
        self.arguments.iter().any(|word| word == flag || has_attached_value(word, flag))
    }

    /// Appends a flag that takes no value.
    pub(crate) fn add_switch(&mut self, flag: &str) {
        self.arguments.push(flag.to_owned());
    }

    /// Appends `flag` with its `value`.
    pub(crate) fn add(&mut self, flag: &str, value: &str) {
        self.arguments.extend([flag.to_owned(), value.to_owned()]);
    }

    /// Removes `flag` and its value.
    pub(crate) fn remove(&mut self, flag: &str) {
        let mut words = std::mem::take(&mut self.arguments).into_iter();
        while let Some(word) = words.next() {
            if word == flag {
                words.next();
            } else if !has_attached_value(&word, flag) {
                self.arguments.push(word);
            }
        }
    }

    /// Removes `flag`, which takes no value.
    pub(crate) fn remove_switch(&mut self, flag: &str) {
        self.arguments.retain(|word| word != flag);
    }

    /// Gives `flag` this `value`, in place of any other.
    pub(crate) fn set(&mut self, flag: &str, value: &str) {
        self.remove(flag);
        self.add(flag, value);
    }
}

/// Replaces an access token with a placeholder, because an offered command may end up in a job's log.
fn hide_token(arguments: &mut [String]) {
    let is_secret = |value: &str| value != "-" && !value.starts_with('@');
    let mut follows_flag = false;
    for word in arguments {
        if follows_flag && is_secret(word) {
            "TOKEN".clone_into(word);
        } else if word.strip_prefix("--token=").is_some_and(is_secret) {
            "--token=TOKEN".clone_into(word);
        }
        follows_flag = word == "--token";
    }
}

/// Whether `word` is `FLAG=VALUE`.
fn has_attached_value(word: &str, flag: &str) -> bool {
    word.split_once('=').is_some_and(|(name, _)| name == flag)
}

/// The command, quoted for a shell.
impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("p2pctl")?;
        for word in self.arguments.iter().chain(&self.trailing) {
            // Only the value of NAME=VALUE may need quotes.
            match word.split_once('=') {
                Some((name, value)) if quoted(name) == name => write!(f, " {name}={}", quoted(value))?,
                _ => write!(f, " {}", quoted(word))?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_not_repeated() {
        let words = "--token secret --token=secret --token @file --token - policy get";
        assert_eq!(
            CommandLine::new(words.split(' ').map(str::to_owned)).to_string(),
            "p2pctl --token TOKEN --token=TOKEN --token @file --token - policy get"
        );
    }

    #[test]
    fn flags_change_only_before_the_separator() {
        let words = "services deploy shop.* --wait=1m --node a -- run --wait --all";
        let mut line = CommandLine::new(words.split(' ').map(str::to_owned));
        assert!(line.has("--wait") && line.has("--node") && !line.has("--all"));
        line.remove("--node");
        line.set("--wait", "2m");
        line.add("--label", "site=a b");
        assert_eq!(
            line.to_string(),
            "p2pctl services deploy 'shop.*' --wait 2m --label site='a b' -- run --wait --all"
        );
    }
}
