//! Routes: which instances of a service get a call.
//!
//! Keys are placed by rendezvous hashing (Thaler and Ravishankar 1998), among subsets with weights (Schindelhauer and
//! Schomaker 2005). So every node makes the same choice without any shared state, losing an instance moves only its own keys,
//! and raising a canary's weight moves keys only towards it.

use rand::{Rng, RngExt as _};
use std::{collections::BTreeMap, fmt, time::Duration};

/// Labels by name.
pub type Labels = BTreeMap<String, String>;

/// How calls of some methods are sent.
#[derive(Clone, Debug, Default)]
pub struct Route {
    /// Its line in the document.
    pub line: u64,
    /// Empty for all instances alike.
    pub split: Vec<Subset>,
    /// The longest that a unary call may take.
    pub timeout: Option<Duration>,
    /// Replaces what the schema says.
    pub idempotent: Option<bool>,
    /// The request header whose value chooses the instance, in lower case.
    pub hash_on: Option<String>,
    /// How long a call waits while no instance can take it.
    pub queue_timeout: Option<Duration>,
    /// Whether a server holds the calls on purpose, until it has something to say.
    pub long_poll: Option<bool>,
}

/// The instances with some labels, and their share of the calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subset {
    /// All of these must match.
    pub labels: Labels,
    /// Relative to the other subsets; 0 for no calls.
    pub weight: u32,
}

/// A process that takes calls.
#[derive(Clone, Copy, Debug)]
pub struct Instance<'a> {
    /// Its node.
    pub node: &'a str,
    /// Its name there.
    pub name: &'a str,
    /// Its own labels, then those of its node.
    pub labels: [&'a Labels; 2],
    /// Whether nothing speaks against it.
    pub healthy: bool,
}

/// The instances of each subset of a split, by their index. It holds as long as the instances and their labels do, so that a call
/// need not look at them all.
#[derive(Debug, PartialEq, Eq)]
pub struct Subsets {
    /// Without a split, one subset has all instances.
    pub members: Vec<Vec<usize>>,
    /// The instances for any attempt: those in a subset with a weight.
    pub eligible: Vec<usize>,
}

/// Where one call may go. Instances are identified by their index.
#[derive(Debug, PartialEq, Eq)]
pub struct Selection {
    /// The index of the chosen subset; 0 without a split.
    pub subset: usize,
    /// The instances for the first attempt.
    pub preferred: Vec<usize>,
    /// The instances for any attempt: those in a subset with a weight.
    pub eligible: Vec<usize>,
}

impl Subset {
    /// Whether `instance` has its labels.
    pub fn contains(&self, instance: &Instance<'_>) -> bool {
        self.labels
            .iter()
            .all(|(name, value)| instance.labels.iter().find_map(|it| it.get(name)) == Some(value))
    }
}

impl Route {
    /// The value of `hash_on` that stands for the node where a call has entered.
    pub const ENTRY_NODE: &str = "p2p-entry-node";

    /// Whether the calls of one entry node stay together.
    pub fn hashes_on_entry_node(&self) -> bool {
        self.hash_on.as_deref() == Some(Self::ENTRY_NODE)
    }

    /// How long a call may wait for an instance; `None` if it may not.
    pub fn queues_for(&self) -> Option<Duration> {
        self.queue_timeout.filter(|timeout| !timeout.is_zero())
    }

    /// Whether its calls are long polls.
    pub fn is_long_poll(&self) -> bool {
        self.long_poll == Some(true)
    }

    /// Whether it has a say in the choice of the instance.
    pub fn steers(&self) -> bool {
        !self.split.is_empty() || self.hash_on.is_some()
    }

