//! Every check that makes a finding. A check is a function from a snapshot to findings, and changes nothing.
//! A finding is a problem, so `None` or an empty list means that the check has passed.
//!
//! | module | what it checks | who runs it |
//! |---|---|---|
//! | [`cluster`] | members, services and calls | nodes, for status, the web UI and alerts |
//! | [`node`] | one node and its host | that node |
//! | [`expiry`] [`access_tokens`] [`join_tokens`] [`leases`] | certificates, tokens and leases that expire soon | `p2pctl doctor` |
//! | [`open_policy`] [`versions`] | what the policy leaves open; mixed releases | `p2pctl doctor` |
//!
//! `advice` has the fixes that several of them share.

pub mod access_tokens;
mod advice;
pub mod cluster;
pub mod expiry;
pub mod join_tokens;
pub mod leases;
pub mod node;
pub mod open_policy;
pub mod versions;
