//! The callers that a rule names, in a node's `access` and in the cluster's policy.

use p2p_types::{ClusterId, NodeId, Principal, Role, SpiffeId, Subject};
use std::{fmt, str::FromStr};

/// A pattern of SPIFFE ids: `spiffe://<cluster>/<role>/<name>`, or `*` for any name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpiffeGlob {
    pub(super) cluster: ClusterId,
    pub(super) role: Role,
    pub(super) name: Option<NodeId>,
}

impl SpiffeGlob {
    /// Whether the pattern matches `id`.
    pub(crate) fn matches(&self, id: &SpiffeId) -> bool {
        let name_matches = self.name.as_ref().is_none_or(|name| *name == id.name);
        self.cluster == id.cluster && self.role == id.role && name_matches
    }
}

impl fmt::Display for SpiffeGlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.as_ref().map_or("*", NodeId::as_str);
        write!(f, "spiffe://{}/{}/{name}", self.cluster, self.role)
    }
}

/// The callers that a rule admits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Allow {
    /// Anybody, even without a certificate or token.
    Anonymous,
    /// Nodes, admins, and tokens within their scope.
    Authenticated,
    /// Admins.
    Admin,
    /// Nodes.
    Node,
    /// Any token, within its scope.
    Token,
    /// Holders of matching certificates.
    Certificate(SpiffeGlob),
    /// Tokens of one subject, within their scope.
    Subject(Subject),
    /// A user of this host, over the local socket.
    User(u32),
}

/// Why a text does not name callers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAllow {
    /// Not a SPIFFE id of the expected form.
    #[error("write a SPIFFE id or, for all of a role, spiffe://CLUSTER/ROLE/*")]
    Spiffe,
    /// An invalid user id.
    #[error("write uid:N, with the number of a user of this host")]
    User,
    /// Neither a keyword nor a valid subject.
    #[error(transparent)]
    Subject(#[from] p2p_types::principal::InvalidSubject),
}

impl fmt::Display for Allow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => f.write_str("anonymous"),
            Self::Authenticated => f.write_str("authenticated"),
            Self::Admin => f.write_str("admin"),
            Self::Node => f.write_str("node"),
            Self::Token => f.write_str("token"),
            Self::Certificate(glob) => glob.fmt(f),
            Self::Subject(subject) => subject.fmt(f),
            Self::User(uid) => write!(f, "uid:{uid}"),
        }
    }
}

impl FromStr for Allow {
    type Err = InvalidAllow;
    fn from_str(text: &str) -> Result<Self, InvalidAllow> {
        Ok(match text {
            "anonymous" => Self::Anonymous,
            "authenticated" => Self::Authenticated,
            "admin" => Self::Admin,
            "node" => Self::Node,
            "token" => Self::Token,
            id if id.starts_with("spiffe:") => Self::Certificate(spiffe_glob(id)?),
            user if user.starts_with("uid:") => {
                Self::User(user["uid:".len()..].parse().map_err(|_| InvalidAllow::User)?)
            }
            subject => Self::Subject(subject.parse()?),
        })
    }
}

fn spiffe_glob(text: &str) -> Result<SpiffeGlob, InvalidAllow> {
    if let Some(without_name) = text.strip_suffix("/*") {
        // `x` stands in for the name, so that the text parses as an id. Only its cluster and role are used.
        let id: SpiffeId = format!("{without_name}/x").parse().map_err(|_| InvalidAllow::Spiffe)?;
        return Ok(SpiffeGlob { cluster: id.cluster, role: id.role, name: None });
    }
    let id: SpiffeId = text.parse().map_err(|_| InvalidAllow::Spiffe)?;
    Ok(SpiffeGlob { cluster: id.cluster, role: id.role, name: Some(id.name) })
}

/// The text of [`Allow::others_by_default`]. It has the form of a subject.
const OTHERS_BY_DEFAULT: &str = "others:default";

impl Allow {
    /// The entry with which a policy's rule leaves the callers that it does not list to the default.
    pub fn others_by_default() -> Self {
        OTHERS_BY_DEFAULT.parse().expect("a valid subject")
    }

    /// Whether it is [`Self::others_by_default`].
    pub(super) fn is_others_by_default(&self) -> bool {
        matches!(self, Self::Subject(subject) if subject.as_str() == OTHERS_BY_DEFAULT)
    }

    /// Whether these callers include `principal`, or the local user `uid`. `in_scope` says whether the scope of the principal's
    /// token includes the method; a token never reaches beyond its scope.
    pub fn admits(&self, principal: &Principal, in_scope: bool, uid: Option<u32>) -> bool {
        match (self, principal) {
            (Self::Anonymous, _) => true,
            (Self::User(user), _) => uid == Some(*user),
            (_, Principal::Anonymous) => false,
            (Self::Authenticated, Principal::Certificate(id)) => id.role.is_node() || principal.is_admin(),
            (Self::Admin, Principal::Certificate(_)) => principal.is_admin(),
            (Self::Node, Principal::Certificate(id)) => id.role.is_node(),
            (Self::Certificate(glob), Principal::Certificate(id)) => glob.matches(id),
            (Self::Authenticated | Self::Token, Principal::Token(_)) => in_scope,
            // `workload:NAME` has the form of a subject, but no token may pass for a workload.
            (Self::Subject(subject), Principal::Token(holder)) => {
                in_scope && *subject == holder.subject && self.workload().is_none()
            }
            (Self::Token | Self::Subject(_), Principal::Certificate(_))
            | (Self::Admin | Self::Node | Self::Certificate(_), Principal::Token(_)) => false,
        }
    }

    /// Whether these callers include nobody but admins.
    pub fn is_admin(&self) -> bool {
        matches!(self, Self::Admin | Self::Certificate(SpiffeGlob { role: Role::Admin, .. }))
    }

    /// The workload that it names, as `workload:NAME`.
    pub fn workload(&self) -> Option<&str> {
        let Self::Subject(subject) = self else { return None };
        subject.as_str().strip_prefix("workload:")
    }
}
