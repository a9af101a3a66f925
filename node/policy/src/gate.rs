//! The decision about a call of a user service. Real calls, `rpc explain` and the tests of a policy all call [`Gate::decide`].
//!
//! A call must pass two sets of rules: the cluster's policy, which gives a [`Verdict`], and the node's own `access`. A rule
//! *lists* a caller if its `allow` includes that caller. A policy that *audits* marks the calls that it would deny, but lets
//! them pass. A workload is *placed* at the nodes, and under the users or bridges, that the policy names for it.
//!
//! The result is a `Decision`. Its `allowed` says whether this node may serve the call, and `is_left_to_provider` whether it may
//! forward the call even if not. `identity` is the name under which the call goes on. `audited` marks a call that the policy
//! would deny if it did not only audit.

use super::{Allow, DefaultAccess, Policy, Rule, Rules};
use p2p_types::{ClusterId, NodeId, Principal, Role, SpiffeId, TokenHolder};
use std::{fmt, sync::LazyLock};

/// A caller, as far as rules are concerned.
#[derive(Clone, Copy, Debug)]
pub struct Requester<'a> {
    /// Who the caller is, apart from its workload.
    pub principal: &'a Principal,
    /// Its workload, which replaces the principal. The gate checks the claim.
    pub workload: Option<&'a str>,
    /// The local user.
    pub uid: Option<u32>,
    /// That user's name.
    pub user_name: Option<&'a str>,
    /// The bridge of a container on this host.
    pub bridge: Option<&'a str>,
    /// The node that forwarded the call.
    pub forwarded_by: Option<&'a SpiffeId>,
    /// Whether the scope of its token includes the method.
    pub in_scope: bool,
    /// Whether an admin chose the subject of its token, or allowed the token that issued it to choose it.
    pub subject_vouched: bool,
    /// Whether it came with a forwarded certificate that is not trusted. The caller then has credentials, but no name.
    pub is_unverified: bool,
}

impl<'a> Requester<'a> {
    /// The Unix user of a caller that has no credentials, and is no workload.
    fn bare_uid(&self) -> Option<u32> {
        let is_bare = matches!(self.principal, Principal::Anonymous) && self.workload.is_none();
        if is_bare { self.uid } else { None }
    }

    /// `principal` over its own connection, with the method in scope.
    pub fn of(principal: &'a Principal) -> Self {
        Self {
            principal,
            workload: None,
            uid: None,
            user_name: None,
            bridge: None,
            forwarded_by: None,
            in_scope: true,
            subject_vouched: true,
            is_unverified: false,
        }
    }

    /// Whether `callers` includes this caller, by the rules of a node's own `access`.
    pub fn is_among(&self, callers: &Allow) -> bool {
        if self.is_unverified {
            return matches!(callers, Allow::Anonymous | Allow::Authenticated);
        }
        match self.workload {
            Some(name) if *callers == Allow::Authenticated || callers.workload() == Some(name) => true,
            // A workload replaces the principal. So any other entry must admit it without credentials: as `anonymous`, or by its
            // local user.
            Some(_) => {
                let in_scope = false;
                callers.admits(&Principal::Anonymous, in_scope, self.uid)
            }
            None => callers.admits(self.principal, self.in_scope, self.uid),
        }
    }

    /// [`Self::is_among`] by the rules of a policy. These match a token's subject only if an admin chose or allowed it
    /// (`subject_vouched`), since the issuer of a token could otherwise pick any subject that a rule lists.
    fn is_among_by_policy(&self, callers: &Allow) -> bool {
        let is_subject = matches!(callers, Allow::Subject(_)) && callers.workload().is_none();
        (self.subject_vouched || !is_subject) && self.is_among(callers)
    }

    /// Whether it has neither credentials nor a local user.
    pub fn is_anonymous(&self) -> bool {
        let has_name = *self.principal != Principal::Anonymous || self.workload.is_some();
        !has_name && !self.is_unverified && self.uid.is_none()
    }

    /// Whether it has credentials that only `default: allow` admits without a rule.
    fn needs_rule(&self) -> bool {
        let is_worker = matches!(self.principal, Principal::Certificate(id) if id.role == Role::Worker);
        is_worker || self.workload.is_some() || self.is_unverified
    }

