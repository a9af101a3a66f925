//! A list in which the first entry that matches a method decides, with an index: a lookup costs the same for any length.

use crate::{Scope, scope::MethodGlob};
use foldhash::HashMap;
use std::collections::BTreeSet;

/// Entries, each for some methods of user services.
#[derive(Clone, Debug)]
pub struct Rules<T> {
    entries: Vec<T>,
    /// By the start of the paths that a glob matches (`a.b.`, `a.b.C/`, `a.b.C/D`), in lower case: each spelling of it, with
    /// its first entry. The order of the map is never seen.
    index: HashMap<Box<str>, Vec<(Box<str>, usize)>>,
    /// The lengths of those starts, so that a lookup tries no others.
    lengths: Vec<usize>,
}

impl<T> Default for Rules<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), index: HashMap::default(), lengths: Vec::new() }
    }
}

/// The entries for one method.
#[derive(Debug)]
pub struct Matches<'a, T> {
    /// The first one that matches it.
    pub exact: Option<&'a T>,
    /// Those before it that spell the method in another letter case, in order. Servers such as ASP.NET Core ignore case, so
    /// the call may run the method that they mean.
    pub other_case: Vec<&'a T>,
}

impl<T> Rules<T> {
    /// Appends an entry.
    pub fn push(&mut self, methods: &Scope, entry: T) {
        let at = self.entries.len();
        self.entries.push(entry);
        for glob in methods.globs().iter().map(ToString::to_string) {
            let start = glob.trim_end_matches('*');
            if !self.lengths.contains(&start.len()) {
                self.lengths.push(start.len());
            }
            let spellings = self.index.entry(start.to_ascii_lowercase().into()).or_default();
            if spellings.iter().all(|(known, _)| **known != *start) {
                spellings.push((start.into(), at));
            }
        }
    }

    /// The entries for `path`, a method of a user service such as `shop.Orders/Get`.
    pub fn matches(&self, path: &str) -> Matches<'_, T> {
        if self.entries.is_empty() {
            return Matches { exact: None, other_case: Vec::new() };
        }
        let mut lower = smallvec::SmallVec::<[u8; 128]>::from_slice(path.as_bytes());
        lower.make_ascii_lowercase();
        let lower = str::from_utf8(&lower).expect("only ASCII letters have changed");
        let is_boundary = |end: &usize| {
            *end == path.len() || matches!(path.as_bytes().get(..*end), Some([] | [.., b'.' | b'/']))
        };
        let (mut exact, mut other_case) = (usize::MAX, Vec::new());
        for end in self.lengths.iter().copied().filter(is_boundary) {
            let spellings = self.index.get(&lower[..end]).map_or(&[][..], Vec::as_slice);
            // Whoever names both spellings tells them apart.
            match spellings.iter().find(|(start, _)| **start == path[..end]) {
                Some((_, at)) => exact = exact.min(*at),
                None => other_case.extend(spellings.iter().map(|(_, at)| *at)),
            }
        }
        other_case.retain(|at| *at < exact);
        other_case.sort_unstable();
        let other_case = other_case.into_iter().map(|at| &self.entries[at]).collect();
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

    /// The first entry that matches all that `glob` does.
    pub fn covering(&self, glob: &MethodGlob) -> Option<&T> {
        self.find(&glob.to_string())
    }

    /// The services and the patterns, such as `shop.*`, that entries name as a whole.
    pub fn services(&self) -> impl Iterator<Item = String> {
        self.index.values().flatten().filter_map(|(start, _)| match start.strip_suffix('/') {
            Some(service) => Some(service.to_owned()),
            None => start.ends_with('.').then(|| format!("{start}*")),
        })
    }

    /// What entries name, as the argument of a command: `shop.Orders`, `shop.Orders/Get` or `shop.*`. Sorted.
    pub fn names(&self) -> BTreeSet<String> {
        let starts = self.index.values().flatten().map(|(start, _)| &**start);
        let methods =
            starts.filter(|start| start.split_once('/').is_some_and(|(_, method)| !method.is_empty()));
        let with_services = methods.flat_map(|path| path.split('/').take(1).chain([path]));
        self.services().chain(with_services.map(str::to_owned)).collect()
    }

    pub(super) fn has_hyphens(&self) -> bool {
        self.index.keys().any(|start| crate::method::is_hyphenated(start))
    }

    /// All entries, in order.
    pub fn entries(&self) -> &[T] {
        &self.entries
    }
}
