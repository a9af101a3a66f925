//! Parked sockets on their way to the next process. A socket is *parked* while its TCP connection has no call, so that the
//! connection can outlast a restart of the node.
//!
//! systemd stores few descriptors, so all sockets wait inside a single descriptor: a Unix socket, whose first message carries a
//! memfd with a record for each socket. The sockets follow in batches, in the order of their records. A last record without a
//! socket may state how many connections the restart has reset.

use super::{PARK_TIMEOUT, resets};
use crate::server::stop::fdstore;
use p2p_auth::Connection;
use p2p_config::Listener;
use p2p_proxy::{insight::LoggedCall, upstream::TcpInstance};
use p2p_transport::{
    pump::{Position, Progress},
    tcp::{ParkId, Parked},
};
use p2p_types::{NodeId, unix::unix_ms};
use prost::Message as _;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use std::{
    fs::File,
    io::{self, BufWriter, IoSlice, IoSliceMut, Read as _, Seek as _, Write as _},
    mem::MaybeUninit,
    net::{IpAddr, SocketAddr},
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// The start of the records, with the version of their format. A release that only adds fields keeps the version.
const HEADER: &[u8] = b"p2p-parked 1\n";
/// Linux's `SCM_MAX_FD`.
const BATCH: usize = 253;

/// A parked socket, and what a call must match to resume this `end`.
#[derive(Debug)]
pub(crate) struct ParkedEnd<E> {
    /// `None` for a client's socket that was never attached to a call.
    pub(super) id: Option<ParkId>,
    pub(super) socket: Parked,
    pub(super) expires: Instant,
    /// Keeps the connection open in the access log.
    pub(super) logged_call: Option<Arc<LoggedCall>>,
    pub(in crate::server) end: E,
}

/// A client's end.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Client {
    pub(in crate::server) listen: SocketAddr,
    /// The settings of the listener from which the client's rights came.
    pub(in crate::server) settings: String,
    pub(in crate::server) address: IpAddr,
    /// The client's Unix user at the accept. Since then, the socket may have passed to another user.
    pub(in crate::server) uid: Option<u32>,
    /// The bridge of the client's container at the accept.
    pub(in crate::server) bridge: Option<String>,
    /// This node, if no provider has accepted the connection yet.
    pub(super) provider: NodeId,
}

/// A server's end.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Server {
    /// The entry node, which alone may claim the connection.
    pub(super) entry: NodeId,
    /// The name of the caller, which a claim must repeat.
    pub(super) caller: String,
    pub(super) instance: TcpInstance,
}

impl Client {
    pub(super) fn of(connection: &Connection, provider: NodeId) -> Self {
        let listener = connection.listener().expect("only listeners have clients");
        Self {
            listen: listener.listen,
            settings: Self::settings_of(listener),
            address: connection.address,
            uid: connection.user().map(|user| user.uid),
            bridge: connection.bridge().map(str::to_owned),
            provider,
        }
    }

    /// The settings of `listener` from which its clients' rights come, as one text to compare.
    pub(in crate::server) fn settings_of(listener: &Listener) -> String {
        [
            listener.protocol.as_str(),
            listener.namespace.as_ref().map_or("", |namespace| namespace.as_str()),
            listener.service.as_ref().map_or("", |service| service.as_str()),
            listener.workload.as_ref().map_or("", |workload| workload.as_str()),
        ]
        .join(" ")
    }
}

/// All parked sockets of a node.
#[derive(Debug, Default)]
pub(crate) struct ParkedSockets {
    pub(in crate::server) clients: Vec<ParkedEnd<Client>>,
    pub(in crate::server) servers: Vec<ParkedEnd<Server>>,
    /// How many connections the old process has reset, and logged.
    pub(in crate::server) resets: u64,
    /// How many sockets have expired in the store.
    pub(in crate::server) expired: usize,
}

impl ParkedSockets {
    /// The connections in the access log of the first `count` sockets, in the order in which they are stored.
    fn first_logged_calls(&self, count: usize) -> impl Iterator<Item = &Arc<LoggedCall>> {
        let of_clients = self.clients.iter().map(|client| client.logged_call.as_ref());
        let of_servers = self.servers.iter().map(|server| server.logged_call.as_ref());
        of_clients.chain(of_servers).take(count).flatten()
    }

    /// The connections that are open in the access log.
    pub(in crate::server) fn logged_calls(&self) -> impl Iterator<Item = &Arc<LoggedCall>> {
        self.first_logged_calls(self.clients.len() + self.servers.len())
    }
}

