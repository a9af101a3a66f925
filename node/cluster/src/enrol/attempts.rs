//! Rate limits for enrolment attempts: a leaky bucket for each address, and a global one for all addresses together.
//!
//! Guessing 256 random bits is hopeless anyway; the limits bound the work and the log lines that anonymous clients can cause.
//! Successful attempts are refunded, so that many nodes can join at once. An address that has used up its own bucket
//! is refused before it fills the global bucket, so a single anonymous client only blocks itself.

use p2p_types::{MonotonicTime, bucket::LeakyBucket};
use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    time::{Duration, Instant},
};

/// The burst allowed for one address.
pub(crate) const ADDRESS_BURST: u32 = 32;
/// The burst allowed for all addresses together.
pub(crate) const GLOBAL_BURST: u32 = 256;
/// The time in which an address regains one attempt.
const ADDRESS_REFILL: Duration = Duration::from_secs(2);
/// The time in which the global bucket regains one attempt.
const GLOBAL_REFILL: Duration = Duration::from_millis(50);
/// The maximum number of addresses with buckets of their own; all others share one.
pub(crate) const MAX_ADDRESSES: usize = 4096;

/// The buckets of all addresses.
#[derive(Debug)]
pub(crate) struct AttemptLimiter {
    started: Instant,
    addresses: HashMap<IpAddr, LeakyBucket>,
    /// Shared by the addresses that do not fit into `addresses`.
    overflow: LeakyBucket,
    global: LeakyBucket,
}

impl AttemptLimiter {
    /// Starts without any attempt.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            started: now,
            addresses: HashMap::new(),
            overflow: LeakyBucket::default(),
            global: LeakyBucket::default(),
        }
    }

    /// Charges one attempt to `address`.
    ///
    /// # Errors
    ///
    /// How long to wait, if no attempt is left; nothing is charged then.
    pub(crate) fn charge(&mut self, address: IpAddr, now: Instant) -> Result<(), Duration> {
        let now = MonotonicTime::at(now - self.started);
        if !self.has_capacity_for(address) {
            // An empty bucket is the same as a new one, so it can be dropped.
            self.addresses.retain(|_, bucket| !bucket.level(now).is_zero());
        }
        // An attempt fits once a bucket has drained to one attempt below its burst.
        let global_wait = self.global.falls_to(GLOBAL_REFILL * (GLOBAL_BURST - 1)).since(now);
        let own = self.bucket(address);
        let own_wait = own.falls_to(ADDRESS_REFILL * (ADDRESS_BURST - 1)).since(now);
        let wait = own_wait.max(global_wait);
        if !wait.is_zero() {
            return Err(wait);
        }
        own.add(now, ADDRESS_REFILL);
        self.global.add(now, GLOBAL_REFILL);
        Ok(())
    }

    /// Refunds what a successful attempt was charged.
    pub(crate) fn refund(&mut self, address: IpAddr) {
        self.bucket(address).remove(ADDRESS_REFILL);
        self.global.remove(GLOBAL_REFILL);
    }

    fn has_capacity_for(&self, address: IpAddr) -> bool {
        self.addresses.len() < MAX_ADDRESSES || self.addresses.contains_key(&bucket_key(address))
    }

    /// The bucket of `address`, or the shared overflow bucket if the map is full.
    fn bucket(&mut self, address: IpAddr) -> &mut LeakyBucket {
        if !self.has_capacity_for(address) {
            return &mut self.overflow;
        }
        self.addresses.entry(bucket_key(address)).or_default()
    }
}

/// Maps an IPv6 address to its /64 network, since a client usually has at least that many addresses.
fn bucket_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => IpAddr::V4(address),
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn address(number: u32) -> IpAddr {
        IpAddr::V4(Ipv4Addr::from_bits(number))
    }

    #[test]
    fn an_address_that_tries_too_often_waits_and_others_do_not() {
        let start = Instant::now();
        let mut attempts = AttemptLimiter::new(start);
        for _ in 0..ADDRESS_BURST {
            assert_eq!(attempts.charge(address(1), start), Ok(()));
        }
        assert_eq!(attempts.charge(address(1), start), Err(ADDRESS_REFILL));
        assert_eq!(attempts.charge(address(2), start), Ok(()));
        let later = start + ADDRESS_REFILL;
        assert_eq!(attempts.charge(address(1), later), Ok(()));
        assert_eq!(attempts.charge(address(1), later), Err(ADDRESS_REFILL));
    }

    #[test]
    fn all_together_are_limited_too() {
        let start = Instant::now();
        let mut attempts = AttemptLimiter::new(start);
        for number in 0..GLOBAL_BURST {
            assert_eq!(attempts.charge(address(number), start), Ok(()));
        }
        assert_eq!(attempts.charge(address(9_999), start), Err(GLOBAL_REFILL));
        assert_eq!(attempts.charge(address(9_999), start + GLOBAL_REFILL), Ok(()));
    }

    #[test]
    fn success_costs_nothing() {
        let start = Instant::now();
        let mut attempts = AttemptLimiter::new(start);
        for _ in 0..10 * GLOBAL_BURST {
            assert_eq!(attempts.charge(address(1), start), Ok(()));
            attempts.refund(address(1));
        }
    }

    #[test]
    fn the_number_of_buckets_is_bounded() {
        let start = Instant::now();
        let mut attempts = AttemptLimiter::new(start);
        for number in 0..2 * u32::try_from(MAX_ADDRESSES).unwrap() {
            // Slow enough for the global limit.
            let now = start + GLOBAL_REFILL * number / 1000;
            let _charged_or_not: Result<(), Duration> = attempts.charge(address(number), now);
        }
        assert!(attempts.addresses.len() <= MAX_ADDRESSES);
        let much_later = start + Duration::from_secs(3600);
        assert_eq!(attempts.charge(address(u32::MAX), much_later), Ok(()));
        assert!(attempts.addresses.len() <= MAX_ADDRESSES);
    }

    #[test]
    fn an_ipv6_network_shares_one_bucket() {
        let start = Instant::now();
        let mut attempts = AttemptLimiter::new(start);
        for number in 0..ADDRESS_BURST {
            let host: IpAddr = format!("2001:db8::{number:x}").parse().unwrap();
            assert_eq!(attempts.charge(host, start), Ok(()));
        }
        assert!(attempts.charge("2001:db8::ffff".parse().unwrap(), start).is_err());
    }
}
