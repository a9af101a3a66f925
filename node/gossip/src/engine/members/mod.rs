//! Whom this node talks to, and what its view has of each member. Whether a member is alive is decided in [`crate::membership`].
//!
//! | file | what it decides |
//! |---|---|
//! | `discovery` `neighbours` | when to dial the seeds; who receives news and probes |
//! | `lists` `accusation` | how member lists are compared; which reports of refused connections are accepted |
//! | `roster` `gone` `evidence` | what the view has of a member, for how long, and why |
//! | `defence` | when this node takes a higher epoch |

pub(super) mod accusation;
pub(super) mod defence;
pub(super) mod discovery;
pub(super) mod evidence;
pub(super) mod gone;
pub(super) mod lists;
pub(super) mod neighbours;
pub(super) mod roster;
