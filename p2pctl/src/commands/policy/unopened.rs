//! Names the nodes that have not opened a listener which a change of the policy gave them.

use crate::output::{Output, printable};
use p2p_proto::v1::PolicyInfo;

/// Prints a warning for each node that `after` lists as unopened, and what to do about those nodes.
pub(super) fn warn(after: &PolicyInfo, output: &Output) {
    if after.unopened.is_empty() {
        return;
    }
    for (node, reason) in &after.unopened {
        output.note(&printable(&format!("warning: {node}: {reason}")));
    }
    let unnamed = (after.unopened_count as usize).saturating_sub(after.unopened.len());
    if unnamed > 0 {
        output.note(&format!(
            "warning: {unnamed} more nodes have not opened a listener; `p2pctl doctor` lists them"
        ));
    }
    output.note(
        "The change is applied. Fix the cause on each of those hosts, and run `p2pctl config reload` there. If the cause \
         is a port, you can choose another port instead.",
    );
}
