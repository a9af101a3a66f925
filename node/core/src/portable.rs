//! Globs in certificates and tokens, in a form that nodes up to 0.2.0 can parse.
//!
//! Those refuse a whole credential if one of its globs has a hyphen. Escaped, the glob names a service that does not exist for them,
//! and an older coordinator keeps it when it renews the certificate.

use crate::method::{is_hyphenated, is_reserved};

/// The made-up package in which escaped globs lie.
const PACKAGE: &str = "_hyphenated.";

/// A reserved name is never escaped: wildcards cover the escaped form, and must not come to cover a right.
fn needs_escape(glob: &str) -> bool {
    is_hyphenated(glob) && !is_reserved(glob)
}

/// `glob` without hyphens; unchanged if it has none, or lies in the reserved package.
pub fn escape(glob: &str) -> String {
    if needs_escape(glob) {
        format!("{PACKAGE}{}", glob.replace('_', "_u").replace('-', "_h"))
    } else {
        glob.to_owned()
    }
}

/// The reverse of [`escape`].
pub fn unescape(glob: &str) -> String {
    let Some(escaped) = glob.strip_prefix(PACKAGE) else { return glob.to_owned() };
    let plain = escaped.replace("_h", "-").replace("_u", "_");
    if needs_escape(&plain) { plain } else { glob.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn an_escaped_glob_has_no_hyphen_and_reads_back(glob in "[hu_][hu_-]{0,8}[hu_]/([*]|M-SEARCH)") {
            let escaped = escape(&glob);
            assert!(!is_hyphenated(&escaped) && escaped.parse::<crate::Scope>().is_ok());
            assert_eq!(unescape(&escaped), glob);
        }
    }
}
