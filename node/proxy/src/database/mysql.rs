//! The packets of MySQL and MariaDB: the greeting, and the login that follows it.
//!
//! The greeting alone decides a health check. But the server blocks a host that leaves 100 handshakes in a row unfinished, so
//! the node goes on to a login without a password, which the server normally denies.

use super::check::{CheckResult, CheckStep, RESPONSE_MAX, USER};

/// The first byte of a greeting, which is the version of the protocol.
const GREETING: u8 = 10;
const OK: u8 = 0;
const ERROR: u8 = 0xff;
/// No login has that many packets.
const SEQUENCE_MAX: u8 = 16;
/// The capability `CLIENT_SSL`.
const TLS: u16 = 0x0800;

/// How a login has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoginResult {
    /// The server has let the node in without a password.
    Accepted,
    /// The server takes logins only over TLS. MariaDB counts this login as an unfinished handshake.
    NeedsTls,
    /// The server has denied the login, or speaks another protocol.
    Denied,
}

/// What a login does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LoginStep {
    /// Reads more of the response.
    Read,
    /// Sends these bytes, and reads a new response.
    Reply(Vec<u8>),
    /// Sends `request`, starts TLS, sends `login`, and reads a new response.
    StartTls { request: Vec<u8>, login: Vec<u8> },
    /// Ends the login.
    End(LoginResult),
}

/// The first packet of a response.
enum Packet<'a> {
    Incomplete,
    OtherProtocol,
    Complete { sequence: u8, kind: u8, body: &'a [u8] },
}

impl<'a> Packet<'a> {
    fn read(response: &'a [u8]) -> Self {
        let Some((&[low, middle, high, sequence], rest)) = response.split_first_chunk() else {
            return Self::Incomplete;
        };
        let length = u32::from_le_bytes([low, middle, high, 0]) as usize;
        if length + 4 > RESPONSE_MAX || sequence > SEQUENCE_MAX {
            return Self::OtherProtocol;
        }
        match rest.get(..length) {
            None => Self::Incomplete,
            Some([]) => Self::OtherProtocol,
            Some([kind, body @ ..]) => Self::Complete { sequence, kind: *kind, body },
        }
    }
}

/// Reads a greeting, or an error. Returns `None` for an incomplete response.
pub(super) fn read_greeting(response: &[u8]) -> Option<CheckStep> {
    let result = match Packet::read(response) {
        Packet::Incomplete => return None,
        Packet::Complete { kind: ERROR, body, .. } => read_error(body),
        Packet::Complete { sequence: 0, kind: GREETING, .. } => CheckResult::Ready,
        Packet::Complete { .. } | Packet::OtherProtocol => CheckResult::OtherProtocol,
    };
    Some(CheckStep::End(result))
}

fn read_error(body: &[u8]) -> CheckResult {
    const SERVER_SHUTDOWN: u16 = 1053;
    const HOST_IS_BLOCKED: u16 = 1129;
    const HOST_NOT_PRIVILEGED: u16 = 1130;
    let Some((code, message)) = body.split_first_chunk() else { return CheckResult::OtherProtocol };
    let message = String::from_utf8_lossy(message).into_owned();
    match u16::from_le_bytes(*code) {
        SERVER_SHUTDOWN => CheckResult::NotReady(message),
        HOST_IS_BLOCKED | HOST_NOT_PRIVILEGED => CheckResult::RefusesAddress(message),
        _ => CheckResult::Ready,
    }
}

/// What follows in a login from the `response` so far. If the server `needs_tls`, the login uses TLS while the greeting offers it.
pub(crate) fn next_login_step(response: &[u8], needs_tls: bool) -> LoginStep {
    const SECURE_TRANSPORT_REQUIRED: [u8; 2] = 3159_u16.to_le_bytes();
    let (sequence, kind, body) = match Packet::read(response) {
        Packet::Incomplete => return LoginStep::Read,
        Packet::OtherProtocol => return LoginStep::End(LoginResult::Denied),
        Packet::Complete { sequence, kind, body } => (sequence, kind, body),
    };
    match (sequence, kind) {
        (0, GREETING) if needs_tls && offers_tls(body) => {
            LoginStep::StartTls { request: packet(1, &login_head(TLS)), login: packet(2, &login(TLS)) }
        }
        (0, GREETING) => LoginStep::Reply(packet(1, &login(0))),
        (_, ERROR) if body.starts_with(&SECURE_TRANSPORT_REQUIRED) => LoginStep::End(LoginResult::NeedsTls),
        (0, _) | (_, ERROR) => LoginStep::End(LoginResult::Denied),
        (_, OK) => LoginStep::End(LoginResult::Accepted),
        // Another method of authentication requests the password, which is empty.
        _ => LoginStep::Reply(packet(sequence + 1, &[])),
    }
}