    /// The node that claims the caller's certificate, unless that is the node's own.
    fn claimed_by(&self) -> Option<&'a SpiffeId> {
        let Principal::Certificate(claimed) = self.principal else { return None };
        let forwarder = self.forwarded_by?;
        if claimed == forwarder { None } else { Some(forwarder) }
    }

    /// The caller as services and other nodes see it, once it acts as `identity`.
    pub fn presented(self, identity: ActsAs) -> Self {
        match identity {
            ActsAs::Own => self,
            ActsAs::WithoutWorkload => Self { workload: None, ..self },
            ActsAs::Unverified => Self { principal: &Principal::Anonymous, is_unverified: true, ..self },
        }
    }

    /// What a provider learns of the caller from the entry node.
    pub fn forwarded(self, entry: &'a SpiffeId) -> Self {
        let principal = if self.workload.is_some() { &Principal::Anonymous } else { self.principal };
        Self { principal, uid: None, user_name: None, bridge: None, forwarded_by: Some(entry), ..self }
    }
}

/// Displays a caller with its kind, so that no caller can be mistaken for another kind.
impl fmt::Display for Requester<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_unverified {
            return f.write_str("a caller with an unverified certificate");
        }
        match (self.workload, self.principal, self.uid) {
            (Some(name), ..) => write!(f, "workload:{name}"),
            (None, Principal::Token(holder), _) => write!(f, "the token of {:?}", holder.subject.as_str()),
            (None, Principal::Certificate(id), None) => write!(f, "the certificate {id}"),
            (None, Principal::Certificate(id), Some(uid)) => write!(f, "Unix user {uid} ({id})"),
            (None, Principal::Anonymous, Some(uid)) => write!(f, "Unix user {uid}"),
            (None, Principal::Anonymous, None) => f.write_str("an anonymous caller"),
        }
    }
}

/// Runs `decide` with a typical caller among `callers`, who presents credentials at the provider and has the method in scope. The
/// tests of a policy and `p2pctl` use this, since they have no real call.
pub fn as_caller<T>(callers: &Allow, cluster: &ClusterId, decide: impl FnOnce(&Requester<'_>) -> T) -> T {
    let principal = callers.example(cluster);
    let uid = if let Allow::User(uid) = callers { Some(*uid) } else { None };
    decide(&Requester { workload: callers.workload(), uid, ..Requester::of(&principal) })
}

impl Allow {
    /// The principal of a typical caller among these.
    pub fn example(&self, cluster: &ClusterId) -> Principal {
        let certificate = |cluster: &ClusterId, role: Role, name: Option<&NodeId>| {
            let name = name.cloned().unwrap_or_else(|| role.as_str().parse().expect("a valid name"));
            Principal::Certificate(SpiffeId::new(cluster.clone(), role, name))
        };
        let token = |subject| Principal::Token(TokenHolder { subject, jti: "".into() });
        match self {
            Self::Anonymous | Self::User(_) => Principal::Anonymous,
            Self::Subject(_) if self.workload().is_some() => Principal::Anonymous,
            Self::Admin => certificate(cluster, Role::Admin, None),
            Self::Node => certificate(cluster, Role::Worker, None),
            Self::Certificate(glob) => certificate(&glob.cluster, glob.role, glob.name.as_ref()),
            Self::Authenticated | Self::Token => token("token".parse().expect("a valid subject")),
            Self::Subject(subject) => token(subject.clone()),
        }
    }
}

/// What a policy says about a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No rule lists the caller, and the default admits it if it has credentials.
    Unruled,
    /// No rule lists the caller, and `default` is unset, which admits no such caller. The provider's own `access` still may.
    NeedsRule,
    /// The rule in this line lists the caller.
    Allowed(u64),
    /// The rule in this line does not list the caller.
    Denied(u64),
    /// The rule in this line lists the caller, but does not trust the node that forwarded the call.
    UntrustedForwarder(u64),
    /// No rule matches, and the default is to deny.
    DeniedByDefault,
    /// The caller's workload does not run where the call entered.
    NotPlaced,
}

impl Verdict {
    fn denies(self) -> bool {
        !matches!(self, Self::Unruled | Self::NeedsRule | Self::Allowed(_))
    }
}

/// The identity with which a call goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActsAs {
    /// The caller's own identity.
    Own,
    /// The identity that the caller's user has without a policy. The policy only audits, and would deny the workload.
    WithoutWorkload,
    /// No name: neither rules nor the service may rely on a certificate that an untrusted node claims.
    Unverified,
}

impl Rule {
    /// Whether its `via` names `node`.
    fn is_via(&self, node: &SpiffeId) -> bool {
        self.via.as_ref().is_some_and(|via| super::any_matches(via, &node.name))
    }

