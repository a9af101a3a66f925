//! `p2pctl config init`

use super::{file::FileOption, template::NewNode};
use crate::{
    error::{Exit, Failure, Outcome},
    files,
    help::ADVANCED,
    output::Output,
};
use clap::{Args, ValueEnum};
use p2p_config::{Config, SeedAddress};
use p2p_types::{ClusterId, NodeId, Role};
use serde::Serialize;
use serde_yaml::Value;
use std::{
    fmt::Display,
    fs,
    io::{self, BufRead, IsTerminal as _, Write},
    path::{Path, PathBuf},
    str::FromStr,
};

/// The number of attempts that the user has at each prompt.
const PROMPT_ATTEMPTS: usize = 3;

/// Creates the configuration file of a new node
///
/// Use it on a host that will run a node. On a terminal, p2pctl prompts for the values that you did not pass
/// as flags. Without a terminal, you must pass --role. A worker then also needs --coordinator-address.
///
/// The command never replaces an existing file. To change a file, use `p2pctl config set`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl config init --file c-1.yaml --role coordinator --node-id c-1
  p2pctl config init --file w-1.yaml --role worker --node-id w-1 \\
      --coordinator-address 10.0.0.5:8001
  p2pctl config init --file w-2.yaml --role worker --node-id w-2 \\
      --coordinator-address '[2001:db8::5]:8001' --port 9001")]
pub(crate) struct InitArgs {
    /// Role of the node. A cluster needs one or two coordinators
    #[arg(long)]
    role: Option<NodeRole>,
    /// Name of the node, unique in the cluster. By default, the host name
    #[arg(long, value_name = "ID")]
    node_id: Option<NodeId>,
    /// Name of the cluster. By default, the cluster in the node's certificate
    #[arg(long, value_name = "ID")]
    #[arg(help_heading = ADVANCED)]
    cluster_id: Option<ClusterId>,
    /// Port of the node
    #[arg(long, default_value_t = 8001, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Address of a node in the cluster to join; may be repeated
    #[arg(long = "coordinator-address", value_name = "HOST:PORT")]
    coordinator_addresses: Vec<Address>,
    /// Directory of the certificates. By default, certs next to the configuration file
    #[arg(long, value_name = "DIR")]
    #[arg(help_heading = ADVANCED)]
    certs: Option<PathBuf>,
    /// Directory of the node's state. By default, /var/lib/p2p-node if the configuration file is in /etc/p2p,
    /// or else data next to the file
    #[arg(long, value_name = "DIR")]
    #[arg(help_heading = ADVANCED)]
    state_directory: Option<PathBuf>,
    #[command(flatten)]
    file: FileOption,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum NodeRole {
    /// Does everything that a worker does, and also acts as a CA
    Coordinator,
    /// Publishes services, and routes and serves calls
    Worker,
}

impl FromStr for NodeRole {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        ValueEnum::from_str(text, true).map_err(|_| "expected coordinator or worker".to_owned())
    }
}

/// A valid address for the configuration, kept as given.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Address(String);

impl FromStr for Address {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let address = text.parse::<SeedAddress>().map_err(|error| format!("{error}; write HOST:PORT"))?;
        drop(address);
        Ok(Self(text.to_owned()))
    }
}

#[derive(Serialize)]
struct WrittenFile<'a> {
    path: &'a Path,
}

/// Runs the verb.
pub(super) fn run(args: &InitArgs, output: &Output) -> Outcome {
    let path = &args.file.file;
    if path.symlink_metadata().is_ok() {
        return Err(Failure::other(format!("{} already exists", path.display()))
            .hint("Change it with `p2pctl config set`, or choose another file with --file"));
    }
    let settings = RequiredSettings::of(args)?;
    let text = settings.file(args)?;
    if let Some(directory) = path.parent().filter(|directory| !directory.as_os_str().is_empty()) {
        fs::create_dir_all(directory)
            .map_err(|error| Failure::other(format!("cannot create {}: {error}", directory.display())))?;
    }
    files::create(path, &text)
        .map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))?;
    output.changed(true).object("File", &WrittenFile { path }, |_| format!("{}\n", path.display()))?;
    output.note(&settings.next_step(args));
    Ok(Exit::Success)
}

