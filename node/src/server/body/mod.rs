//! The bodies of requests and responses, which enforce the limits of a call once the stack has passed it on.
//!
//! | file | contents |
//! |---|---|
//! | `whole` `request_stream` | request bodies that are aborted or unread; the request bodies of streams |
//! | `response` | response bodies, which enforce the deadline and count the call |
//! | `boundary` `messages` | where messages end; buffers partial messages |
//! | `idle` `slow_reader` | streams without messages; clients that do not read |

pub(super) mod boundary;
pub(super) mod idle;
pub(super) mod messages;
pub(super) mod request_stream;
pub(super) mod response;
pub(super) mod slow_reader;
pub(super) mod whole;
