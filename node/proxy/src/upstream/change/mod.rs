//! What adds, replaces and removes upstreams.
//!
//! | file | what it holds |
//! |---|---|
//! | `configured` | the configuration, at the start and at a reload |
//! | `listing` | its entries without a name, which stand for all services of their process |
//! | `new_provider` | the warnings for a node that begins to provide a service |
//! | `passwordless` | the warning for a database that asks for no password |
//! | `commands` `dropped` | commands of admins: register, deregister, set the state; what registering again loses |
//! | `failed_watches` | how instances have failed the watch of a deploy |

pub(super) mod commands;
pub(super) mod configured;
pub(super) mod dropped;
pub(super) mod failed_watches;
mod listing;
pub(super) mod new_provider;
pub(super) mod passwordless;
