//! `p2pctl policy default`

use super::{
    edit::{EditOptions, refused_edit},
    lockouts, methods,
};
use crate::{error::Outcome, output::Output, session::Session};
use clap::{Args, ValueEnum};
use p2p_policy::{DefaultAccess, Policy};
use p2pctl_edit::policy::Draft;

/// Sets who may make a call for which no rule lists the caller
///
/// A new cluster has no default, and needs none: admins, coordinators and access tokens may call your
/// services, while workers and workloads need a rule. Use it to open or close the services further.
/// Admins can always call the nodes' built-in services.
///
/// The output shows the diff. If the new default is stricter, the output also lists the clients that called
/// in the last minute and will now be denied.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy default deny --dry-run
  p2pctl policy default allow
  p2pctl policy default unset")]
pub(crate) struct DefaultArgs {
    /// allow accepts every caller with credentials, including workers and workloads. deny accepts nobody.
    /// unset removes the default from the policy
    decision: Decision,
    #[command(flatten)]
    pub(super) edit: EditOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Decision {
    Allow,
    Deny,
    Unset,
}

/// Runs the verb.
pub(super) async fn run(args: &DefaultArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let default = match args.decision {
        Decision::Allow => DefaultAccess::Allow,
        Decision::Deny => DefaultAccess::Deny,
        Decision::Unset => DefaultAccess::Unset,
    };
    let edit = async |draft: &mut Draft| {
        // `audit` is turned off, so that under `mode: audit` the warnings list whom the default will lock out later.
        let before = Policy { audit: false, ..draft.policy().clone() };
        draft.set_default(default).map_err(refused_edit)?;
        if default == DefaultAccess::Allow {
            return Ok(());
        }
        draft.expect_denials().map_err(refused_edit)?;
        if draft.is_changed() && before.default != DefaultAccess::Deny {
            let after = Policy { audit: false, ..draft.policy().clone() };
            let stats = lockouts::statistics(session).await;
            draft.warnings.extend(lockouts::warnings(&before, &after, stats.as_ref()));
        }
        if draft.policy().audit {
            draft.warnings.push("the default denies nobody until the policy has `mode: enforce`".to_owned());
        }
        draft.warnings.extend(draft.wide_rule_warnings(&methods::all()));
        Ok(())
    };
    let (_, exit) = args.edit.run(session, output, edit).await?;
    args.edit.print_next_step(output);
    Ok(exit)
}
