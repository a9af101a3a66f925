//! `p2pctl init`, `join` and `leave`: turn this host into a node, and retire it.
//!
//! | module | purpose |
//! |---|---|
//! | [`init`] [`mod@join`] [`leave`] | the verbs, each readable from top to bottom |
//! | [`helper`] | `p2p-host`, the root command that changes the host for a running node |
//! | [`install_root`] | the location of a node's files on a host, or below `--root` |
//! | [`settings`] [`options`] | the node's configuration: the existing one, or a new one from the flags |
//! | [`certificates`] | the node's certificate: the existing one, or one from a new CA |
//! | [`coordinator`] | the connection to the coordinator of a join token, checked step by step |
//! | [`diagnosis`] | why the node does not run, or would not start |
//! | [`guard`] | `p2p-names.service` and the files for network managers, which protect the virtual IPs of names |
//! | `impersonate` | root's checks with the rights of the node's user |
//! | [`last_provider`] | the warning of `leave` about services that only this host serves |
//! | [`proxy`] | the HTTP proxy of an outbound-only node |
//! | [`rights`] | the user that the node runs as, and the owners of its files |
//! | [`service`] | the systemd unit, and the node's process on hosts without systemd |
//! | [`setup`] | the code shared by `init` and `join` |
//! | [`steps`] | the report of checks and changes |
//!
//! ```text
//! init:  settings ─ certificates ──────────────────┐
//! join:  token ─ settings ─ coordinator ─ enrolment ┴─ directories, files, owners ─ unit ─ ready
//! ```
//!
//! Each step first checks whether it is already done, so a second run changes nothing, and an interrupted run can be repeated.
//! Steps that may fail come before steps with lasting effects: certificates before the configuration, and the unit last.

mod certificates;
mod coordinator;
mod diagnosis;
mod guard;
pub(crate) mod helper;
#[cfg(target_os = "linux")]
mod impersonate;
pub(crate) mod init;
mod install_root;
pub(crate) mod join;
mod last_provider;
pub(crate) mod leave;
mod options;
mod proxy;
mod rights;
mod service;
mod settings;
mod setup;
mod steps;

pub(crate) use diagnosis::stopped_node_message;
pub(crate) use install_root::preflight_of;

use crate::help::ADVANCED;
use clap::Args;
use std::path::PathBuf;

/// The options of all verbs.
#[derive(Debug, Args)]
pub(crate) struct HostOptions {
    /// Run all checks and show what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Work on the files of another host under this directory, such as a mounted image. No node is started or
    /// stopped
    #[arg(long, value_name = "DIR", help_heading = ADVANCED)]
    root: Option<PathBuf>,
}