/// The stored description of a socket. Fields may be added, but no field may change.
#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    #[prost(bytes = "vec", tag = "1")]
    id: Vec<u8>,
    #[prost(uint64, tag = "2")]
    sent: u64,
    #[prost(bool, tag = "3")]
    has_sent_end: bool,
    #[prost(uint64, tag = "4")]
    received: u64,
    #[prost(bool, tag = "5")]
    has_received_end: bool,
    /// The bytes that have arrived from the other end, but are not written to the socket yet.
    #[prost(bytes = "vec", tag = "6")]
    tail: Vec<u8>,
    #[prost(uint64, tag = "7")]
    expires_unix_ms: u64,
    /// The node at the other end.
    #[prost(string, tag = "8")]
    node: String,
    /// A client's listener; empty for a server.
    #[prost(string, tag = "9")]
    listen: String,
    #[prost(string, tag = "10")]
    settings: String,
    #[prost(uint32, optional, tag = "11")]
    uid: Option<u32>,
    /// The address of the client or of the server.
    #[prost(string, tag = "12")]
    address: String,
    #[prost(string, tag = "13")]
    caller: String,
    #[prost(string, tag = "14")]
    service: String,
    #[prost(string, tag = "15")]
    instance: String,
    #[prost(uint64, tag = "16")]
    resets: u64,
    #[prost(string, optional, tag = "17")]
    bridge: Option<String>,
    /// The connection in the access log; empty if it is not logged.
    #[prost(string, tag = "18")]
    logged_call: String,
}

#[derive(Debug, PartialEq)]
enum End {
    Client(Client),
    Server(Server),
}

impl Record {
    fn of<E>(ParkedEnd { id, socket, expires, logged_call, .. }: &ParkedEnd<E>, end: End) -> Self {
        let Progress { sent, received } = socket.progress();
        let left = expires.saturating_duration_since(Instant::now());
        Self {
            id: id.map(|id| id.0.to_vec()).unwrap_or_default(),
            sent: sent.bytes,
            has_sent_end: sent.has_ended,
            received: received.bytes,
            has_received_end: received.has_ended,
            tail: socket.tail().to_vec(),
            expires_unix_ms: unix_ms() + u64::try_from(left.as_millis()).unwrap_or_default(),
            logged_call: logged_call.as_deref().map(LoggedCall::to_stored).unwrap_or_default(),
            ..Self::of_end(end)
        }
    }

    fn of_end(end: End) -> Self {
        match end {
            End::Client(Client { listen, settings, address, uid, bridge, provider }) => Self {
                node: provider.to_string(),
                listen: listen.to_string(),
                settings,
                uid,
                bridge,
                address: address.to_string(),
                ..Self::default()
            },
            End::Server(Server { entry, caller, instance: TcpInstance { service, name, address } }) => {
                Self { node: entry.to_string(), address, caller, service, instance: name, ..Self::default() }
            }
        }
    }

    /// The end that the record describes; `None` if a field is invalid.
    fn end(&self) -> Option<End> {
        let node = self.node.parse().ok()?;
        if self.listen.is_empty() {
            let instance = TcpInstance {
                service: self.service.clone(),
                name: self.instance.clone(),
                address: self.address.clone(),
            };
            return Some(End::Server(Server { entry: node, caller: self.caller.clone(), instance }));
        }
        Some(End::Client(Client {
            listen: self.listen.parse().ok()?,
            settings: self.settings.clone(),
            address: self.address.parse().ok()?,
            uid: self.uid,
            bridge: self.bridge.clone(),
            provider: node,
        }))
    }

    /// Joins the record with its `socket`. `None` if it has expired, or its id is invalid.
    fn into_parked_end<E>(self, socket: OwnedFd, end: E) -> Option<ParkedEnd<E>> {
        // The limit applies because the clock may have been set back.
        let left = Duration::from_millis(self.expires_unix_ms.checked_sub(unix_ms())?).min(PARK_TIMEOUT);
        let progress = Progress {
            sent: Position { bytes: self.sent, has_ended: self.has_sent_end },
            received: Position { bytes: self.received, has_ended: self.has_received_end },
        };
        Some(ParkedEnd {
            id: if self.id.is_empty() { None } else { Some(ParkId(self.id.try_into().ok()?)) },
            socket: Parked::new(socket, progress, self.tail.into()),
            expires: Instant::now() + left,
            logged_call: LoggedCall::inherit(&self.logged_call),
            end,
        })
    }
}