    fn lists(&self, requester: &Requester<'_>) -> bool {
        self.allow
            .iter()
            .any(|callers| requester.is_among_by_policy(callers) && !callers.is_others_by_default())
    }

    /// What this rule says about `requester`. A caller that it does not list is denied, unless the rule leaves others to the
    /// `default`.
    fn verdict(&self, requester: &Requester<'_>, default: Verdict) -> Verdict {
        // By default, coordinators are trusted to forward a caller's certificate. A `via` replaces them with the nodes that it
        // names.
        let is_trusted = match requester.claimed_by() {
            None => true,
            Some(forwarder) if self.via.is_some() => self.is_via(forwarder),
            Some(forwarder) => forwarder.role == Role::Coordinator,
        };
        let trusted_caller = if is_trusted { *requester } else { requester.presented(ActsAs::Unverified) };
        if self.lists(&trusted_caller) {
            Verdict::Allowed(self.line)
        } else if self.allow.iter().any(Allow::is_others_by_default) {
            default
        } else if self.lists(requester) {
            Verdict::UntrustedForwarder(self.line)
        } else {
            Verdict::Denied(self.line)
        }
    }
}

impl Policy {
    /// What the rules say, whatever the mode.
    pub fn verdict(&self, requester: &Requester<'_>, path: &str) -> Verdict {
        let default = match self.default {
            DefaultAccess::Deny => Verdict::DeniedByDefault,
            DefaultAccess::Unset if requester.needs_rule() => Verdict::NeedsRule,
            DefaultAccess::Unset | DefaultAccess::Allow => Verdict::Unruled,
        };
        let matches = self.access.matches(path);
        let mut verdict = match matches.exact {
            Some(rule) => rule.verdict(requester, default),
            None => default,
        };
        // Some servers ignore letter case, so a rule for another spelling can deny the call, but not allow it.
        for rule in &matches.other_case {
            let other = rule.verdict(requester, default);
            if other.denies() {
                return other;
            }
            if other == Verdict::NeedsRule && !verdict.denies() {
                verdict = other;
            }
        }
        verdict
    }

    /// The identity with which a call of `path` goes on.
    pub fn identity(&self, requester: &Requester<'_>, path: &str) -> ActsAs {
        // In any mode, a worker is trusted to forward another caller's certificate only if the rule's `via` names it.
        if let Some(forwarder) = requester.claimed_by()
            && forwarder.role != Role::Coordinator
            && !self.access.find(path).is_some_and(|rule| rule.is_via(forwarder))
        {
            return ActsAs::Unverified;
        }
        let is_local_workload = requester.workload.is_some() && requester.forwarded_by.is_none();
        if self.audit && is_local_workload && self.verdict(requester, path).denies() {
            return ActsAs::WithoutWorkload;
        }
        ActsAs::Own
    }

    /// The policy by which a cluster without one decides.
    pub fn empty() -> &'static Self {
        static EMPTY: LazyLock<Policy> = LazyLock::new(Policy::default);
        &EMPTY
    }

    /// The decision of a node without its own `access`. A workload is assumed to call at one of its nodes.
    pub fn decide_typical(&self, requester: &Requester<'_>, path: &str) -> Decision {
        // The call enters at a made-up node that matches the workload's first glob. For other callers, any name will do.
        let home = requester.workload.and_then(|name| self.workloads.get(name)?.nodes.first());
        let node = home.and_then(|glob| glob.to_string().replace('*', "x").parse().ok());
        let node: NodeId = node.unwrap_or_else(|| "node".parse().expect("a valid id"));
        Gate { policy: Some((self, &node)), access: &Rules::default() }.decide(requester, path)
    }

    /// Whether the workload `name` runs at the node where the call entered, as the caller's user or behind its bridge.
    fn places_workload(&self, name: &str, requester: &Requester<'_>, node: &NodeId) -> bool {
        let Some(workload) = self.workloads.get(name) else { return false };
        let entry = requester.forwarded_by.map_or(node, |entry| &entry.name);
        workload.runs_on(entry)
            && requester.uid.is_none_or(|uid| workload.runs_as(uid, requester.user_name))
            && requester.bridge.is_none_or(|bridge| workload.is_behind(bridge))
    }
}

/// The current rules of one node.
#[derive(Clone, Copy, Debug)]
pub struct Gate<'a> {
    /// The cluster's policy, and the node.
    pub policy: Option<(&'a Policy, &'a NodeId)>,
    /// The node's own `access`, with each rule's number as its line. It narrows what a policy allows, and admits the
    /// callers that [need a rule](Verdict::NeedsRule).
    pub access: &'a Rules<Rule>,
}

