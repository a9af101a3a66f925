//! What a health check sends to each kind of server, and what the response means. No check has credentials, so an error passes
//! unless it means that the server accepts no clients from this node.

use super::{Database, LoginResponse, mysql};

/// The most bytes that are read for one response.
pub const RESPONSE_MAX: usize = 4096;
/// The user whom a check names, and whom the server's log shows.
pub(super) const USER: &[u8] = b"p2p_check\0";

/// What a response says of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// The server responds to clients.
    Ready,
    /// PostgreSQL responds, but its `pg_hba.conf` denies the check. It may admit other users.
    DeniesCheck,
    /// The server refuses most commands for now, with this message.
    Busy(String),
    /// The server is starting or stopping, and has sent this message.
    NotReady(String),
    /// The server refuses every client from the node's address, with this message.
    RefusesAddress(String),
    /// The server speaks another protocol.
    OtherProtocol,
}

/// What a check does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckStep {
    /// Reads more of the response.
    Read,
    /// Ends the check with this result.
    End(CheckResult),
}

/// What a check sends first.
pub fn request(database: Database) -> Vec<u8> {
    match database {
        Database::Postgres => postgres_startup(),
        // The server speaks first.
        Database::MySql => Vec::new(),
        Database::Redis => b"*1\r\n$4\r\nPING\r\n".to_vec(),
        Database::Memcached => b"version\r\n".to_vec(),
        Database::Amqp => b"AMQP\x00\x00\x09\x01".to_vec(),
    }
}

/// What follows from the `response` so far.
pub fn next_step(database: Database, response: &[u8]) -> CheckStep {
    let step = match database {
        Database::Postgres => postgres(response),
        Database::MySql => mysql::read_greeting(response),
        Database::Redis => line(response).map(redis),
        Database::Memcached => line(response).map(memcached),
        Database::Amqp => amqp(response),
    };
    match step {
        Some(step) => step,
        None if response.len() < RESPONSE_MAX => CheckStep::Read,
        None => OTHER_PROTOCOL,
    }
}

/// Whether the `response` to a check says that the server asks for no password. MySQL says so only after a login.
pub(crate) fn needs_no_password(database: Database, response: &[u8]) -> bool {
    const AUTHENTICATION_OK: &[u8] = b"R\0\0\0\x08\0\0\0\0";
    match database {
        Database::Postgres => response.starts_with(AUTHENTICATION_OK),
        Database::Redis => response.starts_with(b"+PONG"),
        Database::MySql | Database::Memcached | Database::Amqp => false,
    }
}

const READY: CheckStep = CheckStep::End(CheckResult::Ready);
const OTHER_PROTOCOL: CheckStep = CheckStep::End(CheckResult::OtherProtocol);

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn postgres_startup() -> Vec<u8> {
    const VERSION_3: &[u8] = &[0, 3, 0, 0];
    let body = [VERSION_3, b"user\0", USER, b"database\0postgres\0\0"].concat();
    let length = u32::try_from(4 + body.len()).expect("it is short");
    [&length.to_be_bytes(), body.as_slice()].concat()
}

/// Reads a request to authenticate, or an error. Like the other readers, it returns `None` for an incomplete response.
fn postgres(response: &[u8]) -> Option<CheckStep> {
    let (&kind, rest) = response.split_first()?;
    let length = u32::from_be_bytes(*rest.first_chunk()?) as usize;
    // `R` requests authentication, and `E` is an error. The length includes its own four bytes.
    if !b"RE".contains(&kind) || !(4..RESPONSE_MAX).contains(&length) {
        return Some(OTHER_PROTOCOL);
    }
    let body = rest.get(4..length)?;
    // Each field of an error is a letter and a text. The codes 57P0x are for a start, a stop and a crash.
    let field = |letter: &[u8]| body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(letter));
    if kind == b'E' && field(b"C57P0").is_some() {
        return Some(CheckStep::End(CheckResult::NotReady(text(field(b"M").unwrap_or_default()))));
    }
    if LoginResponse::of(response) == LoginResponse::Denied {
        return Some(CheckStep::End(CheckResult::DeniesCheck));
    }
    Some(READY)
}

/// The first line of `response`, once it is complete.
fn line(response: &[u8]) -> Option<&[u8]> {
    let end = response.iter().position(|byte| *byte == b'\n')?;
    Some(response[..end].trim_ascii_end())
}

fn redis(line: &[u8]) -> CheckStep {
    match line.strip_prefix(b"-") {
        Some(error) if error.starts_with(b"LOADING") => CheckStep::End(CheckResult::NotReady(text(error))),
        // A script runs too long, or a replica has lost its primary.
        Some(error) if error.starts_with(b"BUSY ") || error.starts_with(b"MASTERDOWN ") => {
            CheckStep::End(CheckResult::Busy(text(error)))
        }
        // The rest of this error advises turning the protection off.
        Some(error) if error.starts_with(b"DENIED") => CheckStep::End(CheckResult::RefusesAddress(
            "DENIED, because it runs in protected mode".to_owned(),
        )),
        Some(_) => READY,
        None if line == b"+PONG" => READY,
        None => OTHER_PROTOCOL,
    }
}

fn memcached(line: &[u8]) -> CheckStep {
    let prefixes: [&[u8]; 4] = [b"VERSION", b"ERROR", b"CLIENT_ERROR", b"SERVER_ERROR"];
    if prefixes.iter().any(|prefix| line.starts_with(prefix)) { READY } else { OTHER_PROTOCOL }
}

