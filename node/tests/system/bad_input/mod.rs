//! Bad input gets a clear message that says what to do. If it is traffic, it is also counted.
//!
//! | file | input |
//! |---|---|
//! | `start` | configurations, files and certificates with which a node must not start |
//! | `connections` | garbage, silence and wrong certificates |
//! | `admission` | clients that take more than their share of connections, calls and verification work |
//! | `busy` | clients that always have a call in progress and never finish it |
//! | `requests` | bad requests over valid connections |
//! | `resets` | calls that are opened and reset endlessly |
//! | `responses` | responses that contradict the service's own descriptors |
//! | `gossip` | forged records from a node with a valid certificate |
//! | `envelope` | compressed frames that lie about their content |
//! | `flood` | nodes that send too much, read nothing, or send nothing |
//! | `identity` | an id used by two processes, and a node restored from an old backup |
//! | `raw` | support: HTTP/2 frames made by hand |

mod admission;
mod busy;
mod connections;
mod envelope;
mod flood;
mod gossip;
mod identity;
mod raw;
mod requests;
mod resets;
mod responses;
mod start;
