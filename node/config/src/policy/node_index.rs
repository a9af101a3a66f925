//! Finds the entries of a policy that may share a node, without comparing every pair of their patterns.
//!
//! A pattern's *head* is its text before the first star, and its *tail* is the text after the last star. Two patterns can match
//! the same name only if one head begins with the other, and one tail ends with the other.

use p2p_policy::NameGlob;
use std::collections::BTreeMap;

/// Patterns of nodes, each with the entry that *owns* it.
#[derive(Debug)]
pub(super) struct NodeIndex<T> {
    patterns: Vec<(NameGlob, T)>,
    /// The positions in `patterns`, by head.
    by_head: BTreeMap<Vec<u8>, Vec<usize>>,
    /// The positions in `patterns`, by reversed tail.
    by_tail: BTreeMap<Vec<u8>, Vec<usize>>,
}

impl<T> Default for NodeIndex<T> {
    fn default() -> Self {
        Self { patterns: Vec::new(), by_head: BTreeMap::new(), by_tail: BTreeMap::new() }
    }
}

impl<T: Clone> NodeIndex<T> {
    pub(super) fn insert(&mut self, nodes: &[NameGlob], owner: &T) {
        for glob in nodes {
            let position = self.patterns.len();
            self.by_head.entry(head(glob)).or_default().push(position);
            self.by_tail.entry(reversed_tail(glob)).or_default().push(position);
            self.patterns.push((glob.clone(), owner.clone()));
        }
    }

    /// The owner of some pattern that overlaps one of `nodes`. `is_wanted` gets the pattern of `nodes`, the indexed pattern and
    /// its owner, and may reject them.
    pub(super) fn find(
        &self,
        nodes: &[NameGlob],
        is_wanted: impl Fn(&NameGlob, &NameGlob, &T) -> bool,
    ) -> Option<&T> {
        for glob in nodes {
            for (other, owner) in self.candidates(glob) {
                if glob.overlaps(other) && is_wanted(glob, other, owner) {
                    return Some(owner);
                }
            }
        }
        None
    }

    /// The number of patterns that cover `glob`.
    pub(super) fn count_covering(&self, glob: &NameGlob) -> usize {
        self.candidates(glob).filter(|(other, _)| other.covers(glob)).count()
    }

    /// All patterns that overlap `glob`, and perhaps others.
    fn candidates(&self, glob: &NameGlob) -> impl Iterator<Item = &(NameGlob, T)> {
        let head = head(glob);
        let tail = reversed_tail(glob);
        // The longer end rules out more patterns.
        let positions = if head.len() >= tail.len() {
            related(&self.by_head, head)
        } else {
            related(&self.by_tail, tail)
        };
        positions.flatten().map(|position| &self.patterns[*position])
    }
}

/// The values whose keys are a prefix of `key`, or begin with `key`.
pub(super) fn related<V>(map: &BTreeMap<Vec<u8>, V>, key: Vec<u8>) -> impl Iterator<Item = &V> {
    let shorter: Vec<&V> = (0..key.len()).filter_map(|length| map.get(&key[..length])).collect();
    let longer = map.range(key.clone()..).take_while(move |(other, _)| other.starts_with(&key));
    shorter.into_iter().chain(longer.map(|(_, value)| value))
}

/// The text of `pattern` before its first star.
pub(super) fn head(pattern: &impl ToString) -> Vec<u8> {
    pattern.to_string().bytes().take_while(|byte| *byte != b'*').collect()
}

fn reversed_tail(glob: &NameGlob) -> Vec<u8> {
    glob.to_string().bytes().rev().take_while(|byte| *byte != b'*').collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_finds_every_overlap() {
        let globs =
            ["*", "w*", "web-*", "web-1", "web-10", "*-1", "*1", "w*1", "*e*", "db-*", "d*-10", "db-1"];
        let globs = globs.map(|text| text.parse::<NameGlob>().unwrap());
        let mut index = NodeIndex::default();
        for glob in &globs {
            index.insert(std::slice::from_ref(glob), glob);
        }
        for glob in &globs {
            for other in &globs {
                let found = index.find(std::slice::from_ref(glob), |_, _, owner| owner == other);
                assert_eq!(found.is_some(), glob.overlaps(other), "{glob} {other}");
            }
            assert_eq!(index.count_covering(glob), globs.iter().filter(|other| other.covers(glob)).count());
        }
    }

    #[test]
    fn a_search_skips_unrelated_patterns() {
        let mut index = NodeIndex::default();
        for number in 0..1000 {
            index.insert(&[format!("web{number}-*").parse().unwrap()], &number);
        }
        assert_eq!(index.candidates(&"web7-1".parse().unwrap()).count(), 1);
    }
}
