//! The network between processes. Links behave like TCP: the first message pays for a handshake, later ones arrive in order,
//! a lost segment delays everything behind it, and a reset loses everything in flight. In addition, frames may be dropped,
//! duplicated and reordered, as if queues overflowed.

use p2p_types::MonotonicTime;
use rand::{RngExt as _, rngs::StdRng};
use std::{collections::HashMap, time::Duration};

/// The delay before a lost segment is sent again, which doubles each time (RFC 6298 with the lower bound that Linux uses).
const RETRANSMIT: Duration = Duration::from_millis(200);
/// The round trips of TCP and TLS before the first frame, and the CPU time of the handshake.
const HANDSHAKE_TRIPS: u32 = 5;
const HANDSHAKE_CPU: Duration = Duration::from_millis(2);

/// The quality of the network, as shares of messages from 0 to 1.
#[derive(Clone, Copy, Debug, Default)]
pub struct Weather {
    /// Segments that are lost and sent again.
    pub loss: f64,
    /// Messages after which the connection is reset.
    pub reset: f64,
    /// Frames that are lost for good.
    pub drop: f64,
    /// Frames that arrive twice.
    pub double: f64,
    /// Frames that arrive out of order.
    pub swap: f64,
}

/// The amount of data sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub frames: u64,
    /// The size of the encoded messages, without TLS and TCP.
    pub bytes: u64,
}

/// When a message arrives, and whether it arrives twice.
pub struct Arrival {
    pub at: MonotonicTime,
    pub twice: bool,
}

pub struct Links {
    pub weather: Weather,
    /// The range of the one-way latency.
    pub latency: (Duration, Duration),
    /// For each direction of an open connection, when the last message sent arrives.
    busy: HashMap<(u32, u32), MonotonicTime>,
}

impl Links {
    pub fn new() -> Self {
        let latency = (Duration::from_micros(500), Duration::from_millis(2));
        Self { weather: Weather::default(), latency, busy: HashMap::new() }
    }

    pub fn trip(&self, rng: &mut StdRng) -> Duration {
        let (least, most) = self.latency;
        let span = u64::try_from((most - least).as_nanos()).expect("a short trip").max(1);
        least + Duration::from_nanos(rng.random_range(0..span))
    }

    pub fn is_open(&self, one: usize, other: usize) -> bool {
        self.busy.contains_key(&(one as u32, other as u32))
    }

    /// Opens a connection and returns when it is ready.
    pub fn open(&mut self, now: MonotonicTime, from: usize, to: usize, rng: &mut StdRng) -> MonotonicTime {
        let ready = now + self.trip(rng) * HANDSHAKE_TRIPS + HANDSHAKE_CPU;
        self.busy.insert((from as u32, to as u32), ready);
        self.busy.insert((to as u32, from as u32), ready);
        ready
    }

    pub fn close(&mut self, one: usize, other: usize) {
        self.busy.remove(&(one as u32, other as u32));
        self.busy.remove(&(other as u32, one as u32));
    }

    /// Sends a message over the open connection. Returns `None` if it does not arrive.
    pub fn carry(&mut self, now: MonotonicTime, from: usize, to: usize, rng: &mut StdRng) -> Option<Arrival> {
        let weather = self.weather;
        let mut chance = |share: f64| share > 0.0 && rng.random_bool(share);
        if chance(weather.drop) {
            return None;
        }
        if chance(weather.reset) {
            self.close(from, to);
            return None;
        }
        let (mut late, mut delay) = (Duration::ZERO, RETRANSMIT);
        while chance(weather.loss) {
            late += delay;
            delay *= 2;
        }
        let (swapped, twice) = (chance(weather.swap), chance(weather.double));
        let mut at = now + self.trip(rng) + late;
        if !swapped && let Some(busy) = self.busy.get_mut(&(from as u32, to as u32)) {
            at = at.max(*busy);
            *busy = at;
        }
        Some(Arrival { at, twice })
    }
}
