//! The output of `p2pctl dev`: the running nodes, the result of the test call, and the next commands to try.

use super::{
    converge::RoutedCall,
    plan::{CLUSTER_ID, Plan},
    process::Children,
};
use crate::output::{Output, quoted, table::Table};
use serde::Serialize;
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

#[derive(Serialize)]
struct RunningNode {
    node_id: String,
    role: &'static str,
    address: SocketAddr,
    pid: Option<u32>,
    log: PathBuf,
}

#[derive(Serialize)]
struct Call {
    method: &'static str,
    entry_node: String,
    served_by: String,
    #[serde(rename = "answer")]
    response: serde_json::Value,
    #[serde(skip)]
    response_text: String,
}

/// The running cluster.
#[derive(Serialize)]
pub(super) struct Screen {
    cluster_id: &'static str,
    directory: PathBuf,
    ready_after_ms: u64,
    nodes: Vec<RunningNode>,
    /// The coordinator's port for gRPC, Connect and gRPC-Web without TLS.
    listener: SocketAddr,
    call: Call,
    next: Vec<String>,
    /// The address of the web page.
    page: String,
    /// The working directory, relative to which paths are shown.
    #[serde(skip)]
    working_dir: PathBuf,
}

impl Screen {
    /// `is_current_context` says whether the cluster's context is the current context; `None` if no context was saved.
    pub(super) fn new(
        plan: &Plan,
        children: &Children,
        call: RoutedCall,
        elapsed: Duration,
        is_current_context: Option<bool>,
    ) -> Self {
        let working_dir = std::env::current_dir().unwrap_or_default();
        let nodes = plan.nodes.iter().map(|node| RunningNode {
            node_id: node.id.to_string(),
            role: node.role.as_str(),
            address: node.address,
            pid: children.pid(&node.id),
            log: plan.log(&node.id),
        });
        let program = program();
        Self {
            cluster_id: CLUSTER_ID,
            directory: plan.dir.clone(),
            ready_after_ms: u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
            nodes: nodes.collect(),
            listener: plan.listener,
            call: Call {
                method: call.method,
                entry_node: call.entry,
                served_by: call.served_by,
                response: serde_json::from_str(&call.response).unwrap_or_default(),
                response_text: call.response,
            },
            next: next_commands(plan, &program, &working_dir, is_current_context),
            page: format!("https://{}/ui", plan.coordinator().address),
            working_dir,
        }
    }

    /// The output for people. With `--once`, it has no next commands, because the cluster stops. `token` opens the page.
    pub(super) fn text(&self, output: &Output, once: bool, token: Option<&str>) -> String {
        let mut table = Table::new(&["NODE", "ROLE", "ADDRESS", "PID"]);
        for node in &self.nodes {
            table.row(vec![
                node.node_id.as_str().into(),
                node.role.into(),
                node.address.to_string().into(),
                node.pid.map(|pid| pid.to_string()).unwrap_or_default().into(),
            ]);
        }
        let call = &self.call;
        let seconds = Duration::from_millis(self.ready_after_ms).as_secs_f64();
        let mut text = format!(
            "Cluster {} of {} nodes is ready after {seconds:.1} s\n\n{}\nConfig   {}\nLogs     {}\nListener {} at {}: no TLS, for tokens and workloads\nCall     {} at {}\nServed   by {}\nAnswer   {}\n",
            self.cluster_id,
            self.nodes.len(),
            output.render(&table),
            shortened(&self.directory.join("NODE/config.yaml"), &self.working_dir),
            shortened(&self.directory.join("NODE/node.log"), &self.working_dir),
            self.listener,
            call.entry_node,
            call.method,
            call.entry_node,
            call.served_by,
            call.response_text,
        );
        if !once {
            text.push_str(&format!("\nTry in another terminal, in {}:\n\n", self.working_dir.display()));
            for command in &self.next {
                text.push_str(&format!("  {command}\n"));
            }
            let fragment = token.map(|token| format!("#token={token}")).unwrap_or_default();
            text.push_str(&format!(
                "\nIn a browser, which will warn of the cluster's own CA: {}{fragment}\n\nCtrl-C stops all nodes.\n",
                self.page
            ));
        }
        text
    }
}

