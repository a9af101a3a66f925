//! Credentials that are set but empty, as in a CI job whose secret is missing.

use super::TokenSource;
use crate::{cli::GlobalOptions, error::Failure};

/// Fails if a flag or a variable names an empty credential. Otherwise the command would run as somebody else: as the admin of a
/// context, or as the Unix user at this host's socket. Files are checked when they are read.
pub(crate) fn refuse_empty_credentials(global: &GlobalOptions) -> Result<(), Failure> {
    let is_blank = matches!(&global.token, Some(TokenSource::Text(text)) if text.trim().is_empty());
    if is_blank && global.token_is_flag() {
        return Err(Failure::usage("--token is empty").hint("Pass the token itself, @FILE, or - for stdin"));
    }
    // The parser treats an empty variable as unset, so a variable that exists but has given no value is empty.
    let variables = [
        ("P2PCTL_TOKEN", global.token.is_some() && !is_blank),
        ("P2PCTL_CERT", global.cert.is_some()),
        ("P2PCTL_KEY", global.key.is_some()),
    ];
    for (name, has_value) in variables {
        if !has_value && std::env::var_os(name).is_some() {
            return Err(Failure::usage(format!("{name} is set, but empty"))
                .hint(&format!("In a job, check its secret. To use other credentials, run `unset {name}`")));
        }
    }
    Ok(())
}
