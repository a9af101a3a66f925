//! "Did you mean": the known name that is nearest to an unknown name.

/// Limit on the character pairs compared per search, some milliseconds' worth: enough for a thousand names of usual length.
/// The number and length of the names come from untrusted input.
const PAIRS_MAX: usize = 2_000_000;

/// The candidate nearest to `name` by Damerau-Levenshtein distance, if it is near enough to be what was meant: within a
/// third of the name's length, or 2 if that is more. Ties go to the first candidate. If there are very many, only the first
/// candidates are considered.
pub fn nearest<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let length = name.chars().count();
    let limit = (length / 3).max(2);
    let mut pairs = 0;
    let mut best = None;
    let mut best_distance = limit + 1;
    for candidate in candidates {
        let characters = candidate.chars().count();
        // The distance is at least the difference in length.
        if characters.abs_diff(length) > limit {
            continue;
        }
        pairs += characters * length;
        if pairs > PAIRS_MAX {
            break;
        }
        let distance = strsim::damerau_levenshtein(name, candidate);
        if distance < best_distance {
            best = Some(candidate);
            best_distance = distance;
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::nearest;

    #[test]
    fn a_typo_finds_its_name_and_nonsense_finds_none() {
        let keys = ["node_id", "port", "zone"];
        assert_eq!(nearest("node_ip", keys), Some("node_id"));
        assert_eq!(nearest("prot", keys), Some("port"));
        assert_eq!(nearest("completely_different", keys), None);
    }

    #[test]
    fn a_search_among_many_long_names_comes_to_an_end() {
        let (name, other) = ("a".repeat(250), "b".repeat(250));
        let mut looked_at = 0;
        let names = [other.as_str(); 1000].into_iter().inspect(|_| looked_at += 1);
        assert_eq!(nearest(&name, names), None);
        assert!(looked_at < 100, "{looked_at} names of 250 characters");
    }
}
