//! How records and the policy reach every node: news is pushed, and comparisons repair what pushes miss.
//!
//! | file | what it decides |
//! |---|---|
//! | `own` | when this node signs a new state |
//! | `dissemination` `wanted` | which states are accepted, pushed and offered; from whom an offered state is requested |
//! | `anti_entropy` `interval` `agreement` | how records are compared, how often, and how long they have differed |
//! | `missing` | how the records of a known member are obtained |
//! | `states` | the messages that all of these send |
//! | `policy` | which version of the policy this node has |

mod agreement;
pub(super) mod anti_entropy;
pub(super) mod dissemination;
pub(super) mod interval;
pub(super) mod missing;
pub(super) mod own;
pub(super) mod policy;
pub(super) mod states;
mod wanted;