/// The commands to paste, in order. `is_current_context` says whether the context `dev` is the current one; `None` if it was not
/// saved.
fn next_commands(
    plan: &Plan,
    program: &Path,
    working_dir: &Path,
    is_current_context: Option<bool>,
) -> Vec<String> {
    let file = |path: PathBuf| quoted(&shortened(&path, working_dir));
    let endpoint = plan.coordinator().address;
    let ca = plan.certificate("ca");
    let cert = plan.certificate("admin");
    let key = plan.key("admin");
    let mut name = shortened(program, working_dir);
    // A shell would look up a bare name on PATH.
    if program.is_absolute() && !name.contains('/') {
        name = format!("./{name}");
    }
    let mut program = quoted(&name);
    let mut commands = Vec::new();
    match is_current_context {
        Some(true) => {}
        Some(false) => program.push_str(" --context dev"),
        None => {
            commands.push(format!("export P2PCTL_ENDPOINT={endpoint} P2PCTL_CA={}", file(ca.clone())));
            commands.push(format!("export P2PCTL_CERT={} P2PCTL_KEY={}", file(cert), file(key)));
        }
    }
    commands.extend([
        format!("{program} cluster nodes"),
        format!("{program} rpc call p2p.v1.SystemService/GetInfo --node worker-1"),
        format!("curl --cacert {} https://{endpoint}/health", file(ca)),
    ]);
    commands
}

/// The command that starts this program: its name if the shell finds it on PATH, otherwise its path.
fn program() -> PathBuf {
    let name = PathBuf::from("p2pctl");
    let Ok(path) = std::env::current_exe() else { return name };
    let directories = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&directories)
        .map(|directory| directory.join(&name))
        .find(|file| file.is_file());
    let is_this_program = on_path.and_then(|file| file.canonicalize().ok()).is_some_and(|file| file == path);
    if is_this_program { name } else { path }
}

/// The path relative to `working_dir`, if the path lies below that directory.
fn shortened(path: &Path, working_dir: &Path) -> String {
    path.strip_prefix(working_dir).unwrap_or(path).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_are_short_and_can_be_pasted() {
        let plan = Plan::new(Path::new("/home/me/my cluster"), 2, 8001).expect("a plan");
        let next = |program: &str, is_current_context| {
            next_commands(&plan, Path::new(program), Path::new("/home/me"), is_current_context)
        };
        assert_eq!(
            next("/home/me/bin/p2pctl", None),
            [
                "export P2PCTL_ENDPOINT=127.0.0.1:8001 P2PCTL_CA='my cluster/certs/ca_cert.pem'",
                "export P2PCTL_CERT='my cluster/certs/admin_cert.pem' P2PCTL_KEY='my cluster/certs/admin_key.pem'",
                "bin/p2pctl cluster nodes",
                "bin/p2pctl rpc call p2p.v1.SystemService/GetInfo --node worker-1",
                "curl --cacert 'my cluster/certs/ca_cert.pem' https://127.0.0.1:8001/health",
            ]
        );
        assert_eq!(next("/home/me/p2pctl", Some(true))[0], "./p2pctl cluster nodes");
        assert_eq!(next("/home/me/p2pctl", Some(false))[0], "./p2pctl --context dev cluster nodes");
        assert_eq!(next("p2pctl", Some(true))[0], "p2pctl cluster nodes");
    }

    #[test]
    fn a_quote_in_a_path_survives_the_shell() {
        assert_eq!(quoted("it's"), r"'it'\''s'");
        assert_eq!(quoted(".p2p-dev/certs"), ".p2p-dev/certs");
    }
}
