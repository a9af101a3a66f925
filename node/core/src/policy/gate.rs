//! The decision about a call of a user service. Real calls, `rpc explain` and the tests of a policy all ask [`Gate::decide`].

use super::{Allow, Policy, Rule, Rules};
use crate::{ClusterId, NodeId, Principal, Role, SpiffeId, TokenHolder};
use std::fmt;

/// A caller, as far as rules are concerned.
#[derive(Clone, Copy, Debug)]
pub struct Requester<'a> {
    /// Who it is apart from its workload.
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
        }
    }

    /// Whether `who` includes it, by the rules of a node's own `access`.
    pub fn is(&self, who: &Allow) -> bool {
        match self.workload {
            Some(name) if *who == Allow::Authenticated || who.workload() == Some(name) => true,
            // A workload replaces the principal, so beyond that only `anonymous` and its local user include it.
            Some(_) => {
                let in_scope = false;
                who.admits(&Principal::Anonymous, in_scope, self.uid)
            }
            None => who.admits(self.principal, self.in_scope, self.uid),
        }
    }

    /// [`Self::is`] by the rules of a policy, which ignores a subject that nobody vouches for.
    fn is_strictly(&self, who: &Allow) -> bool {
        let is_subject = matches!(who, Allow::Subject(_)) && who.workload().is_none();
        (self.subject_vouched || !is_subject) && self.is(who)
    }

    /// Whether it has neither credentials nor a local user.
    pub fn is_anonymous(&self) -> bool {
        *self.principal == Principal::Anonymous && self.workload.is_none() && self.uid.is_none()
    }

    /// The caller that services and other nodes are shown.
    pub fn presented(self, identity: ActsAs) -> Self {
        match identity {
            ActsAs::Own => self,
            ActsAs::WithoutWorkload => Self { workload: None, ..self },
            ActsAs::Anonymous => Self { principal: &Principal::Anonymous, ..self },
        }
    }

    /// What a provider learns of it from the entry node.
    pub fn forwarded(self, entry: &'a SpiffeId) -> Self {
        let principal = if self.workload.is_some() { &Principal::Anonymous } else { self.principal };
        Self { principal, uid: None, user_name: None, bridge: None, forwarded_by: Some(entry), ..self }
    }
}

/// Shows a caller with its kind, so that none passes for another.
impl fmt::Display for Requester<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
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

/// Runs `ask` with a typical caller among `who`, who presents credentials at the provider and has the method in scope.
pub fn as_caller<T>(who: &Allow, cluster: &ClusterId, ask: impl FnOnce(&Requester<'_>) -> T) -> T {
    let principal = who.example(cluster);
    let uid = if let Allow::User(uid) = who { Some(*uid) } else { None };
    ask(&Requester { workload: who.workload(), uid, ..Requester::of(&principal) })
}

impl Allow {
    /// The principal of a typical caller among these.
    #[doc(hidden)]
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
    /// No rule matches, and the default is to allow.
    Unruled,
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
        !matches!(self, Self::Unruled | Self::Allowed(_))
    }
}

/// The identity with which a call goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActsAs {
    /// The caller's.
    Own,
    /// That which its user has without a policy: this one only audits, and would deny the workload.
    WithoutWorkload,
    /// None: anybody is admitted, but the service must not see a certificate that an untrusted node claims.
    Anonymous,
}

impl Rule {
    /// Whether the node that forwarded a call is believed about the caller's certificate. Every node is trusted about itself.
    fn trusts_forwarder(&self, requester: &Requester<'_>) -> bool {
        let Principal::Certificate(claimed) = requester.principal else { return true };
        let Some(forwarder) = requester.forwarded_by else { return true };
        if claimed == forwarder {
            return true;
        }
        match &self.via {
            Some(via) => super::any_matches(via, &forwarder.name),
            None => forwarder.role == Role::Coordinator,
        }
    }

    fn admits_anybody(&self) -> bool {
        self.allow.contains(&Allow::Anonymous)
    }