/// Decodes the contents of the memfd.
fn parse(bytes: &[u8]) -> io::Result<Vec<(Record, End)>> {
    let mut rest = bytes.strip_prefix(HEADER).ok_or_else(|| io::Error::other("their format is unknown"))?;
    let mut records = Vec::new();
    while !rest.is_empty() {
        let record = Record::decode_length_delimited(&mut rest)?;
        let end = record.end().ok_or_else(|| io::Error::other("a record is invalid"))?;
        records.push((record, end));
    }
    Ok(records)
}

/// Checks that what is read from the records is written in the same way again.
#[cfg(feature = "testing")]
pub(in crate::server) fn fuzz(bytes: &[u8]) {
    for (record, end) in parse(bytes).unwrap_or_default() {
        assert_eq!(Record::of_end(end).end(), record.end());
    }
}

/// Leaves `sockets` in the service manager's store. Sockets that do not fit are reset.
pub(super) fn store(sockets: &ParkedSockets) {
    let count = sockets.clients.len() + sockets.servers.len();
    if count == 0 && sockets.resets == 0 {
        return;
    }
    let stored = pack(sockets).and_then(|(pair, packed)| fdstore::store_parked(&pair).map(|()| packed));
    if let Ok(packed) = &stored {
        for logged_call in sockets.first_logged_calls(*packed) {
            logged_call.hand_over();
        }
    }
    match stored {
        Ok(packed) if packed == count => tracing::info!(count, "TCP connections wait for the next process"),
        Ok(packed) => resets::report(count - packed, "they do not fit into the store"),
        Err(error) => resets::report(count, &format!("they cannot be stored: {error}")),
    }
}

/// Sends `sockets` into a new socket pair. Returns the end from which they can be received, and how many of them fit.
fn pack(ParkedSockets { clients, servers, resets, .. }: &ParkedSockets) -> io::Result<(UnixStream, usize)> {
    let of_clients = clients.iter().map(|client| Record::of(client, End::Client(client.end.clone())));
    let of_servers = servers.iter().map(|server| Record::of(server, End::Server(server.end.clone())));
    let mut file = BufWriter::new(memory_file()?);
    file.write_all(HEADER)?;
    // The count of resets needs a node's name, too, or `parse` would refuse its record.
    let of_resets = if *resets > 0 {
        Some(Record { resets: *resets, node: "none".to_owned(), ..Record::default() })
    } else {
        None
    };
    for record in of_clients.chain(of_servers).chain(of_resets) {
        file.write_all(&record.encode_length_delimited_to_vec())?;
    }
    let (sender, receiver) = UnixStream::pair()?;
    send(&sender, &[file.into_inner()?.as_fd()])?;
    let sockets: Vec<BorrowedFd<'_>> = clients
        .iter()
        .map(|client| client.socket.as_fd())
        .chain(servers.iter().map(|server| server.socket.as_fd()))
        .collect();
    let mut sent = 0;
    for batch in sockets.chunks(BATCH) {
        if send(&sender, batch).is_err() {
            break;
        }
        sent += batch.len();
    }
    Ok((receiver, sent))
}

#[cfg(target_os = "linux")]
fn memory_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("p2p-parked", rustix::fs::MemfdFlags::CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
fn memory_file() -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Sends `batch` with a single byte of data: a pair buffers few messages, and fewer still if they are long.
fn send(pair: &UnixStream, batch: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(batch)) {
        return Err(io::Error::other("a batch is too large"));
    }
    rustix::net::sendmsg(pair, &[IoSlice::new(&[0])], &mut control, SendFlags::DONTWAIT)?;
    Ok(())
}

/// The next batch of sockets, which is empty after the last.
fn receive(pair: BorrowedFd<'_>) -> io::Result<Vec<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let message =
        rustix::net::recvmsg(pair, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::DONTWAIT)?;
    let mut batch = Vec::new();
    for part in control.drain() {
        if let RecvAncillaryMessage::ScmRights(sockets) = part {
            batch.extend(sockets);
        }
    }
    if message.flags.contains(ReturnFlags::CTRUNC) {
        return Err(io::Error::other("a batch is truncated; is the limit of open files too low?"));
    }
    batch.iter().try_for_each(|socket| rustix::io::fcntl_setfd(socket, rustix::io::FdFlags::CLOEXEC))?;
    Ok(batch)
}

/// Takes the sockets that the previous process has left. A start does this first, because the connections hang until then.
///
/// # Errors
///
/// They cannot be matched to their records, and all of them are reset.
pub(crate) fn inherit() -> io::Result<ParkedSockets> {
    match fdstore::take_parked() {
        Some(pair) => unpack(pair.as_fd()),
        None => Ok(ParkedSockets::default()),
    }
}

