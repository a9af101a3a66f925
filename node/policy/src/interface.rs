//! The names of bridges, by which the policy knows containers.

use std::{fmt, str::FromStr};

/// The longest name of an interface in Linux.
const NAME_MAX: usize = 15;
/// The bridges of the default networks of Docker and Podman.
const DEFAULT_BRIDGES: [&str; 4] = ["docker0", "docker_gwbridge", "podman0", "cni-podman0"];
/// Podman names a bridge by one of these and the lowest free number.
const NUMBERED_BRIDGES: [&str; 2] = ["podman", "cni-podman"];

/// Why a text is no [`InterfaceGlob`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected the name of a bridge, such as br-shop: up to {NAME_MAX} letters, digits, '-', '_' and '.', and perhaps a * at the end"
)]
pub struct InvalidInterface;

/// The name of an interface, or the start of such names followed by `*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceGlob(Box<str>);

impl InterfaceGlob {
    /// Whether it matches the interface `name`.
    pub(crate) fn matches(&self, name: &str) -> bool {
        match self.0.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => *self.0 == *name,
        }
    }

    /// Whether some name matches both.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.matches(other.0.trim_end_matches('*')) || other.matches(self.0.trim_end_matches('*'))
    }

    /// Why the glob does not reliably stand for the containers of one project, with the remedy; `None` if there is no known
    /// reason.
    pub fn objection(&self) -> Option<&'static str> {
        if self.is_made_up_by_docker() {
            Some(
                "Docker makes up this name anew at each `compose up`; name the bridge with the network's option \
                 com.docker.network.bridge.name, and run `compose down` before the next `up`",
            )
        } else if self.covers_names_made_up_by_docker() {
            Some(
                "this also matches names that Docker makes up for other projects; end the name with a hyphen, as in br-db-*",
            )
        } else if DEFAULT_BRIDGES.iter().any(|name| self.matches(name)) {
            Some(
                "all containers without a network of their own share this bridge; give the project a network with a named bridge",
            )
        } else if self.is_numbered_by_podman() {
            Some(
                "Podman gives this name to the next new network once it is free; name the bridge with `podman network create \
                 --interface-name`",
            )
        } else {
            None
        }
    }

    /// Whether it is `br-` and 12 hexadecimal digits.
    fn is_made_up_by_docker(&self) -> bool {
        let Some(id) = self.0.strip_prefix("br-") else { return false };
        id.len() == 12 && is_lower_hex(id)
    }

    /// Whether the glob ends with a star, and a name that Docker makes up could begin with the text before the star.
    fn covers_names_made_up_by_docker(&self) -> bool {
        let Some(start) = self.0.strip_suffix('*') else { return false };
        "br-".starts_with(start) || start.strip_prefix("br-").is_some_and(is_lower_hex)
    }

    fn is_numbered_by_podman(&self) -> bool {
        let name = self.0.trim_end_matches('*');
        let mut suffixes = NUMBERED_BRIDGES.into_iter().filter_map(|prefix| name.strip_prefix(prefix));
        suffixes.any(|suffix| suffix.parse::<u32>().is_ok())
    }
}

fn is_lower_hex(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl FromStr for InterfaceGlob {
    type Err = InvalidInterface;
    fn from_str(text: &str) -> Result<Self, InvalidInterface> {
        let literal = text.strip_suffix('*').unwrap_or(text);
        let is_name = (1..=NAME_MAX).contains(&literal.len())
            && !literal.starts_with('-')
            && literal.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if is_name { Ok(Self(text.into())) } else { Err(InvalidInterface) }
    }
}

impl fmt::Display for InterfaceGlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn two_overlap_exactly_if_some_name_matches_both(one in "[ab]{1,3}\\*?", other in "[ab]{1,3}\\*?") {
            let globs: [InterfaceGlob; 2] = [one, other].map(|text| text.parse().unwrap());
            let name = |bits: u8| (0..bits.ilog2()).map(|at| if bits >> at & 1 == 0 { 'a' } else { 'b' }).collect::<String>();
            let is_shared = (2..32).map(name).any(|name| globs.iter().all(|glob| glob.matches(&name)));
            prop_assert_eq!(globs[0].overlaps(&globs[1]), is_shared);
        }
    }

    #[test]
    fn only_names_that_other_projects_may_get_are_objected_to() {
        let objection = |text: &str| text.parse::<InterfaceGlob>().unwrap().objection();
        for shared in [
            "br-0123456789ab",
            "br-db*",
            "br-*",
            "b*",
            "docker0",
            "podman*",
            "podman1",
            "podman2*",
            "cni-podman0",
            "cni-podman12",
            "docker_gwbridge",
        ] {
            assert!(objection(shared).is_some(), "{shared}");
        }
        for own in ["br-db", "br-db-*", "br-shop*", "podman-shop"] {
            assert_eq!(objection(own), None, "{own}");
        }
    }

    #[test]
    fn a_star_needs_a_literal_prefix() {
        for wrong in ["", "*", "*shop", "br-*-a", "br-**", "br shop", "br;x", "-br", "br-0123456789abc"] {
            assert_eq!(wrong.parse::<InterfaceGlob>(), Err(InvalidInterface), "{wrong}");
        }
    }
}
