//! The servers whose protocol a health check can speak, and when it does.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | how each kind is checked while it is healthy |
//! | `check` | what a check sends to each, and what the response means |
//! | `logins` | whether PostgreSQL's `pg_hba.conf` denies the node's clients |
//! | `mysql` | MySQL's greeting, and the login that follows it |
//! | `silence` | whether a server leaves its clients without a response |
//! | `symptoms` | what in the traffic of a server calls for a check |

mod check;
mod logins;
pub(crate) mod mysql;
mod silence;
mod symptoms;

pub(crate) use check::needs_no_password;
pub use check::{CheckResult, CheckStep, RESPONSE_MAX, fuzz, next_step, request};
pub(crate) use logins::{LoginResponse, Logins};
pub use symptoms::Symptoms;

use p2p_types::Database;

/// How a server is checked while it seems healthy. Some servers log each check in their protocol, so they get a quieter check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routine {
    /// A check in the server's protocol.
    Protocol,
    /// The server must keep a connection open, and close it once it ends without a byte.
    EmptyConnection,
    /// The server's port must be open. Its [`Symptoms`] decide when it needs a check in its protocol.
    Port,
}

impl Routine {
    /// The best check that leaves no line in the log of `database`.
    pub fn of(database: Database) -> Self {
        match database {
            Database::Redis | Database::Memcached => Self::Protocol,
            // A publisher expects no response, so a silent broker is no symptom.
            Database::Amqp => Self::EmptyConnection,
            // MariaDB counts an empty connection as an error, and PgBouncer logs it.
            Database::Postgres | Database::MySql => Self::Port,
        }
    }
}
