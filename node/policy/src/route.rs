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
    /// Whether the methods are idempotent, whatever their schema declares.
    pub idempotent: Option<bool>,
    /// The request header whose value chooses the instance, in lower case.
    pub hash_on: Option<String>,
    /// How long a call waits while no instance can take it.
    pub queue_timeout: Option<Duration>,
    /// Whether a server holds the calls on purpose, until it has something to send.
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
    /// Whether the instance has no known problem.
    pub healthy: bool,
}

/// The instances of each subset of a split, by their index. The result stays valid until the instances or their labels change, so
/// a call need not examine all instances.
#[derive(Debug, PartialEq, Eq)]
pub struct Subsets {
    /// Without a split, one subset has all instances.
    pub members: Vec<Vec<usize>>,
    /// The instances for any attempt: the members of the subsets with a weight.
    pub eligible: Vec<usize>,
}

/// Where one call may go. Instances are identified by their index.
#[derive(Debug, PartialEq, Eq)]
pub struct Selection {
    /// The index of the chosen subset; 0 without a split.
    pub subset: usize,
    /// The instances for the first attempt.
    pub preferred: Vec<usize>,
    /// The instances for any attempt: the members of the subsets with a weight.
    pub eligible: Vec<usize>,
}

impl Subset {
    /// Whether `instance` has all labels of this subset. A label of the instance overrides the same label of its node.
    pub(crate) fn contains(&self, instance: &Instance<'_>) -> bool {
        self.labels
            .iter()
            .all(|(name, value)| instance.labels.iter().find_map(|label| label.get(name)) == Some(value))
    }

    /// Its score in the weighted rendezvous for `seed`; the highest wins.
    fn score(&self, seed: u64) -> f64 {
        let labels = self.labels.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        // The upper 52 bits of the hash become a number strictly between 0 and 1.
        let uniform = ((hash(seed, labels) >> 12) as f64 + 0.5) / (1_u64 << 52) as f64;
        f64::from(self.weight) / -uniform.ln()
    }
}

/// An instance in the rendezvous for a key. The greatest wins, and the fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RankedInstance {
    is_healthy: bool,
    rank: u64,
    index: usize,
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

    /// Whether the route affects the choice of the instance.
    pub fn steers(&self) -> bool {
        !self.split.is_empty() || self.hash_on.is_some()
    }

    /// Divides `instances` among the subsets.
    pub fn arrange(&self, instances: &[Instance<'_>]) -> Subsets {
        if self.split.is_empty() {
            let all: Vec<usize> = (0..instances.len()).collect();
            return Subsets { members: vec![all.clone()], eligible: all };
        }
        let mut members = vec![Vec::new(); self.split.len()];
        let mut eligible = Vec::new();
        for (index, instance) in instances.iter().enumerate() {
            let mut has_weight = false;
            for (number, subset) in self.split.iter().enumerate() {
                if subset.contains(instance) {
                    members[number].push(index);
                    has_weight |= subset.weight > 0;
                }
            }
            if has_weight {
                eligible.push(index);
            }
        }
        Subsets { members, eligible }
    }

    /// The subsets that get calls: the weighted subsets that have a healthy instance, or else the weighted subsets that have any
    /// instance.
    pub fn usable(&self, instances: &[Instance<'_>]) -> Vec<usize> {
        self.usable_of(&self.arrange(instances), |index| instances[index].healthy)
    }

    /// [`Self::usable`] for instances that are already arranged.
    fn usable_of(&self, subsets: &Subsets, is_healthy: impl Fn(usize) -> bool) -> Vec<usize> {
        let weighted = (0..self.split.len()).filter(|index| self.split[*index].weight > 0);
        let healthy: Vec<usize> = weighted
            .clone()
            .filter(|index| subsets.members[*index].iter().copied().any(&is_healthy))
            .collect();
        if !healthy.is_empty() {
            return healthy;
        }
        weighted.filter(|index| !subsets.members[*index].is_empty()).collect()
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
        let seed = match key {
            Some(key) => hash(0, [key]),
            None => rng.random(),
        };
        if subsets.eligible.is_empty() {
            return None;
        }
        if let Some(drawn) = drawn
            && usable.contains(&drawn)
        {
            return Some(drawn);
        }
        let score = |index: &usize| self.split[*index].score(seed);
        let best = usable.into_iter().max_by(|one, other| score(one).total_cmp(&score(other)));
        // Without a split, all instances are in subset 0.
        Some(best.unwrap_or(0))
    }

    /// The instance among the `members` of a subset that gets `key`. It is healthy, unless no member is. `names` returns the node
    /// and the name of an instance.
    pub fn instance_for_key<'a>(
        key: &[u8],
        members: &[usize],
        names: impl Fn(usize) -> [&'a str; 2],
        is_healthy: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let seed = hash(0, [key]);
        let mut best = None;
        for &index in members {
            let rank = hash(seed, names(index).map(str::as_bytes));
            let if_healthy = RankedInstance { is_healthy: true, rank, index };
            // Health costs more to look up, and matters only for an instance that could win.
            if Some(if_healthy) > best {
                best = best.max(Some(RankedInstance { is_healthy: is_healthy(index), ..if_healthy }));
            }
        }
        best.map(|best| best.index)
    }

    /// [`Self::arrange`], [`Self::draw`] and [`Self::instance_for_key`] for a single call.
    pub fn select(
        &self,
        instances: &[Instance<'_>],
        key: Option<&[u8]>,
        drawn: Option<usize>,
        rng: &mut impl Rng,
    ) -> Option<Selection> {
        let mut subsets = self.arrange(instances);
        let is_healthy = |index: usize| instances[index].healthy;
        let subset = self.draw(&subsets, is_healthy, key, drawn, rng)?;
        let mut preferred = subsets.members.swap_remove(subset);
        if let Some(key) = key {
            let names = |index: usize| [instances[index].node, instances[index].name];
            preferred = Vec::from_iter(Self::instance_for_key(key, &preferred, names, is_healthy));
        }
        Some(Selection { subset, preferred, eligible: subsets.eligible })
    }
}

/// FNV-1a with the finalizer of SplitMix64. Nodes of all releases must agree on it.
fn hash<'a>(seed: u64, parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    // The byte 0xff ends each part, so that ("ab", "c") and ("a", "bc") differ.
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
        let mut parts = Vec::new();
        for subset in &self.split {
            parts.push(format!("{subset} with weight {}", subset.weight));
        }
        if let Some(header) = &self.hash_on {
            parts.push(format!("hash on {header}"));
        }
        if let Some(timeout) = self.timeout {
            parts.push(format!("timeout {timeout:?}"));
        }
        if let Some(idempotent) = self.idempotent {
            parts.push(if idempotent { "idempotent" } else { "not idempotent" }.to_owned());
        }
        if let Some(timeout) = self.queues_for() {
            parts.push(format!("queue timeout {timeout:?}"));
        }
        if self.is_long_poll() {
            parts.push("long poll".to_owned());
        }
        write!(f, "line {} of the policy", self.line)?;
        if !parts.is_empty() {
            write!(f, ": {}", parts.join("; "))?;
        }
        Ok(())
    }
}
