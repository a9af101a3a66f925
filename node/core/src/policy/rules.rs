//! A list in which the first entry that matches a method decides, with an index: a lookup costs the same for any length.

use crate::{Scope, scope::MethodGlob};
use std::collections::HashMap;

/// Entries, each for some methods of user services.
#[derive(Clone, Debug)]
pub struct Rules<T> {
    entries: Vec<T>,
    /// The first entry that names each method, service and package. Their order is never seen.
    methods: HashMap<Box<str>, usize>,
    services: HashMap<Box<str>, usize>,
    packages: HashMap<Box<str>, usize>,
    all: Option<usize>,
}

impl<T> Default for Rules<T> {
    fn default() -> Self {
        let empty = HashMap::new;
        Self { entries: Vec::new(), methods: empty(), services: empty(), packages: empty(), all: None }
    }
}

impl<T> Rules<T> {
    /// Appends an entry.
    pub fn push(&mut self, methods: &Scope, entry: T) {
        let at = self.entries.len();
        self.entries.push(entry);
        for glob in methods.globs().iter().map(ToString::to_string) {
            match (glob.strip_suffix("/*"), glob.strip_suffix(".*")) {
                (Some(service), _) => self.services.entry(service.into()).or_insert(at),
                (_, Some(package)) => self.packages.entry(package.into()).or_insert(at),
                _ if glob == "*" => self.all.get_or_insert(at),
                _ => self.methods.entry(glob.as_str().into()).or_insert(at),
            };
        }
    }

    /// The first entry for `path`, a method of a user service such as `shop.Orders/Get`.
    pub fn find(&self, path: &str) -> Option<&T> {
        if self.entries.is_empty() {
            return None;
        }
        let (service, _) = path.split_once('/')?;
        let packages = service.match_indices('.').filter_map(|(dot, _)| self.packages.get(&service[..dot]));
        let found = [self.methods.get(path), self.services.get(service), self.all.as_ref()];
        found.into_iter().flatten().chain(packages).min().map(|at| &self.entries[*at])
    }

    /// The first entry that matches all that `glob` does.
    pub fn covering(&self, glob: &MethodGlob) -> Option<&T> {
        // No service or method is named `*`, so only entries that are at least as wide match it.
        let glob = glob.to_string();
        self.find(&if glob.contains('/') { glob } else { glob + "/*" })
    }

    /// All entries, in order.
    pub fn entries(&self) -> &[T] {
        &self.entries
    }
}