/// What a node's own `access` says about a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnRule {
    None,
    /// The rule with this number lists the caller.
    Lists(u64),
    /// The rule with this number matches the method, and does not list the caller.
    Refuses(u64),
}

/// Whether a call may go on.
#[derive(Clone, Copy, Debug)]
pub struct Decision {
    /// The result, if this node serves the call.
    pub allowed: bool,
    /// Whether this entry node may forward the call although it is not allowed here, since the provider's own `access` may list
    /// the caller.
    pub is_left_to_provider: bool,
    /// Whether the policy would deny the call, but only audits.
    pub audited: bool,
    /// The identity with which it goes on.
    pub identity: ActsAs,
    verdict: Verdict,
    own_access: OwnRule,
    /// Whether the call is refused only because it came through a listener with `service`; see [`Self::without_defaults`].
    is_refused_by_listener: bool,
}

impl Gate<'_> {
    /// Decides about a call of `path`, a method of a user service.
    pub fn decide(&self, requester: &Requester<'_>, path: &str) -> Decision {
        let policy = self.policy.map_or(Policy::empty(), |(policy, _)| policy);

        // 1. A certificate that an untrusted node has forwarded loses its name.
        let identity = policy.identity(requester, path);
        let requester =
            if identity == ActsAs::Unverified { requester.presented(identity) } else { *requester };

        // 2. The cluster's policy gives its verdict.
        let verdict = if self.is_workload_placed(&requester) {
            policy.verdict(&requester, path)
        } else {
            Verdict::NotPlaced
        };

        // 3. A policy that only audits lets a denied call pass. A false claim of a workload is refused in any mode, or the
        // service would see it.
        let is_denial_audited = policy.audit && verdict.denies() && verdict != Verdict::NotPlaced;
        // An audited call is decided as if there were no rules and workloads, so its caller still needs credentials.
        let requester =
            if is_denial_audited { requester.presented(ActsAs::WithoutWorkload) } else { requester };

        // 4. The node's own `access` may refuse the caller, or supply the rule that the caller needs.
        let own_access = self.own_rule(&requester, path);
        let lacks_rule = verdict == Verdict::NeedsRule && own_access == OwnRule::None;
        let audited = is_denial_audited || (policy.audit && lacks_rule);

        // 5. The call must pass both the policy and the node.
        let passes_policy = audited || !(verdict.denies() || lacks_rule);
        let passes_node = match own_access {
            OwnRule::Refuses(_) => false,
            OwnRule::Lists(_) => true,
            // A caller that no rule lists needs credentials.
            OwnRule::None => {
                matches!(verdict, Verdict::Allowed(_)) || requester.is_among(&Allow::Authenticated)
            }
        };
        Decision {
            allowed: passes_policy && passes_node,
            is_left_to_provider: lacks_rule && !audited && requester.forwarded_by.is_none(),
            audited,
            identity,
            verdict,
            own_access,
            is_refused_by_listener: false,
        }
    }

    /// Whether the caller is no workload, or a workload that the policy places where the call entered.
    fn is_workload_placed(&self, requester: &Requester<'_>) -> bool {
        let Some(workload) = requester.workload else { return true };
        self.policy.is_some_and(|(policy, node)| policy.places_workload(workload, requester, node))
    }

    /// What the node's own `access` says. Every rule that matches `path` in any letter case must list the caller.
    fn own_rule(&self, requester: &Requester<'_>, path: &str) -> OwnRule {
        let matches = self.access.matches(path);
        for rule in matches.other_case.iter().chain(&matches.exact) {
            if !rule.allow.iter().any(|callers| requester.is_among(callers)) {
                return OwnRule::Refuses(rule.line);
            }
        }
        match matches.exact {
            Some(rule) => OwnRule::Lists(rule.line),
            None => OwnRule::None,
        }
    }
}

impl Decision {
    /// Whether a rule lists the caller, so that it is not admitted by a default.
    pub fn is_by_rule(&self) -> bool {
        matches!(self.verdict, Verdict::Allowed(_)) || matches!(self.own_access, OwnRule::Lists(_))
    }

