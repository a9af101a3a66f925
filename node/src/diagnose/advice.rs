//! Advice about services that several findings share.
//!
//! Whoever reads a finding may have only a `--view` token, and may be on any host. So the first command of a fix is one that
//! such a reader may run, and a command that changes a service says who runs it, and where.

use p2p_types::advice::quoted;

/// The command that shows the instances of `service` to every reader of findings.
pub(super) fn show_instances(service: &str) -> String {
    format!("`p2pctl services stats {} --by instance` shows each instance", quoted(service))
}

/// How to remove `service` from `node`. Only that node knows whether the service is configured or registered, so both ways are
/// named.
pub(super) fn remove_service(service: &str, node: &str) -> String {
    format!(
        "as root on {node}, delete its entry in the node's configuration and run `p2pctl config reload`, or if you have \
         registered it, run `p2pctl services deregister {}`",
        quoted(service)
    )
}

/// How to enable one `instance` of `service`.
pub(super) fn enable_instance(service: &str, instance: &str) -> String {
    change_instance("enable", service, instance)
}

/// How to drain one `instance` of `service`.
pub(super) fn drain_instance(service: &str, instance: &str) -> String {
    change_instance("drain", service, instance)
}

/// How to run `verb` on one `instance`, whose name is `NODE` or `NODE/INSTANCE`. Without `--instance`, the command would also
/// change the other instances of that node.
fn change_instance(verb: &str, service: &str, instance: &str) -> String {
    let (node, name) = instance.split_once('/').unwrap_or((instance, "default"));
    format!("as root on {node}, run `p2pctl services {verb} {} --instance {}`", quoted(service), quoted(name))
}
