//! Operations for admins: creating, listing and revoking join tokens.

use super::{Enrolment, blocking};
use crate::enrol::{
    store::{MAX_USES, StoreError},
    token::{StoredToken, hash_secret},
};
use p2p_auth::not_coordinator;
use p2p_config::{SeedAddress, SeedHost};
use p2p_identity::{CaError, JoinToken, TokenId, TokenSecret, UnixTime, join_token::MAX_ADDRESSES};
use p2p_proto::v1::JoinTokenInfo;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Role, SpiffeId, grant::Grant};
use std::{net::SocketAddr, sync::Arc, time::Duration};

/// The default validity of a join token.
const DEFAULT_TTL: Duration = Duration::from_secs(60 * 60);
/// The maximum validity of a join token.
pub(super) const MAX_TTL: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The properties of a new join token.
#[derive(Clone, Debug)]
pub struct NewToken {
    /// The role of the certificates.
    pub role: Role,
    /// The only node that may redeem it, if restricted.
    pub node: Option<NodeId>,
    /// The services that the certificates may provide; `None` for all except the reserved ones.
    pub grant: Option<Grant>,
    /// How long it can be redeemed; zero for the default of one hour.
    pub ttl: Duration,
    /// How many nodes may redeem it; 0 means 1.
    pub uses: u32,
    /// Whether it may take over the id of a node whose certificate is still valid.
    pub replace: bool,
    /// The admin who creates it.
    pub created_by: SpiffeId,
    /// When that admin's certificate was issued, Unix seconds; `None` at the node's socket.
    pub creator_certified_at: Option<u64>,
}

impl NewToken {
    fn fill_in_defaults(&mut self) {
        if self.ttl.is_zero() {
            self.ttl = DEFAULT_TTL;
        }
        self.uses = self.uses.max(1);
    }

    /// Fails, with the reason, if no token may have these properties.
    fn check(&self) -> Result<(), String> {
        match self.role {
            Role::Worker | Role::Coordinator => {}
            Role::Admin | Role::TokenSigner => {
                let role = self.role;
                return Err(format!(
                    "join tokens are for workers and coordinators; the role cannot be {role}"
                ));
            }
        }
        if self.role == Role::Coordinator && self.uses > 1 {
            return Err("a join token for a coordinator has one use".to_owned());
        }
        if self.ttl > MAX_TTL || self.uses > MAX_USES {
            let days = MAX_TTL.as_secs() / 86_400;
            return Err(format!("a join token is valid for at most {days}d and has at most {MAX_USES} uses"));
        }
        if self.node.is_some() && self.uses > 1 {
            return Err("a join token for one node has one use".to_owned());
        }
        Ok(())
    }
}

impl Enrolment {
    /// Creates a token. Its text is returned and not stored anywhere.
    ///
    /// # Errors
    ///
    /// [`Reason::Precondition`] if there is no usable CA, [`Reason::InvalidArgument`] for invalid properties.
    pub async fn create(self: &Arc<Self>, new: NewToken) -> Result<(JoinToken, JoinTokenInfo), Fault> {
        let this = self.clone();
        blocking(move || this.create_blocking(new, None, UnixTime::now())).await?
    }

    /// Like [`Self::create`], for workers whose names match `pattern`, in which `*` stands for any text. They may reuse
    /// the names of departed workers.
    ///
    /// # Errors
    ///
    /// As for [`Self::create`].
    pub async fn create_matching(
        self: &Arc<Self>,
        new: NewToken,
        pattern: &str,
    ) -> Result<(JoinToken, JoinTokenInfo), Fault> {
        if let Err(error) = pattern.replace('*', "x").parse::<NodeId>() {
            return Err(Fault::new(Reason::InvalidArgument, format!("invalid name pattern: {error}")));
        }
        if new.role != Role::Worker || new.replace || new.node.is_some() {
            let message = "a name pattern is for workers only, and cannot be combined with --replace";
            return Err(Fault::new(Reason::InvalidArgument, message));
        }
        let this = self.clone();
        let pattern = pattern.to_owned();
        blocking(move || this.create_blocking(new, Some(pattern), UnixTime::now())).await?
    }

