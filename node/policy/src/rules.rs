//! A list in which the first entry that matches a method decides, with an index: a lookup costs the same for any length.

use foldhash::HashMap;
use p2p_types::{Scope, scope::MethodGlob};
use std::collections::BTreeSet;

/// Entries, each for some methods of user services.
#[derive(Clone, Debug)]
pub struct Rules<T> {
    entries: Vec<T>,
    /// The spellings of each glob's prefix (`a.b.`, `a.b.C/`, `a.b.C/D`), by that prefix in lower case. No result depends on the
    /// order of the map.
    index: HashMap<Box<str>, Vec<Spelling>>,
    /// The lengths of the prefixes, so that a lookup tries no other lengths.
    lengths: Vec<usize>,
}

/// The prefix of the paths that a glob matches, in the letter case of an entry.
#[derive(Clone, Debug)]
struct Spelling {
    prefix: Box<str>,
    /// The index of the first entry that spells it so.
    entry: usize,
}

/// Whether the first `length` bytes of `path` could be the prefix of a glob: nothing, a package, a service or all of it.
fn is_boundary(path: &str, length: usize) -> bool {
    length == path.len() || matches!(path.as_bytes().get(..length), Some([] | [.., b'.' | b'/']))
}

impl<T> Default for Rules<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), index: HashMap::default(), lengths: Vec::new() }
    }
}

/// The entries for one method.
#[derive(Debug)]
pub(crate) struct Matches<'a, T> {
    /// The first entry that matches the method.
    pub exact: Option<&'a T>,
    /// The entries before `exact` that spell the method in another letter case, in order. Servers such as ASP.NET Core ignore
    /// case, so the call may run the method that they mean.
    pub other_case: Vec<&'a T>,
}

impl<T> Rules<T> {
    /// Appends an entry.
    pub fn push(&mut self, methods: &Scope, entry: T) {
        let position = self.entries.len();
        self.entries.push(entry);
        for glob in methods.globs().iter().map(ToString::to_string) {
            let prefix = glob.trim_end_matches('*');
            if !self.lengths.contains(&prefix.len()) {
                self.lengths.push(prefix.len());
            }
            let spellings = self.index.entry(prefix.to_ascii_lowercase().into()).or_default();
            if spellings.iter().all(|known| *known.prefix != *prefix) {
                spellings.push(Spelling { prefix: prefix.into(), entry: position });
            }
        }
    }

    /// The entries for `path`, a method of a user service such as `shop.Orders/Get`.
    pub(crate) fn matches(&self, path: &str) -> Matches<'_, T> {
        if self.entries.is_empty() {
            return Matches { exact: None, other_case: Vec::new() };
        }
        let mut lower = smallvec::SmallVec::<u8, 128>::from(path.as_bytes());
        lower.make_ascii_lowercase();
        let lower = str::from_utf8(&lower).expect("only ASCII letters have changed");
        // No entry has this index, and every entry comes before it.
        let mut exact = usize::MAX;
        let mut other_case = Vec::new();
        for &length in &self.lengths {
            if !is_boundary(path, length) {
                continue;
            }
            let Some(spellings) = self.index.get(&lower[..length]) else { continue };
            // If an entry has this exact spelling, the author distinguishes the spellings, so the other spellings do not apply.
            match spellings.iter().find(|spelling| *spelling.prefix == path[..length]) {
                Some(same) => exact = exact.min(same.entry),
                None => other_case.extend(spellings.iter().map(|spelling| spelling.entry)),
            }
        }
        other_case.retain(|position| *position < exact);
        other_case.sort_unstable();
        let other_case = other_case.into_iter().map(|position| &self.entries[position]).collect();
        Matches { exact: self.entries.get(exact), other_case }
    }

    /// The first entry that matches `path`.
    pub fn find(&self, path: &str) -> Option<&T> {
        self.matches(path).exact
    }

    /// The first entry that matches `path` in any letter case.
    pub fn find_in_any_case(&self, path: &str) -> Option<&T> {
        let Matches { exact, other_case } = self.matches(path);
        other_case.first().copied().or(exact)
    }

    /// The entries that apply to `path`: the entries for another letter case, and the first entry that matches exactly.
    pub fn find_all(&self, path: &str) -> impl Iterator<Item = &T> + use<'_, T> {
        let Matches { exact, other_case } = self.matches(path);
        other_case.into_iter().chain(exact)
    }

    /// The first entry that matches all that `glob` does.
    pub fn covering(&self, glob: &MethodGlob) -> Option<&T> {
        self.find(&glob.to_string())
    }

    /// The services and the patterns, such as `shop.*`, that entries name as a whole.
    pub fn services(&self) -> impl Iterator<Item = String> {
        self.prefixes().filter_map(|prefix| {
            if prefix.ends_with('.') {
                return Some(format!("{prefix}*"));
            }
            prefix.strip_suffix('/').map(str::to_owned)
        })
    }

    /// What entries name, as the argument of a command: `shop.Orders`, `shop.Orders/Get` or `shop.*`. Sorted.
    pub fn names(&self) -> BTreeSet<String> {
        let mut names: BTreeSet<String> = self.services().collect();
        for prefix in self.prefixes() {
            if let Some((service, method)) = prefix.split_once('/')
                && !method.is_empty()
            {
                names.insert(service.to_owned());
                names.insert(prefix.to_owned());
            }
        }
        names
    }

    fn prefixes(&self) -> impl Iterator<Item = &str> {
        self.index.values().flatten().map(|spelling| &*spelling.prefix)
    }

    /// All entries, in order.
    pub fn entries(&self) -> &[T] {
        &self.entries
    }
}
