//! A connection, from its admission to its end. Its requests go to the stack.
//!
//! | file | contents |
//! |---|---|
//! | `admission` | connection limits, which connection is closed at a limit, and the defence against Rapid Reset |
//! | `threads` | the threads that serve connections |
//! | `accept` | one connection's life: TLS, ALPN, HTTP, drain |
//! | `plaintext` | the response to a client that has forgotten TLS |
//! | `http2` `rejections` | the streams of an HTTP/2 connection; requests that h2 refuses itself |
//! | `authority` | how gRPC's C core names the local socket |
//! | `preface` `unparsed` | the deadline for the head of a request; the response to a head that cannot be parsed |
//! | `ends` `expiry` `linger` | what closes an open connection; expired certificates; how its last bytes still arrive |
//! | `metrics` | the metrics of connections |

pub(super) mod accept;
pub(super) mod admission;
pub(super) mod authority;
mod ends;
mod expiry;
pub(super) mod http2;
mod linger;
pub(super) mod metrics;
mod plaintext;
mod preface;
pub(super) mod rejections;
pub(super) mod threads;
mod unparsed;
