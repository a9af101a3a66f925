//! The health check of a database, in the server's own protocol. `crate::database` has the messages.

use super::health::{CheckFailure, Remedy, short};
use crate::{
    database,
    database::{CheckResult, CheckStep, RESPONSE_MAX, Routine},
    upstream::{
        connection::{channel::Channel, dial::Dialler, mysql_login::MySqlLogins},
        problem::Problem,
    },
};
use p2p_balancer::instance::Check;
use p2p_types::{Database, lock};
use std::{
    io,
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinHandle,
    time::timeout,
};

/// How long one connection waits for its response, over several checks.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a server must keep an empty connection open. A forwarder on the same host closes it sooner if its server is down.
const EMPTY_CONNECTION_TIME: Duration = Duration::from_millis(100);
const NO_RESPONSE: Problem = Problem::Timeout("the health check");

/// The task of a check that has timed out. The next check waits for the same task. If each check opened its own connection, a
/// frozen MariaDB would find them all abandoned when it thaws, and block this host.
#[derive(Debug, Default)]
pub(crate) struct PendingCheck(Mutex<Option<JoinHandle<Result<CheckResult, Problem>>>>);

/// Checks whether the server accepts clients, and waits for at most `check_timeout`. `routine` says how: some servers log each
/// check in their protocol, so they may get only an empty connection.
pub(super) async fn check(
    database: Database,
    routine: Routine,
    channel: &Channel,
    check_timeout: Duration,
) -> Result<(), CheckFailure> {
    let result = await_result(database, routine, channel, check_timeout).await;
    let is_denied = matches!(result, Ok(CheckResult::DeniesCheck));
    channel.connector().is_check_denied.store(is_denied, Ordering::Relaxed);
    let (problem, remedy) = match result {
        Ok(CheckResult::Ready | CheckResult::DeniesCheck) => return Ok(()),
        Ok(CheckResult::Busy(message)) => (Problem::Busy(format!("{:?}", short(&message))), None),
        Ok(CheckResult::NotReady(message)) => (Problem::Unhealthy(format!("{:?}", short(&message))), None),
        Ok(CheckResult::RefusesAddress(message)) => {
            (Problem::Unhealthy(format!("{:?}", short(&message))), Some(Remedy::AdmitAddress(database)))
        }
        Ok(CheckResult::OtherProtocol) => {
            let message = format!("in another protocol than that of {}", database.name());
            (Problem::Unhealthy(message), Some(Remedy::Scheme(database)))
        }
        // If the port accepts the connection but the check gets no result, another kind of server may listen there.
        Err(problem @ Problem::Dial(_)) => (problem, None),
        Err(problem) => (problem, Some(Remedy::Scheme(database))),
    };
    // To fence an instance is to end its open streams. This check never does that: only a health URL decides who is the primary.
    let mut failure = CheckFailure { remedy, may_fence: false, ..problem.into() };
    // A server that itself reports that it accepts no clients must not be a last resort.
    if failure.check == Check::Failed {
        failure.check = Check::Unavailable;
    }
    Err(failure)
}

/// Waits for the result of the pending check, or else of a new check. After a timeout, the check stays pending.
async fn await_result(
    database: Database,
    routine: Routine,
    channel: &Channel,
    check_timeout: Duration,
) -> Result<CheckResult, Problem> {
    let connector = channel.connector();
    let PendingCheck(pending) = &connector.pending_check;
    // A response from before this check may be that of the previous process.
    let earlier = lock(pending).take().filter(|task| !task.is_finished());
    let mut task = earlier.unwrap_or_else(|| {
        tokio::spawn(connect_and_check(
            database,
            routine,
            connector.dialler.clone(),
            connector.mysql_logins.clone(),
        ))
    });
    match timeout(check_timeout, &mut task).await {
        Ok(Ok(result)) => result,
        Ok(Err(_panicked)) => Err(NO_RESPONSE),
        Err(_elapsed) => {
            *lock(pending) = Some(task);
            Err(NO_RESPONSE)
        }
    }
}

/// Opens a connection, and makes one check over it.
async fn connect_and_check(
    database: Database,
    routine: Routine,
    dialler: Arc<Dialler>,
    mysql_logins: Arc<MySqlLogins>,
) -> Result<CheckResult, Problem> {
    let mut stream = dialler.dial_tcp().await.map_err(Arc::new)?;
    let verdict = async {
        if routine == Routine::EmptyConnection {
            return await_close(&mut stream).await;
        }
        exchange_messages(database, stream, &mysql_logins).await
    };
    match timeout(CONNECTION_TIMEOUT, verdict).await {
        Ok(Ok(verdict)) => Ok(verdict),
        Ok(Err(_closed)) => Err(Problem::Broken("the connection of the health check".to_owned())),
        Err(_elapsed) => Err(NO_RESPONSE),
    }
}

/// Waits until the server closes an empty connection. The kernel accepts connections for a frozen server, but only a running
/// server closes them. A reset is a close, too. A close before the node's own fails.
async fn await_close(stream: &mut TcpStream) -> io::Result<CheckResult> {
    if let Ok(Err(closed)) = timeout(EMPTY_CONNECTION_TIME, stream.read_u8()).await {
        return Err(closed);
    }
    stream.shutdown().await.ok();
    stream.read_u8().await.ok();
    Ok(CheckResult::Ready)
}

/// Exchanges the messages of a check. Failed writes are ignored: a server at its limit responds and closes without reading.
async fn exchange_messages(
    database: Database,
    mut stream: TcpStream,
    mysql_logins: &MySqlLogins,
) -> io::Result<CheckResult> {
    stream.write_all(&database::request(database)).await.ok();
    let mut response = Vec::with_capacity(RESPONSE_MAX);
    loop {
        match database::next_step(database, &response) {
            CheckStep::Read => {
                if stream.read_buf(&mut response).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            CheckStep::End(verdict) => {
                if database == Database::MySql {
                    drop(mysql_logins.start(stream, response));
                }
                return Ok(verdict);
            }
        }
    }
}
