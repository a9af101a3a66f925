//! An index of the globs in the rules, so that a lookup for one service does not read all rules.

use p2p_types::scope::MethodGlob;
use std::collections::BTreeMap;

/// The globs of all rules, by the prefix of the paths that they match: `a.b.`, `a.b.C/` or `a.b.C/D`.
#[derive(Debug, Default)]
pub(super) struct GlobIndex {
    by_prefix: BTreeMap<String, FirstUse>,
}

/// Where a glob occurs first.
#[derive(Debug)]
struct FirstUse {
    glob: MethodGlob,
    /// The index of the rule.
    rule: usize,
    /// The glob's position among the globs of that rule.
    position: usize,
}

fn prefix_of(glob: &MethodGlob) -> String {
    glob.to_string().trim_end_matches('*').to_owned()
}

impl GlobIndex {
    /// Indexes the methods of each rule.
    pub(super) fn new(rules: &[Vec<MethodGlob>]) -> Self {
        let mut index = BTreeMap::new();
        for (rule, globs) in rules.iter().enumerate() {
            for (position, glob) in globs.iter().enumerate() {
                index.entry(prefix_of(glob)).or_insert_with(|| FirstUse {
                    glob: glob.clone(),
                    rule,
                    position,
                });
            }
        }
        Self { by_prefix: index }
    }

    /// The index of the first rule that matches all of `methods`.
    pub(super) fn rule_of(&self, methods: &MethodGlob) -> Option<usize> {
        let prefix = prefix_of(methods);
        // The prefix of a wider glob is a prefix of this one.
        let wider = (0..=prefix.len()).filter_map(|length| self.by_prefix.get(prefix.get(..length)?));
        wider.filter(|first_use| first_use.glob.covers(methods)).map(|first_use| first_use.rule).min()
    }

    /// The globs within `methods` whose rules come before the rule of `methods`, in the order of the rules.
    pub(super) fn narrower(&self, methods: &MethodGlob) -> Vec<&MethodGlob> {
        let prefix = prefix_of(methods);
        let own_rule = self.rule_of(methods).unwrap_or(usize::MAX);
        let mut narrower = Vec::new();
        for (other, first_use) in self.by_prefix.range(prefix.clone()..) {
            if !other.starts_with(&prefix) {
                break;
            }
            if first_use.rule < own_rule && methods.covers(&first_use.glob) {
                narrower.push(first_use);
            }
        }
        narrower.sort_by_key(|first_use| (first_use.rule, first_use.position));
        narrower.into_iter().map(|first_use| &first_use.glob).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_finds_what_reading_all_rules_does() {
        let globs =
            ["*", "a.*", "a.b.*", "a.b/*", "a.B/*", "a.b/C", "a.b/Cd", "a.b.C/*", "ab/*", "p2p.v1.S/*"];
        let globs = globs.map(|text| text.parse::<MethodGlob>().unwrap());
        for number in 0..globs.len().pow(4) {
            let digit = |place: u32| globs[number / globs.len().pow(place) % globs.len()].clone();
            let rules = [vec![digit(0), digit(1)], vec![digit(2)], vec![digit(3)]];
            let index = GlobIndex::new(&rules);
            for methods in &globs {
                let rule = rules.iter().position(|rule| rule.iter().any(|glob| glob.covers(methods)));
                let mut narrower = Vec::new();
                for glob in rules[..rule.unwrap_or(rules.len())].iter().flatten() {
                    if methods.covers(glob) && !narrower.contains(&glob) {
                        narrower.push(glob);
                    }
                }
                assert_eq!((index.rule_of(methods), index.narrower(methods)), (rule, narrower), "{rules:?}");
            }
        }
    }
}
