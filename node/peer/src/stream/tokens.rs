//! Sends an access token once for each stream, instead of with every call.
//!
//! Each direction of a stream has a table of numbered slots. A call names the slot of its token, and the first such call also
//! fills it. Both ends have the same table because frames arrive in order. The provider puts the token back into the request's
//! headers, and so checks its expiry and revocation for every call.

use super::calls::Violation;
use bytes::Bytes;
use foldhash::HashMap;
use http::HeaderValue;
use p2p_proto::v1::PeerCall;

/// The feature by which a hello says that its sender reads slots.
pub(super) const TOKEN_SLOTS: &str = "token-slots";
/// The number of slots. They are numbered from 1, because 0 stands for a call without a slot.
const SLOTS: u32 = 64;
/// The largest token that gets a slot, in bytes. A larger one stays in the headers.
pub(super) const TOKEN_MAX: usize = 2048;

/// The tokens that the peer has in its slots.
#[derive(Default)]
pub(super) struct SentTokens(HashMap<Bytes, u32>);

impl SentTokens {
    /// Makes `call` name the slot of `token`, and fill that slot if the token is new. Send the calls in this order.
    pub(super) fn assign(&mut self, token: &HeaderValue, call: &mut PeerCall) {
        if let Some(slot) = self.0.get(token.as_bytes()) {
            call.token_slot = *slot;
            return;
        }
        // A full table is cleared. That needs no record of use, and costs each active token only one more transfer.
        if self.0.len() == SLOTS as usize {
            self.0.clear();
        }
        call.token_slot = self.0.len() as u32 + 1;
        // Copied, since the header would keep the whole buffer of its request.
        call.token = Bytes::copy_from_slice(token.as_bytes());
        self.0.insert(call.token.clone(), call.token_slot);
    }
}

/// The tokens that the peer has put into slots.
#[derive(Default)]
pub(super) struct ReceivedTokens(HashMap<u32, HeaderValue>);

impl ReceivedTokens {
    /// The token of `call`, if it names a slot. Pass every call of the stream, including calls that will be refused.
    pub(super) fn resolve(&mut self, call: &PeerCall) -> Result<Option<HeaderValue>, Violation> {
        if call.token_slot == 0 && call.token.is_empty() {
            return Ok(None);
        }
        if !(1..=SLOTS).contains(&call.token_slot) || call.token.len() > TOKEN_MAX {
            return Err(Violation::Malformed);
        }
        if !call.token.is_empty() {
            // Copies, since the field would keep the whole buffer of its frame.
            let mut token = HeaderValue::from_bytes(&call.token).map_err(|_| Violation::Malformed)?;
            token.set_sensitive(true);
            self.0.insert(call.token_slot, token);
        }
        let token = self.0.get(&call.token_slot).ok_or(Violation::Malformed)?;
        Ok(Some(token.clone()))
    }
}

// No token may reach a log.
impl std::fmt::Debug for SentTokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SentTokens")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn token(number: u32) -> HeaderValue {
        format!("Bearer {number}").parse().unwrap()
    }

    fn call_with(sent: &mut SentTokens, token: &HeaderValue) -> PeerCall {
        let mut call = PeerCall::default();
        sent.assign(token, &mut call);
        call
    }

    proptest! {
        #[test]
        fn each_call_arrives_with_its_own_token(numbers in proptest::collection::vec(0..2 * SLOTS, 0..500)) {
            let mut sent = SentTokens::default();
            let mut received = ReceivedTokens::default();
            for token in numbers.into_iter().map(token) {
                let call = call_with(&mut sent, &token);
                prop_assert_eq!(received.resolve(&call), Ok(Some(token)));
            }
            prop_assert!(sent.0.len().max(received.0.len()) <= SLOTS as usize);
        }
    }

    #[test]
    fn a_token_travels_once() {
        let mut sent = SentTokens::default();
        assert_eq!(call_with(&mut sent, &token(1)).token, "Bearer 1");
        assert_eq!(call_with(&mut sent, &token(2)).token, "Bearer 2");
        assert_eq!(call_with(&mut sent, &token(1)).token, "");
    }

    #[test]
    fn a_call_without_a_slot_gets_no_earlier_token() {
        let mut received = ReceivedTokens::default();
        received.resolve(&call_with(&mut SentTokens::default(), &token(1))).unwrap();
        assert_eq!(received.resolve(&PeerCall::default()), Ok(None));
    }

    #[test]
    fn an_empty_slot_or_one_out_of_bounds_is_a_violation() {
        let too_large = "x".repeat(TOKEN_MAX + 1);
        for (token_slot, token) in [(1, ""), (0, "x"), (SLOTS + 1, "x"), (1, "a\nb"), (1, too_large.as_str())]
        {
            let call = PeerCall { token_slot, token: token.to_owned().into(), ..PeerCall::default() };
            assert_eq!(ReceivedTokens::default().resolve(&call), Err(Violation::Malformed), "{token_slot}");
        }
    }
}