    /// What this rule says about `requester`. A caller that it does not list is denied, unless the rule leaves others to the
    /// `default`.
    fn verdict(&self, requester: &Requester<'_>, default: Verdict) -> Verdict {
        let is_listed =
            self.allow.iter().any(|who| requester.is_strictly(who) && !who.is_others_by_default());
        if !is_listed {
            let leaves_others_to_default = self.allow.iter().any(Allow::is_others_by_default);
            return if leaves_others_to_default { default } else { Verdict::Denied(self.line) };
        }
        if self.trusts_forwarder(requester) || self.admits_anybody() {
            Verdict::Allowed(self.line)
        } else {
            Verdict::UntrustedForwarder(self.line)
        }
    }
}

impl Policy {
    /// What the rules say, whatever the mode.
    pub fn verdict(&self, requester: &Requester<'_>, path: &str) -> Verdict {
        let matches = self.access.matches(path);
        let default = if self.default_deny { Verdict::DeniedByDefault } else { Verdict::Unruled };
        // Some servers ignore letter case, so a rule for another spelling can deny the call, but not allow it.
        for rule in &matches.other_case {
            let verdict = rule.verdict(requester, default);
            if verdict.denies() {
                return verdict;
            }
        }
        match matches.exact {
            Some(rule) => rule.verdict(requester, default),
            None => default,
        }
    }

    /// The identity with which a call of `path` goes on.
    pub fn identity(&self, requester: &Requester<'_>, path: &str) -> ActsAs {
        let is_forwarded = requester.forwarded_by.is_some();
        if self.audit {
            let is_local_workload = requester.workload.is_some() && !is_forwarded;
            if is_local_workload && self.verdict(requester, path).denies() {
                return ActsAs::WithoutWorkload;
            }
            return ActsAs::Own;
        }
        let is_claim = is_forwarded && matches!(requester.principal, Principal::Certificate(_));
        if is_claim
            && let Some(rule) = self.access.find(path)
            && rule.admits_anybody()
            && !rule.trusts_forwarder(requester)
        {
            return ActsAs::Anonymous;
        }
        ActsAs::Own
    }

    /// The decision of a node without its own `access`. A workload calls at one of its nodes.
    pub fn decide_typical(&self, requester: &Requester<'_>, path: &str) -> Decision {
        // The call enters at a made-up node that matches the workload's first glob. For other callers, any name will do.
        let home = requester.workload.and_then(|name| self.workloads.get(name)?.nodes.first());
        let node = home.and_then(|glob| glob.to_string().replace('*', "x").parse().ok());
        let node: NodeId = node.unwrap_or_else(|| "node".parse().expect("a valid id"));
        Gate { policy: Some((self, &node)), access: &Rules::default() }.decide(requester, path)
    }

    /// Whether the workload `name` runs at the node where the call entered, as the caller's user or behind its bridge.
    fn places(&self, name: &str, requester: &Requester<'_>, node: &NodeId) -> bool {
        let Some(workload) = self.workloads.get(name) else { return false };
        let entry = requester.forwarded_by.map_or(node, |entry| &entry.name);
        workload.runs_on(entry)
            && requester.uid.is_none_or(|uid| workload.runs_as(uid, requester.user_name))
            && requester.bridge.is_none_or(|bridge| workload.is_behind(bridge))
    }
}

/// The rules in force at one node.
#[derive(Clone, Copy, Debug)]
pub struct Gate<'a> {
    /// The cluster's policy, and the node.
    pub policy: Option<(&'a Policy, &'a NodeId)>,
    /// The node's own `access`, with each rule's number as its line. It can only narrow what a policy allows.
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
    /// The result.
    pub allowed: bool,
    /// Whether the policy would deny the call, but only audits.
    pub audited: bool,
    /// The identity with which it goes on.
    pub identity: ActsAs,
    verdict: Verdict,
    own: OwnRule,
    /// Whether only a raw listener refuses the call.
    needs_rule: bool,
}

