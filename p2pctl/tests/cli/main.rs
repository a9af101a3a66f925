//! `p2pctl` as users run it: one module per subject, and their fixtures in `support`.
//!
//! All tests share one process. They take ports from `p2p_testkit`, and a test that changes process-wide state runs through
//! `p2p_testkit::rerun`.

mod access;
mod active;
mod ca;
mod certs;
mod cluster;
mod config;
mod confirm;
mod connect;
mod context;
mod credentials;
mod deploy;
mod dev;
mod doctor;
mod endpoints;
mod examples;
mod help;
mod host;
mod lasting;
mod leases;
mod listeners;
mod policy;
mod protocols;
mod providers;
mod released;
mod reload;
mod rpc;
mod secrets;
mod services;
mod support;
mod tokens;
mod top;
