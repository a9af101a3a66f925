//! Lists and reloads the settings of this node.

use p2p_config::{GivenBy, NotReloaded, RunningConfig, TakesEffect};
use p2p_proto::v1::{GetConfigResponse, ReloadResponse, Setting};
use p2p_transport::error::{Fault, Reason};

/// The current settings. No setting is a secret: secrets are in files, which settings only name.
pub(super) fn current(running: &RunningConfig) -> Result<GetConfigResponse, Fault> {
    let config = running.current();
    let setting = |(key, value): (&'static p2p_config::Key, _)| -> Result<Setting, Fault> {
        Ok(Setting {
            key: key.name.to_owned(),
            value: serde_json::to_string(&value).map_err(Fault::internal)?,
            given_by: GivenBy::as_str(config.given_by(key)).to_owned(),
            at_reload: key.takes_effect == TakesEffect::AtReload,
            drop_ins: config
                .drop_ins_of(key.name)
                .map(|(index, file)| (index as u32, file.to_owned()))
                .collect(),
        })
    };
    let settings = config.values().into_iter().map(setting).collect::<Result<_, _>>()?;
    Ok(GetConfigResponse { file: file(running), settings })
}

/// Reloads the configuration, or reports what that would do.
pub(super) async fn reload(running: &RunningConfig, dry_run: bool) -> Result<ReloadResponse, Fault> {
    let response = running.reload(dry_run).await.map_err(|error| {
        let reason = match error {
            NotReloaded::NoFile => Reason::Precondition,
            NotReloaded::Busy => Reason::Overloaded,
            NotReloaded::Stopping => Reason::ShuttingDown,
        };
        Fault::new(reason, error.to_string())
    })?;
    let names = |keys: Vec<&str>| keys.into_iter().map(str::to_owned).collect();
    let file = file(running);
    Ok(match response {
        Ok(report) => ReloadResponse {
            file,
            accepted: true,
            applied: names(report.applied),
            needs_restart: names(report.needs_restart),
            certificates: report.certificates,
            mistakes: Vec::new(),
            ignored: report.ignored,
            warnings: report.warnings,
        },
        Err(errors) => ReloadResponse { file, mistakes: errors, ..ReloadResponse::default() },
    })
}

/// The outcome of a reload, for the audit log.
pub(super) fn outcome(response: &ReloadResponse, dry_run: bool) -> String {
    if dry_run {
        "a dry run".to_owned()
    } else if !response.accepted {
        "refused".to_owned()
    } else if response.applied.is_empty() {
        "nothing applied".to_owned()
    } else {
        format!("applied {}", response.applied.join(", "))
    }
}

fn file(running: &RunningConfig) -> String {
    running.file().map(|file| file.display().to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_audit_log_says_what_a_reload_has_applied() {
        let refused = ReloadResponse::default();
        let idle = ReloadResponse { accepted: true, ..ReloadResponse::default() };
        let applied = ReloadResponse { applied: vec!["a".to_owned(), "b".to_owned()], ..idle.clone() };
        assert_eq!(outcome(&refused, true), "a dry run");
        assert_eq!(outcome(&applied, true), "a dry run");
        assert_eq!(outcome(&refused, false), "refused");
        assert_eq!(outcome(&idle, false), "nothing applied");
        assert_eq!(outcome(&applied, false), "applied a, b");
    }
}
