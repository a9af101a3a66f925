//! Checks the name in a revocation against the coordinators' records. The revocation is in force by then, and stays so whatever
//! the check finds.

use super::records::Records;
use p2p_client::Connection;
use p2p_types::suggest::nearest;
use std::{collections::BTreeSet, time::Duration};

/// How long a revocation's report waits for the records.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(8);

/// Reads the records through the coordinator that has just revoked something. An error is the reason, for the user.
pub(crate) async fn read_records(connection: &Connection) -> Result<Records, String> {
    match tokio::time::timeout(RECORDS_TIMEOUT, connection.list_tokens()).await {
        Ok(Ok(lists)) => Ok(Records::merge(lists)),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_elapsed) => Err("no answer in time".to_owned()),
    }
}

/// One sentence for each gap in the `records`.
pub(crate) fn describe_gaps(records: &Result<Records, String>) -> Vec<String> {
    let records = match records {
        Ok(records) => records,
        Err(reason) => {
            return vec![format!(
                "The revocation is in force, but p2pctl could not read the records of tokens to check its name: {reason}"
            )];
        }
    };
    let mut gaps = Vec::new();
    if !records.silent.is_empty() {
        gaps.push(format!(
            "The records of {} could not be read. The revocation does not depend on them.",
            records.silent.join(", ")
        ));
    }
    if !records.incomplete.is_empty() {
        gaps.push(format!(
            "The records of {} are incomplete. The revocation does not depend on them.",
            records.incomplete.join(", ")
        ));
    }
    gaps
}

/// What the records say about a revoked name.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NameCheck {
    /// The records have the name, or could not be read.
    NoFinding,
    /// The records have neither the name nor a similar name.
    Unknown,
    /// The records lack the name, but have this similar name.
    Similar(String),
}

impl NameCheck {
    /// Looks for `name` among the `known` names.
    pub(crate) fn of(name: &str, known: &BTreeSet<String>) -> Self {
        if known.contains(name) {
            return Self::NoFinding;
        }
        let in_other_case = known.iter().map(String::as_str).find(|other| other.eq_ignore_ascii_case(name));
        match in_other_case.or_else(|| nearest(name, known.iter().map(String::as_str))) {
            Some(similar) => Self::Similar(similar.to_owned()),
            None => Self::Unknown,
        }
    }

    /// The name that the user may have meant.
    pub(crate) fn similar(&self) -> Option<&str> {
        match self {
            Self::Similar(name) => Some(name),
            Self::NoFinding | Self::Unknown => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_name_can_be_a_misspelling() {
        let known = BTreeSet::from(["dana".to_owned(), "dane".to_owned()]);
        assert_eq!(NameCheck::of("dane", &known), NameCheck::NoFinding);
        assert_eq!(NameCheck::of("billing", &known), NameCheck::Unknown);
        for misspelt in ["Dana", "DANA", "danna"] {
            assert_eq!(NameCheck::of(misspelt, &known).similar(), Some("dana"), "{misspelt}");
        }
    }

    #[test]
    fn each_gap_in_the_records_is_named() {
        assert!(describe_gaps(&Ok(Records::default())).is_empty());
        let records =
            Records { silent: vec!["c2".into()], incomplete: vec!["c3".into()], ..Records::default() };
        let gaps = describe_gaps(&Ok(records));
        assert!(gaps[0].contains("c2 could not be read") && gaps[1].contains("c3 are incomplete"));
        assert!(describe_gaps(&Err("refused".to_owned()))[0].ends_with(": refused"));
    }
}
