//! The path under which the types of authentication were released. `evidence` is this project's older word for credentials.

pub use super::{
    caller::Caller,
    connection::{Connection, LocalUser},
    headers::{CALL_ID, ENTRY_NODE, HOP, PRINCIPAL, SERVED_BY, TARGET_NODE},
};