/// Receives what [`pack`] has sent, and matches the sockets to their records by their order.
fn unpack(pair: BorrowedFd<'_>) -> io::Result<ParkedSockets> {
    let mut descriptors = Vec::new();
    while let batch = receive(pair)?
        && !batch.is_empty()
    {
        descriptors.extend(batch);
    }
    let mut descriptors = descriptors.into_iter();
    let mut sockets = ParkedSockets::default();
    // An earlier start may have emptied the pair.
    let Some(mut file) = descriptors.next().map(File::from) else { return Ok(sockets) };
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    let mut records = parse(&bytes)?;
    // A record without a socket holds the count of resets, or else stands for one socket that did not fit.
    let without_socket = records.split_off(descriptors.len().min(records.len()));
    sockets.resets =
        without_socket.iter().map(|(record, _)| record.resets.max(1)).fold(0, u64::saturating_add);
    let stored = records.len();
    for ((record, end), socket) in records.into_iter().zip(descriptors) {
        match end {
            End::Client(end) => sockets.clients.extend(record.into_parked_end(socket, end)),
            End::Server(end) => sockets.servers.extend(record.into_parked_end(socket, end)),
        }
    }
    sockets.expired = stored - sockets.clients.len() - sockets.servers.len();
    Ok(sockets)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    fn server(number: usize) -> Server {
        let instance =
            TcpInstance { service: "db".into(), name: "a".into(), address: "127.0.0.1:5432".into() };
        Server { entry: "w1".parse().unwrap(), caller: format!("uid:{number}"), instance }
    }

    fn client() -> Client {
        Client {
            listen: "127.0.0.1:5432".parse().unwrap(),
            settings: "tcp  db app".into(),
            address: "127.0.0.1".parse().unwrap(),
            uid: Some(0),
            bridge: Some("br-shop".to_owned()),
            provider: "w2".parse().unwrap(),
        }
    }

    /// Its socket has its number to read.
    fn parked_end<E>(number: usize, end: E) -> ParkedEnd<E> {
        let (mut near, far) = UnixStream::pair().unwrap();
        write!(near, "{number}").unwrap();
        let sent = Position { bytes: number as u64, has_ended: true };
        let socket =
            Parked::new(far.into(), Progress { sent, ..Progress::default() }, number.to_string().into());
        ParkedEnd {
            id: (number != 7).then_some(ParkId([number as u8; 16])),
            socket,
            expires: Instant::now() + PARK_TIMEOUT,
            logged_call: None,
            end,
        }
    }

    fn check<E: PartialEq + std::fmt::Debug>(got: &ParkedEnd<E>, number: usize, end: &E) {
        let mut text = String::new();
        File::from(got.socket.as_fd().try_clone_to_owned().unwrap()).read_to_string(&mut text).unwrap();
        assert_eq!(text, number.to_string());
        assert_eq!(got.socket.tail(), text.as_bytes());
        assert_eq!(got.socket.progress().sent, Position { bytes: number as u64, has_ended: true });
        assert_eq!(got.id, (number != 7).then_some(ParkId([number as u8; 16])));
        assert_eq!(got.end, *end);
    }

    #[test]
    fn each_socket_keeps_its_record_across_batches_and_an_expired_one_is_dropped() {
        let mut servers: Vec<_> = (0..BATCH + 9).map(|number| parked_end(number, server(number))).collect();
        servers[0].expires = Instant::now();
        let (pair, packed) =
            pack(&ParkedSockets { clients: vec![parked_end(7, client())], servers, resets: 3, expired: 0 })
                .unwrap();
        assert_eq!(packed, BATCH + 10);
        std::thread::sleep(Duration::from_millis(2));
        let sockets = unpack(pair.as_fd()).unwrap();
        assert_eq!((sockets.resets, sockets.expired), (3, 1));
        check(&sockets.clients[0], 7, &client());
        assert_eq!(sockets.servers.len(), BATCH + 8);
        for (number, got) in (1..).zip(&sockets.servers) {
            check(got, number, &server(number));
        }
        assert!(unpack(pair.as_fd()).unwrap().servers.is_empty());
    }

    #[test]
    fn version_1_is_read_and_another_version_or_a_cut_record_is_not() {
        let stored = include_bytes!("../../../fuzz/corpus/handover/version-1");
        let ends: Vec<_> = parse(stored).unwrap().into_iter().map(|(_, end)| end).collect();
        assert_eq!(ends, [End::Client(Client { bridge: None, ..client() }), End::Server(server(1))]);
        assert!(parse(&stored[..stored.len() - 1]).is_err());
        assert!(parse(&[b"p2p-parked 2\n", &stored[HEADER.len()..]].concat()).is_err());
    }
}