    /// The decision for a connection to a listener with `service`, where no default admits a caller: any web page can send
    /// bytes to a local port, in the name of the browser's user.
    pub fn without_defaults(self) -> Self {
        if (self.allowed || self.is_left_to_provider) && !self.is_by_rule() {
            Self { allowed: false, is_left_to_provider: false, is_refused_by_listener: true, ..self }
        } else {
            self
        }
    }

    /// Whether the policy denies the call because no rule lists its caller.
    pub fn is_unlisted(&self) -> bool {
        let lacks_rule = self.verdict == Verdict::NeedsRule && self.own_access == OwnRule::None;
        !self.audited && (lacks_rule || matches!(self.verdict, Verdict::Denied(_) | Verdict::DeniedByDefault))
    }

    /// The deciding rule, in words.
    pub fn reason(&self, requester: &Requester<'_>) -> String {
        if self.is_refused_by_listener {
            return "for TCP and HTTP services, a listener allows only callers that a rule names".to_owned();
        }
        let is_token = matches!(requester.principal, Principal::Token(_));
        if is_token && !requester.in_scope && !self.allowed {
            return "this token's scope does not include the method".to_owned();
        }
        let is_unverified = requester.is_unverified || self.identity == ActsAs::Unverified;
        if is_unverified && !self.allowed {
            return format!(
                "{}; {} is a worker, so it is not trusted to forward a caller's certificate: connect to a coordinator, use an \
                 access token, or list the worker in the `via` of a rule",
                self.rules_reason(requester),
                requester.forwarded_by.map_or("", |node| node.name.as_str())
            );
        }
        self.rules_reason(requester)
    }

    /// What the policy and the node's own `access` say, in words.
    fn rules_reason(&self, requester: &Requester<'_>) -> String {
        let policy = self.policy_reason(requester);
        if self.verdict.denies() && !self.audited {
            return policy;
        }
        let audit = if self.audited { ", but the policy only audits" } else { "" };
        format!("{policy}{audit}{}", self.own_reason(requester))
    }

    /// What the policy says, in words.
    fn policy_reason(&self, requester: &Requester<'_>) -> String {
        let is_token = matches!(requester.principal, Principal::Token(_));
        match self.verdict {
            Verdict::Unruled if let Some(uid) = requester.bare_uid() => {
                format!("no policy rule allows Unix user {uid}")
            }
            Verdict::Unruled => "no policy rule lists the caller".to_owned(),
            Verdict::NeedsRule if self.own_access != OwnRule::None => "no policy rule lists the caller".to_owned(),
            Verdict::NeedsRule => {
                "no policy rule lists the caller, and only admins, coordinators and access tokens may call without one"
                    .to_owned()
            }
            Verdict::Allowed(line) => format!("the rule in line {line} of the policy lists the caller"),
            Verdict::Denied(line) if is_token && !requester.subject_vouched => format!(
                "the rule in line {line} of the policy does not list the caller, and ignores the subject of a token issued by \
                 one without --may-issue"
            ),
            Verdict::Denied(line) => {
                format!("the rule in line {line} of the policy does not list the caller")
            }
            Verdict::UntrustedForwarder(line) => format!(
                "the rule in line {line} of the policy does not trust {} to forward a caller's certificate; call through a \
                 node in its `via`",
                requester.forwarded_by.map_or("", |node| node.name.as_str())
            ),
            Verdict::DeniedByDefault => {
                "no rule of the policy lists the caller, and its default is deny".to_owned()
            }
            Verdict::NotPlaced => {
                "the policy does not place this workload on the node where the call entered".to_owned()
            }
        }
    }

    /// What the node decides about a call that the policy lets pass, as the end of that sentence.
    fn own_reason(&self, requester: &Requester<'_>) -> String {
        match (self.own_access, self.verdict) {
            (OwnRule::Lists(number), _) => format!("; rule {number} of the node's `access` lists the caller"),
            (OwnRule::Refuses(number), _) => {
                format!("; rule {number} of the node's `access` does not list the caller")
            }
            (OwnRule::None, Verdict::Allowed(_) | Verdict::NeedsRule) => String::new(),
            (OwnRule::None, _) if self.allowed && self.audited => {
                ", so any caller with credentials is allowed".to_owned()
            }
            (OwnRule::None, _) if self.allowed => ", and the default allows it".to_owned(),
            (OwnRule::None, _) if self.audited && requester.workload.is_some() => {
                ", and without a policy its user has no credentials".to_owned()
            }
            (OwnRule::None, _) if requester.bare_uid().is_some() => String::new(),
            (OwnRule::None, _) => ", so the caller needs credentials".to_owned(),
        }
    }
}