    /// Checks, creates and stores a token. Blocks on the disk.
    fn create_blocking(
        &self,
        mut new: NewToken,
        node_pattern: Option<String>,
        now: UnixTime,
    ) -> Result<(JoinToken, JoinTokenInfo), Fault> {
        let identity = self.identity.current();
        let own = &identity.spiffe().name;
        let ca = self.authority.ca(now).map_err(|error| self.not_an_issuer(&error))?;
        if new.role == Role::Coordinator {
            ca.check_cas_below().map_err(|message| {
                Fault::new(Reason::Precondition, format!("{own} cannot add coordinators: {message}"))
            })?;
        }
        new.fill_in_defaults();
        new.check().map_err(|message| Fault::new(Reason::InvalidArgument, message))?;

        let expires = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + new.ttl);
        let token = JoinToken {
            id: TokenId::new(random()?),
            secret: TokenSecret::new(random()?),
            pins: identity.trust().pins().into_iter().take(p2p_identity::join_token::MAX_PINS).collect(),
            cluster: identity.cluster_id().clone(),
            coordinators: self.addresses_for_token(own),
            role: new.role,
            node: new.node.clone(),
            expires,
        };
        let stored = StoredToken {
            id: token.id,
            // A pattern changes the hash, so that a token whose pattern is lost is refused instead of admitting any name.
            secret_sha256: hash_secret(&token.secret, node_pattern.is_some()),
            role: new.role,
            node_id: new.node,
            node_pattern,
            grant: new.grant.map(|grant| grant.globs()),
            replace: new.replace,
            uses: new.uses,
            created_at: now.as_secs(),
            expires_at: expires.as_secs(),
            created_by: new.created_by.to_string(),
            creator_certified_at: new.creator_certified_at,
            revoked: false,
            used: Vec::new(),
            lost_uses: Vec::new(),
            unknown: serde_json::Map::new(),
        };
        let info = stored.info(now);
        self.store().add(stored, now).map_err(store_fault)?;
        self.update_token_gauge();
        p2p_types::info!(token.id = %token.id, by = %new.created_by, uses = new.uses, "join token created");
        Ok((token, info))
    }

    /// The addresses at which the bearer of a token finds this coordinator, `own`: the addresses advertised at the start, or the
    /// current address if the node has moved since.
    fn addresses_for_token(&self, own: &NodeId) -> Vec<SeedAddress> {
        let seed =
            |address: &SocketAddr| SeedAddress { host: SeedHost::Ip(address.ip()), port: address.port() };
        let current = self.view.borrow().members.get(own).and_then(|member| member.address);
        if let Some(current) = current
            && !self.advertised.contains(&current)
        {
            return vec![seed(&current)];
        }
        self.advertised.iter().take(MAX_ADDRESSES).map(seed).collect()
    }

    /// This coordinator's tokens, oldest first. Each is merged with the uses and the revocation that only the revocation log has.
    ///
    /// # Errors
    ///
    /// [`Reason::Precondition`] on a node that creates no tokens.
    pub async fn list(self: &Arc<Self>) -> Result<Vec<JoinTokenInfo>, Fault> {
        let this = self.clone();
        blocking(move || {
            let now = UnixTime::now();
            this.authority.ca(now).map_err(|error| this.not_an_issuer(&error))?;
            Ok(this.store().tokens().iter().map(|token| this.replication.merged(token).info(now)).collect())
        })
        .await?
    }

    /// Revokes a token. Nodes that already joined with it stay enrolled.
    ///
    /// # Errors
    ///
    /// [`Reason::NotFound`], or [`Reason::Precondition`] on a node that creates no tokens.
    pub async fn revoke(self: &Arc<Self>, id: TokenId, admin: SpiffeId) -> Result<JoinTokenInfo, Fault> {
        let this = self.clone();
        let info = blocking(move || -> Result<_, Fault> {
            let now = UnixTime::now();
            this.authority.ca(now).map_err(|error| this.not_an_issuer(&error))?;
            let info = this.replication.merged(this.store().revoke(&id).map_err(store_fault)?).info(now);
            p2p_types::info!(token.id = %id, by = %admin, "join token revoked");
            Ok(info)
        })
        .await??;
        self.replicate(id).await;
        Ok(info)
    }

    /// The error of a node that creates no tokens, which names the coordinators that do.
    pub(super) fn not_an_issuer(&self, error: &CaError) -> Fault {
        not_coordinator(self.identity.current().spiffe(), error, &self.view.borrow())
    }
}

fn store_fault(error: StoreError) -> Fault {
    match error {
        StoreError::Full => Fault::new(Reason::Precondition, error.to_string()),
        StoreError::NotFound(_) => Fault::new(Reason::NotFound, error.to_string()),
        StoreError::Persist(error) => Fault::internal(error),
    }
}

fn random<const N: usize>() -> Result<[u8; N], Fault> {
    let mut bits = [0; N];
    aws_lc_rs::rand::fill(&mut bits).map_err(Fault::internal)?;
    Ok(bits)
}
