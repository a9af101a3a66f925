//! What a stop means for calls and sockets. `app::stop` has its steps, and `resume` the TCP connections that outlive it.
//!
//! | file | contents |
//! |---|---|
//! | `in_flight` | the calls that a stopping node waits for |
//! | `wait` | how long it waits for each call |
//! | `drain` | how connections and streams end |
//! | `fdstore` | the sockets that systemd keeps for the next process |

pub(crate) mod drain;
pub(crate) mod fdstore;
pub(crate) mod in_flight;
pub(crate) mod wait;