impl Gate<'_> {
    /// Decides about a call of `path`, a method of a user service.
    pub fn decide(&self, requester: &Requester<'_>, path: &str) -> Decision {
        let (verdict, identity) = self.ask_policy(requester, path);
        let only_audits = self.policy.is_some_and(|(policy, _)| policy.audit);
        // A false claim of a workload is refused in any mode, or the service would see it.
        let audited = only_audits && verdict.denies() && verdict != Verdict::NotPlaced;
        // An audited call is treated as without a policy, where there are no workloads.
        let requester = requester.presented(if audited { ActsAs::WithoutWorkload } else { identity });
        let own = self.own_rule(&requester, path);

        let passes_policy = audited || !verdict.denies();
        let passes_node = match own {
            OwnRule::Refuses(_) => false,
            OwnRule::Lists(_) => true,
            // A caller that no rule lists needs credentials.
            OwnRule::None => matches!(verdict, Verdict::Allowed(_)) || requester.is(&Allow::Authenticated),
        };
        Decision { allowed: passes_policy && passes_node, audited, identity, verdict, own, needs_rule: false }
    }

    /// What the policy says, whatever its mode, and the identity with which the call would go on.
    fn ask_policy(&self, requester: &Requester<'_>, path: &str) -> (Verdict, ActsAs) {
        let Some((policy, node)) = self.policy else {
            // Only a policy places workloads.
            let verdict = if requester.workload.is_some() { Verdict::NotPlaced } else { Verdict::Unruled };
            return (verdict, ActsAs::Own);
        };
        if let Some(workload) = requester.workload
            && !policy.places(workload, requester, node)
        {
            return (Verdict::NotPlaced, ActsAs::Own);
        }
        let identity = policy.identity(requester, path);
        let verdict = match identity {
            ActsAs::Anonymous => policy.verdict(&requester.presented(identity), path),
            ActsAs::Own | ActsAs::WithoutWorkload => policy.verdict(requester, path),
        };
        (verdict, identity)
    }

    /// Every rule that matches `path` in any letter case must list the caller.
    fn own_rule(&self, requester: &Requester<'_>, path: &str) -> OwnRule {
        let matches = self.access.matches(path);
        for rule in matches.other_case.iter().chain(&matches.exact) {
            if !rule.allow.iter().any(|who| requester.is(who)) {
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
        matches!(self.verdict, Verdict::Allowed(_)) || matches!(self.own, OwnRule::Lists(_))
    }

    /// The decision for a connection to a listener with `service`, where no default admits a caller: any web page can send
    /// bytes to a local port, in the name of the browser's user.
    pub fn at_raw_listener(self) -> Self {
        if self.allowed && !self.is_by_rule() {
            Self { allowed: false, needs_rule: true, ..self }
        } else {
            self
        }
    }

    /// Whether the policy denies the call because no rule lists its caller.
    #[doc(hidden)]
    pub fn is_unlisted(&self) -> bool {
        !self.audited && matches!(self.verdict, Verdict::Denied(_) | Verdict::DeniedByDefault)
    }

    /// The deciding rule, in words.
    pub fn reason(&self, requester: &Requester<'_>) -> String {
        if self.needs_rule {
            return "for TCP and HTTP services, a listener admits only callers that a rule names".to_owned();
        }
        let is_token = matches!(requester.principal, Principal::Token(_));
        if is_token && !requester.in_scope && !self.allowed {
            return "this token's scope does not include the method".to_owned();
        }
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
                 node in its `via`, by default a coordinator",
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

    /// What the node makes of a call that the policy lets pass, as the end of that sentence.
    fn own_reason(&self, requester: &Requester<'_>) -> String {
        match (self.own, self.verdict) {
            (OwnRule::Lists(number), _) => format!("; rule {number} of the node's `access` lists the caller"),
            (OwnRule::Refuses(number), _) => {
                format!("; rule {number} of the node's `access` does not list the caller")
            }
            (OwnRule::None, Verdict::Allowed(_)) => String::new(),
            (OwnRule::None, _) if self.allowed => ", so any caller with credentials is admitted".to_owned(),
            (OwnRule::None, _) if self.audited && requester.workload.is_some() => {
                ", and without a policy its user has no credentials".to_owned()
            }
            (OwnRule::None, _) if requester.bare_uid().is_some() => String::new(),
            (OwnRule::None, _) => ", so the caller needs credentials".to_owned(),
        }
    }
}