    /// Divides `instances` among the subsets.
    pub fn arrange(&self, instances: &[Instance<'_>]) -> Subsets {
        let those = |is_in: &dyn Fn(&Instance<'_>) -> bool| -> Vec<usize> {
            (0..instances.len()).filter(|at| is_in(&instances[*at])).collect()
        };
        if self.split.is_empty() {
            return Subsets { members: vec![those(&|_| true)], eligible: those(&|_| true) };
        }
        Subsets {
            members: self.split.iter().map(|subset| those(&|it| subset.contains(it))).collect(),
            eligible: those(&|it| self.split.iter().any(|subset| subset.weight > 0 && subset.contains(it))),
        }
    }

    /// The subsets that get calls: those with a weight and a healthy instance, or else with any instance.
    pub fn usable(&self, instances: &[Instance<'_>]) -> Vec<usize> {
        self.usable_of(&self.arrange(instances), |at| instances[at].healthy)
    }

    fn usable_of(&self, subsets: &Subsets, is_healthy: impl Fn(usize) -> bool) -> Vec<usize> {
        let with = |wanted: &dyn Fn(usize) -> bool| -> Vec<usize> {
            let has =
                |at: &usize| self.split[*at].weight > 0 && subsets.members[*at].iter().copied().any(wanted);
            (0..self.split.len()).filter(has).collect()
        };
        Some(with(&is_healthy)).filter(|usable| !usable.is_empty()).unwrap_or_else(|| with(&|_| true))
    }

    /// The subset for a call whose `hash_on` header is `key`; `None` if no instance is eligible. A provider passes the subset
    /// that the entry node has `drawn`.
    pub fn draw(
        &self,
        subsets: &Subsets,
        is_healthy: impl Fn(usize) -> bool,
        key: Option<&[u8]>,
        drawn: Option<usize>,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        let usable = self.usable_of(subsets, is_healthy);
        let seed = key.map_or_else(|| rng.random(), |key| hash(0, [key]));
        let score = |at: &usize| {
            let Subset { labels, weight } = &self.split[*at];
            let place =
                hash(seed, labels.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]));
            f64::from(*weight) / -(((place >> 12) as f64 + 0.5) / (1_u64 << 52) as f64).ln()
        };
        let draw = || usable.iter().copied().max_by(|one, other| score(one).total_cmp(&score(other)));
        let subset = drawn.filter(|drawn| usable.contains(drawn)).or_else(draw);
        (!subsets.eligible.is_empty()).then(|| subset.unwrap_or(0))
    }

    /// The one among the `members` of a subset that gets `key`: a healthy one, if there is any. `names` returns the node and
    /// the name of an instance.
    pub fn place<'a>(
        key: &[u8],
        members: &[usize],
        names: impl Fn(usize) -> [&'a str; 2],
        is_healthy: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let (seed, mut best) = (hash(0, [key]), None);
        for &at in members {
            let rank = hash(seed, names(at).map(str::as_bytes));
            // Health costs more to look up, and matters for few.
            if Some((true, rank, at)) > best {
                best = best.max(Some((is_healthy(at), rank, at)));
            }
        }
        best.map(|(.., at)| at)
    }

    /// [`Self::arrange`], [`Self::draw`] and [`Self::place`] for a single call.
    pub fn select(
        &self,
        instances: &[Instance<'_>],
        key: Option<&[u8]>,
        drawn: Option<usize>,
        rng: &mut impl Rng,
    ) -> Option<Selection> {
        let (mut subsets, is_healthy) = (self.arrange(instances), |at: usize| instances[at].healthy);
        let subset = self.draw(&subsets, is_healthy, key, drawn, rng)?;
        let mut preferred = subsets.members.swap_remove(subset);
        if let Some(key) = key {
            let names = |at: usize| [instances[at].node, instances[at].name];
            preferred = Vec::from_iter(Self::place(key, &preferred, names, is_healthy));
        }
        Some(Selection { subset, preferred, eligible: subsets.eligible })
    }
}

/// FNV-1a with the finalizer of SplitMix64. Nodes of all releases must agree on it.
fn hash<'a>(seed: u64, parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let bytes = parts.into_iter().flat_map(|part| part.iter().chain(&[0xff]));
    let hash = bytes.fold(seed ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

impl fmt::Display for Subset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels: Vec<_> = self.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        write!(f, "{{{}}}", labels.join(", "))
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<_> =
            (self.split.iter().map(|subset| format!("{subset} with weight {}", subset.weight)))
                .chain(self.hash_on.iter().map(|header| format!("hash on {header}")))
                .chain(self.timeout.map(|timeout| format!("timeout {timeout:?}")))
                .chain(
                    self.idempotent.map(|idempotent| {
                        if idempotent { "idempotent" } else { "not idempotent" }.to_owned()
                    }),
                )
                .chain(self.queues_for().map(|timeout| format!("queue timeout {timeout:?}")))
                .chain(self.is_long_poll().then(|| "long poll".to_owned()))
                .collect();
        write!(
            f,
            "line {} of the policy{}{}",
            self.line,
            if parts.is_empty() { "" } else { ": " },
            parts.join("; ")
        )
    }
}