/// Whether the capabilities in the body of a `greeting` include TLS.
fn offers_tls(greeting: &[u8]) -> bool {
    /// The zero that ends the server's version, the connection's id, the start of the salt, and a filler.
    const SKIPPED: usize = 1 + 4 + 8 + 1;
    let Some(version_length) = greeting.iter().position(|byte| *byte == 0) else { return false };
    let Some(&[low, high, ..]) = greeting.get(version_length + SKIPPED..) else { return false };
    u16::from_le_bytes([low, high]) & TLS != 0
}

/// The start of a login with these `extra_capabilities`. By itself, it is the request for TLS.
fn login_head(extra_capabilities: u16) -> Vec<u8> {
    /// `CLIENT_LONG_PASSWORD`, `CLIENT_PROTOCOL_41`, `CLIENT_SECURE_CONNECTION` and `CLIENT_PLUGIN_AUTH`.
    const CAPABILITIES: u32 = 0x0008_8201;
    const PACKET_MAX: u32 = 1 << 24;
    const UTF8: &[u8] = &[33];
    const RESERVED: &[u8] = &[0; 23];
    let capabilities = CAPABILITIES | u32::from(extra_capabilities);
    let limits = [capabilities.to_le_bytes(), PACKET_MAX.to_le_bytes()].concat();
    [limits.as_slice(), UTF8, RESERVED].concat()
}

fn login(extra_capabilities: u16) -> Vec<u8> {
    const NO_PASSWORD: &[u8] = &[0];
    const METHOD: &[u8] = b"mysql_native_password\0";
    [login_head(extra_capabilities).as_slice(), USER, NO_PASSWORD, METHOD].concat()
}

/// The packet that ends a session.
pub(crate) fn quit() -> Vec<u8> {
    const COM_QUIT: u8 = 1;
    packet(0, &[COM_QUIT])
}

pub(super) fn packet(sequence: u8, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).expect("it is short");
    [&[length, 0, 0, sequence], payload].concat()
}

/// Reads `response` as a part of a login.
pub(super) fn fuzz(response: &[u8]) {
    assert!(next_login_step(response, true) != LoginStep::Read || response.len() < RESPONSE_MAX);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn greeting(capabilities: u16) -> Vec<u8> {
        packet(0, &[&b"\x0a11.8\0\x01\0\0\0saltsalt\0"[..], &capabilities.to_le_bytes()].concat())
    }

    fn error(code: u16) -> Vec<u8> {
        packet(2, &[&[ERROR][..], &code.to_le_bytes()].concat())
    }

    #[test]
    fn a_login_uses_tls_only_if_the_server_needs_and_offers_it() {
        let plain = LoginStep::Reply(packet(1, &login(0)));
        assert_eq!(next_login_step(&greeting(0xffff), false), plain);
        assert_eq!(next_login_step(&greeting(!TLS), true), plain);

        let LoginStep::StartTls { request, login } = next_login_step(&greeting(TLS), true) else {
            panic!("no TLS");
        };
        assert_eq!(request[..8], [32, 0, 0, 1, 0x01, 0x8a, 0x08, 0]);
        assert_eq!(login[3], 2);
        assert!(login[4..].starts_with(&request[4..]));
    }

    #[test]
    fn a_response_to_a_login_is_judged_once_it_is_complete() {
        let responses = [
            (packet(2, b"\xfecaching_sha2_password\0"), LoginStep::Reply(vec![0, 0, 0, 3])),
            (packet(2, &[OK; 7]), LoginStep::End(LoginResult::Accepted)),
            (error(1045), LoginStep::End(LoginResult::Denied)),
            (error(3159), LoginStep::End(LoginResult::NeedsTls)),
            (packet(0, &[OK; 7]), LoginStep::End(LoginResult::Denied)),
        ];
        for (response, step) in responses {
            assert_eq!(next_login_step(&response, false), step, "{response:?}");
            for length in 0..response.len() {
                assert_eq!(next_login_step(&response[..length], false), LoginStep::Read, "{response:?}");
            }
        }
    }
}
