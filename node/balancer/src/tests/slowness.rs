//! What slow responses do to an endpoint's share of the calls.

use super::*;

const FAST: Duration = Duration::from_millis(2);
const SLOW: Duration = Duration::from_millis(200);

/// Two endpoints at other nodes, and a client that makes one call after the other.
struct Pair {
    endpoints: [EndpointState; 2],
    method: MethodState,
    rng: StdRng,
    now: MonotonicTime,
}

impl Pair {
    /// Only the first endpoint has had calls.
    fn new(protocol: p2p_types::Protocol) -> Self {
        let mut pair = Self {
            endpoints: Default::default(),
            method: MethodState::of(1, protocol),
            rng: StdRng::seed_from_u64(0),
            now: seconds(1.0),
        };
        for _ in 0..100 {
            pair.call(0, FAST);
        }
        pair
    }

    fn call(&mut self, at: usize, took: Duration) {
        let mut guard = self.endpoints[at].begin(self.now, &self.method, CallKind::Unary, None);
        self.now = self.now + took;
        self.endpoints[at].end(self.now, &self.method, &mut guard, CallOutcome::Success, Some(took));
        self.now = self.now + milliseconds(30);
    }

    /// How many of the next 100 calls go to the second endpoint, where each takes `took`.
    fn share_of_second(&mut self, took: Duration) -> usize {
        let mut share = 0;
        for _ in 0..100 {
            let picker = Picker {
                method: &self.method,
                kind: CallKind::Unary,
                timeout: None,
                tiers: remote_tiers(2, 0),
                rotation: &self.method.all_endpoints,
            };
            let get = |at: usize| Subchannel { state: &self.endpoints[at], weight: 1.0, relayed: false };
            let at = picker.pick(self.now, get, &mut self.rng).unwrap();
            self.call(at, [FAST, took][at]);
            share += at;
        }
        share
    }
}

#[test]
fn one_slow_response_costs_an_endpoint_no_turn() {
    for protocol in [p2p_types::Protocol::Grpc, p2p_types::Protocol::Http] {
        for earlier_calls in [0, 1, 3, 50] {
            let mut pair = Pair::new(protocol);
            for _ in 0..earlier_calls {
                pair.call(1, FAST);
            }
            pair.call(1, SLOW);
            let share = pair.share_of_second(FAST);
            assert!(share >= 45, "{protocol:?}, after {earlier_calls} calls: {share}");
        }
    }
}

#[test]
fn an_endpoint_that_stays_slow_is_avoided_until_its_latency_is_forgotten() {
    for protocol in [p2p_types::Protocol::Grpc, p2p_types::Protocol::Http] {
        let mut pair = Pair::new(protocol);
        let share = pair.share_of_second(SLOW);
        assert!((2..10).contains(&share), "{protocol:?}: {share}");
        pair.endpoints[1].forget_latency();
        let share = pair.share_of_second(FAST);
        assert!(share >= 45, "{protocol:?}: {share}");
    }
}