/// The required settings, from flags or prompts.
#[derive(Debug)]
struct RequiredSettings {
    role: NodeRole,
    node_id: NodeId,
    addresses: Vec<Address>,
}

impl RequiredSettings {
    /// Takes the settings from the flags, and prompts for missing settings if there is a terminal.
    fn of(args: &InitArgs) -> Result<Self, Failure> {
        let has_terminal = io::stdin().is_terminal() && io::stderr().is_terminal();
        let mut prompter = has_terminal.then(|| Prompter { input: io::stdin().lock(), output: io::stderr() });
        // The node's default for its own name.
        let host_name = Config::from_yaml("", "").ok().map(|config| config.node_id);
        Self::from(args, prompter.as_mut(), host_name)
    }

    /// Takes each setting from its flag, or else from `prompter`, which is `None` without a terminal. `host_name` is the default
    /// name.
    fn from(
        args: &InitArgs,
        mut prompter: Option<&mut Prompter<impl BufRead, impl Write>>,
        host_name: Option<NodeId>,
    ) -> Result<Self, Failure> {
        let role = match (args.role, &mut prompter) {
            (Some(role), _) => role,
            (None, Some(prompter)) => prompter.prompt("Coordinator or worker?", Some("worker"))?,
            (None, None) => {
                return Err(Failure::usage("--role is missing").hint("Pass --role coordinator or worker"));
            }
        };
        let node_id = match (&args.node_id, &mut prompter, host_name) {
            (Some(id), _, _) => id.clone(),
            (None, Some(prompter), host_name) => {
                prompter.prompt("Node name?", host_name.as_ref().map(NodeId::as_str))?
            }
            (None, None, Some(host_name)) => host_name,
            (None, None, None) => {
                return Err(Failure::usage("--node-id is missing, and the host name is not a valid node id"));
            }
        };
        let mut addresses = args.coordinator_addresses.clone();
        if role == NodeRole::Worker && addresses.is_empty() {
            let Some(prompter) = prompter else {
                let failure = Failure::usage("--coordinator-address is missing");
                return Err(failure.hint("A worker needs the HOST:PORT of any node of its cluster"));
            };
            addresses = vec![prompter.prompt("Address of any node of the cluster, as HOST:PORT?", None)?];
        }
        Ok(Self { role, node_id, addresses })
    }

    /// The text of the file, which is valid.
    fn file(&self, args: &InitArgs) -> Result<String, Failure> {
        let cluster = args.cluster_id.as_ref();
        let node = NewNode {
            role: match self.role {
                NodeRole::Coordinator => Role::Coordinator,
                NodeRole::Worker => Role::Worker,
            },
            node_id: &self.node_id,
            port: args.port,
            coordinator_addresses: self.addresses.iter().map(|address| address.0.clone()).collect(),
            certificates: &self.certificates(args),
            state_directory: &self.state_directory(args),
            more: cluster.map(|id| ("cluster_id", Value::from(id.as_str()))).into_iter().collect(),
        };
        node.text(&args.file.file.display().to_string())
    }

    fn certificates(&self, args: &InitArgs) -> PathBuf {
        args.certs.clone().unwrap_or_else(|| args.file.file.with_file_name("certs"))
    }

    fn state_directory(&self, args: &InitArgs) -> PathBuf {
        let file = &args.file.file;
        args.state_directory.clone().unwrap_or_else(|| {
            if file.starts_with("/etc/p2p") {
                "/var/lib/p2p-node".into()
            } else {
                file.with_file_name("data").join(self.node_id.as_str())
            }
        })
    }

    /// The advice on how to start the node.
    fn next_step(&self, args: &InitArgs) -> String {
        let file = crate::output::quoted_path(&args.file.file);
        match self.role {
            NodeRole::Coordinator => format!(
                "Start the node with `p2p-node --config {file}`. It creates a CA in {} if there is none.",
                self.certificates(args).display()
            ),
            NodeRole::Worker => format!(
                "Start the node with `p2p-node --config {file} --join @TOKENFILE` and a token from `p2pctl cluster join-token \
                 create --node NAME`. If it already has certificates in {}, omit --join.",
                self.certificates(args).display()
            ),
        }
    }
}

