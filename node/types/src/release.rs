//! Which releases may be members of one cluster.

/// The previous release. A cluster upgrades node by node only from that release, so a node refuses older members.
pub const OLDEST_MEMBER: &str = "0.11.0";

/// Whether a node of `version` is older than [`OLDEST_MEMBER`]. A version that cannot be read is too old.
pub fn is_too_old(version: &str) -> bool {
    match (numbers(version), numbers(OLDEST_MEMBER)) {
        (Some(theirs), Some(oldest)) => theirs < oldest,
        (None, _) | (_, None) => true,
    }
}

/// The major, minor and patch number. A suffix such as `-rc1` or `+build` is ignored.
fn numbers(version: &str) -> Option<(u64, u64, u64)> {
    let release = version.split(['-', '+']).next()?;
    let (major, rest) = release.split_once('.')?;
    let (minor, patch) = rest.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?, patch.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        let own = env!("CARGO_PKG_VERSION");
        for version in [OLDEST_MEMBER, own, "0.11.1", "0.100.0", "1.0.0", "0.12.0-rc1", "0.11.0+build.7"] {
            assert!(!is_too_old(version), "{version}");
        }
        for version in ["0.10.0", "0.10.99", "0.9.0", "0.10.0+0.12.0"] {
            assert!(is_too_old(version), "{version}");
        }
    }

    #[test]
    fn a_version_that_cannot_be_read_is_too_old() {
        for version in ["", "next", "1", "1.0", "1.0.0.0", "1.0.x", "v1.0.0", "-1.0.0"] {
            assert!(is_too_old(version), "{version}");
        }
    }
}
