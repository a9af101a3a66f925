//! Nodes as real processes, over TLS: one module per subject, and their fixtures in `support`.
//!
//! All tests share one process. They take ports from `p2p_testkit`, and a test that changes process-wide state runs through
//! `p2p_testkit::rerun`.

mod bad_input;
mod broadcast;
mod client;
mod cluster;
mod compression;
mod coordinators;
mod copies;
mod crash;
mod damage;
mod disk;
mod evict;
mod examine;
mod exhausted;
mod failover;
mod gateway;
mod hop;
mod join;
mod key_exchange;
mod local;
mod metrics;
mod panics;
mod released;
mod reload;
mod restore;
mod revoke;
mod rotation;
mod saved;
mod services;
mod split;
mod state_loss;
mod support;
mod systemd;
mod tokens;
mod trust;
mod trust_histories;
mod upstreams;