/// Prompts on a terminal.
struct Prompter<I, O> {
    input: I,
    output: O,
}

impl<I: BufRead, O: Write> Prompter<I, O> {
    /// Prompts until the input is valid; empty input means `default`.
    fn prompt<T: FromStr<Err: Display>>(
        &mut self,
        question: &str,
        default: Option<&str>,
    ) -> Result<T, Failure> {
        let failed = |error: io::Error| Failure::other(format!("cannot ask on the terminal: {error}"));
        for _ in 0..PROMPT_ATTEMPTS {
            let default_hint = default.map(|default| format!(" [{default}]")).unwrap_or_default();
            write!(self.output, "{question}{default_hint} ")
                .and_then(|()| self.output.flush())
                .map_err(failed)?;
            let mut line = String::new();
            if self.input.read_line(&mut line).map_err(failed)? == 0 {
                break;
            }
            let typed = line.trim();
            let input_text = if typed.is_empty() { default.unwrap_or_default() } else { typed };
            match input_text.parse() {
                Ok(value) => return Ok(value),
                Err(error) => writeln!(self.output, "{error}").map_err(failed)?,
            }
        }
        Err(Failure::usage("no valid answer")
            .hint("Nothing was written; `p2pctl config init --help` lists the flags"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: InitArgs,
    }

    fn args(line: &str) -> InitArgs {
        Line::try_parse_from(std::iter::once("init").chain(line.split_whitespace())).expect("parses").args
    }

    fn settings(line: &str, typed: &str) -> (Result<RequiredSettings, Failure>, String) {
        let mut prompter = Prompter { input: typed.as_bytes(), output: Vec::new() };
        let settings = RequiredSettings::from(&args(line), Some(&mut prompter), "web-1".parse().ok());
        (settings, String::from_utf8(prompter.output).expect("text"))
    }

    #[test]
    fn missing_flags_are_prompted_for() {
        let (given, prompts) = settings("", "\n\nnowhere\n10.0.0.5:8001\n");
        let given = given.expect("enough");
        assert_eq!((given.role, given.node_id.as_str()), (NodeRole::Worker, "web-1"));
        assert_eq!(given.addresses, [Address("10.0.0.5:8001".to_owned())]);
        assert!(prompts.starts_with("Coordinator or worker? [worker] Node name? [web-1] "), "{prompts}");
        assert!(prompts.contains("the port is missing; write HOST:PORT\n"), "{prompts}");

        let (given, prompts) = settings("--role coordinator --node-id c-1", "");
        assert!(given.is_ok() && prompts.is_empty(), "{prompts}");
        let (given, _) = settings("--role worker", "a\nb c\n");
        assert!(given.expect_err("the input has ended").message.starts_with("no valid answer"));
    }

    #[test]
    fn the_file_has_only_the_given_settings() {
        for role in ["coordinator", "worker"] {
            let line = format!(
                "--role {role} --node-id n-1 --cluster-id shop --coordinator-address [::1]:9 --port 9001"
            );
            let args = args(&format!("{line} --file /etc/p2p/node.yaml"));
            let settings =
                RequiredSettings::from(&args, None::<&mut Prompter<&[u8], Vec<u8>>>, None).expect("enough");
            let text = settings.file(&args).expect("a file");
            let config = Config::from_yaml(&text, "node.yaml").expect("valid");
            assert_eq!((config.node_id.as_str(), config.port), ("n-1", 9001));
            assert_eq!(config.coordinator_mode, role == "coordinator");
            assert_eq!(config.coordinator_addresses[0].to_string(), "[::1]:9");
            assert_eq!(config.cluster_id.as_ref().map(ClusterId::as_str), Some("shop"));
            assert_eq!(config.ssl_key_file, Path::new("/etc/p2p/certs/n-1_key.pem"));
            assert_eq!(config.state_directory, Path::new("/var/lib/p2p-node"));
            assert!(text.lines().count() < 12 && text.contains("config show-defaults"), "{text}");
        }
    }
}