/// Reads the start of the method `Connection.Start`, or the header with which a broker names another version.
fn amqp(response: &[u8]) -> Option<CheckStep> {
    const METHOD_ON_CHANNEL_0: &[u8] = &[1, 0, 0];
    let start = response.get(..4)?;
    Some(if start == b"AMQP" || start.starts_with(METHOD_ON_CHANNEL_0) { READY } else { OTHER_PROTOCOL })
}

/// Reads `response` as that of each server. For the fuzz targets.
pub fn fuzz(response: &[u8]) {
    mysql::fuzz(response);
    assert!(LoginResponse::of(response) != LoginResponse::Denied || response.starts_with(b"E"));
    for database in Database::ALL {
        assert!(next_step(database, response) != CheckStep::Read || response.len() < RESPONSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::{Database::*, *};

    fn postgres_error(code: &str, message: &str) -> Vec<u8> {
        let fields = format!("SFATAL\0C{code}\0M{message}\0\0");
        [b"E", &u32::try_from(fields.len() + 4).unwrap().to_be_bytes()[..], fields.as_bytes()].concat()
    }

    fn mysql_error(sequence: u8, code: u16, message: &str) -> Vec<u8> {
        mysql::packet(sequence, &[&[0xff][..], &code.to_le_bytes(), message.as_bytes()].concat())
    }

    fn responses() -> Vec<(Database, Vec<u8>, CheckStep)> {
        let not_ready = |message: &str| CheckStep::End(CheckResult::NotReady(message.to_owned()));
        let busy = |message: &str| CheckStep::End(CheckResult::Busy(message.to_owned()));
        let refuses = |message: &str| CheckStep::End(CheckResult::RefusesAddress(message.to_owned()));
        vec![
            (Postgres, b"R\0\0\0\x08\0\0\0\x03".to_vec(), READY),
            (Postgres, postgres_error("53300", "too many clients"), READY),
            (Postgres, postgres_error("28000", "no entry"), CheckStep::End(CheckResult::DeniesCheck)),
            (Postgres, postgres_error("57P03", "starting up"), not_ready("starting up")),
            (MySql, mysql::packet(0, b"\x0a11.4\0"), READY),
            (MySql, mysql_error(2, 1045, "Access denied"), READY),
            (MySql, mysql_error(0, 1040, "Too many connections"), READY),
            (MySql, mysql_error(0, 1053, "shutdown"), not_ready("shutdown")),
            (MySql, mysql_error(0, 1129, "blocked"), refuses("blocked")),
            (MySql, mysql_error(0, 1130, "not allowed"), refuses("not allowed")),
            (Redis, b"+PONG\r\n".to_vec(), READY),
            (Redis, b"-NOAUTH Authentication required.\r\n".to_vec(), READY),
            (Redis, b"-MISCONF Errors writing\r\n".to_vec(), READY),
            (Redis, b"-BUSY Redis is\r\n".to_vec(), busy("BUSY Redis is")),
            (Redis, b"-MASTERDOWN Link\r\n".to_vec(), busy("MASTERDOWN Link")),
            (Redis, b"-LOADING the dataset\r\n".to_vec(), not_ready("LOADING the dataset")),
            (Redis, b"-DENIED Redis is\r\n".to_vec(), refuses("DENIED, because it runs in protected mode")),
            (Memcached, b"VERSION 1.6.18\r\n".to_vec(), READY),
            (Memcached, b"ERROR Too many open connections\r\n".to_vec(), READY),
            (Amqp, vec![1, 0, 0, 0], READY),
            (Amqp, b"AMQP".to_vec(), READY),
        ]
    }

    #[test]
    fn a_response_is_judged_once_it_is_complete() {
        for (database, response, step) in responses() {
            assert_eq!(next_step(database, &response), step, "{database:?} {response:?}");
            for length in 0..response.len() {
                assert_eq!(
                    next_step(database, &response[..length]),
                    CheckStep::Read,
                    "{database:?} {response:?} {length}"
                );
            }
        }
    }

    #[test]
    fn only_a_server_that_lets_the_check_in_needs_no_password() {
        assert!(needs_no_password(Postgres, b"R\0\0\0\x08\0\0\0\0E"));
        assert!(!needs_no_password(Postgres, b"R\0\0\0\x08\0\0\0\x03"));
        assert!(needs_no_password(Redis, b"+PONG\r\n"));
        assert!(!needs_no_password(Redis, b"-NOAUTH Authentication required.\r\n"));
    }

    #[test]
    fn no_response_is_taken_for_another_kind_of_server() {
        let foreign_responses =
            [&b"HTTP/1.1 400 Bad Request\r\n"[..], b"SSH-2.0-OpenSSH\r\n", &[b'x'; RESPONSE_MAX]];
        for database in Database::ALL {
            for response in foreign_responses {
                assert_eq!(next_step(database, response), OTHER_PROTOCOL, "{database:?}");
            }
            for (other, response, _) in responses().into_iter().filter(|(other, ..)| *other != database) {
                let step = next_step(database, &response);
                assert!(
                    step == OTHER_PROTOCOL || step == CheckStep::Read,
                    "{other:?} as {database:?}: {response:?}"
                );
            }
        }
    }
}
