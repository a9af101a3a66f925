//! The notifications that a service manager gets from a node (sd_notify(3)).

use crate::support::{Binary, Certificates, TIMEOUT, TestNode, eventually};
use rustix::{
    net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg},
    process::Signal,
};
use std::{
    io::IoSliceMut,
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::fs::MetadataExt as _},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, UnixDatagram, UnixStream},
    process::Command,
};

/// Reads messages until one has, for each of `wanted`, a line that begins with it. Returns that message.
async fn hears(manager: &UnixDatagram, wanted: &[&str]) -> String {
    let receiving = async {
        let mut received = Vec::new();
        loop {
            let mut bytes = [0; 4096];
            let length = manager.recv(&mut bytes).await.expect("received");
            let message = String::from_utf8_lossy(&bytes[..length]).into_owned();
            if wanted.iter().all(|prefix| message.lines().any(|line| line.starts_with(prefix))) {
                return message;
            }
            received.push(message);
            assert!(received.len() < 1000, "no {wanted:?} in {received:?}");
        }
    };
    tokio::time::timeout(TIMEOUT, receiving).await.unwrap_or_else(|_| panic!("no {wanted:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_manager_hears_of_readiness_reloads_life_and_the_end() {
    let folder = tempfile::tempdir().expect("a folder");
    let socket = folder.path().join("notify");
    let manager = UnixDatagram::bind(&socket).expect("bound");
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = certificates
        .config("c1")
        .variable("NOTIFY_SOCKET", &socket.display().to_string())
        .variable("WATCHDOG_USEC", "200000");
    let mut node = TestNode::start(Binary::Node, config).await;
    let ready = hears(&manager, &["READY=1", "STATUS="]).await;
    assert!(ready.contains(&format!("STATUS=listening on {}", node.address)), "{ready}");
    for _ in 0..3 {
        hears(&manager, &["WATCHDOG=1"]).await;
    }
    node.signal(Signal::HUP);
    let reloading = hears(&manager, &["RELOADING=1", "MONOTONIC_USEC="]).await;
    let at = reloading.lines().find_map(|line| line.strip_prefix("MONOTONIC_USEC=")).expect("a time");
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let now = Duration::new(now.tv_sec.unsigned_abs(), 0);
    let at = Duration::from_micros(at.parse().expect("a number"));
    assert!(at <= now + Duration::from_secs(1) && at + TIMEOUT > now, "{at:?} is not {now:?}");
    hears(&manager, &["READY=1"]).await;
    node.signal(Signal::TERM);
    hears(&manager, &["STOPPING=1"]).await;
    assert_eq!(node.ends().await.code(), Some(0), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_no_manager_listens_to_serves_all_the_same() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = certificates.config("c1").variable("NOTIFY_SOCKET", "/nonexistent/notify");
    let mut node = TestNode::start(Binary::Node, config).await;
    node.logs("could not notify the service manager").await;
    certificates.observer(&node).await.members().await.expect("it serves");
}

/// The name and the socket of the next message, which must have arrived.
fn stored(manager: &UnixDatagram) -> (String, OwnedFd) {
    let mut text = [0; 4096];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(manager, &mut [IoSliceMut::new(&mut text)], &mut control, RecvFlags::CMSG_CLOEXEC);
    let text = String::from_utf8_lossy(&text[..received.expect("a message").bytes]);
    let name = text.trim().strip_prefix("FDSTORE=1\nFDNAME=").expect("a name");
    let name = name.strip_suffix("\nFDPOLL=0").expect("systemd must not poll it").to_owned();
    let Some(RecvAncillaryMessage::ScmRights(mut sockets)) = control.drain().next() else {
        panic!("no socket")
    };
    (name, sockets.next().expect("a socket"))
}

async fn assert_ready(mut connection: impl AsyncRead + AsyncWrite + Unpin) {
    connection.write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\n\r\n").await.expect("sent");
    let mut status = [0; 12];
    tokio::time::timeout(TIMEOUT, connection.read_exact(&mut status))
        .await
        .expect("in time")
        .expect("a response");
    assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 200");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_process_serves_the_stored_sockets_and_logs_with_priorities() {
    let folder = tempfile::tempdir().unwrap();
    let [notify, socket, journal] = ["notify", "socket", "journal"].map(|name| folder.path().join(name));
    let manager = UnixDatagram::bind(&notify).unwrap();
    let listener = format!("127.0.0.1:{}", p2p_testkit::reserve_port());
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = certificates
        .config("c1")
        .set("listen_socket", socket.to_str().unwrap())
        .set("listeners", &format!("[{{listen: '{listener}'}}]"))
        .set("log_level", "info,misspelt")
        .variable("NOTIFY_SOCKET", notify.to_str().unwrap());
    let mut node = TestNode::start(Binary::Node, config).await;
    let (unix_name, unix) = stored(&manager);
    let (tcp_name, tcp) = stored(&manager);
    node.signal(Signal::TERM);
    node.ends().await;
    let at_socket = UnixStream::connect(&socket).await.unwrap();
    let at_listener = TcpStream::connect(&listener).await.unwrap();
    TcpStream::connect(node.address).await.expect_err("the TLS port refuses");

    let log = std::fs::File::create(&journal).unwrap();
    let file = log.metadata().unwrap();
    let mut command = Command::new("sh");
    command
        .args(["-c", r#"LISTEN_PID=$$ LISTEN_FDS=2 exec "$0" --config "$1" 3<&0 4<&1 </dev/null >/dev/null"#])
        .arg(env!("CARGO_BIN_EXE_p2p-node"))
        .arg(node.file("node.yaml"))
        .env("NOTIFY_SOCKET", &notify)
        .env("LISTEN_FDNAMES", format!("{unix_name}:{tcp_name}"))
        .env("JOURNAL_STREAM", format!("{}:{}", file.dev(), file.ino()));
    let next = command.stdin(unix).stdout(tcp).stderr(log).kill_on_drop(true).spawn().unwrap();
    assert_ready(at_socket).await;
    assert_ready(at_listener).await;

    node.rewrite(|config| config.set("listeners", "[]"));
    let process = rustix::process::Pid::from_raw(next.id().unwrap().cast_signed()).unwrap();
    rustix::process::kill_process(process, Signal::HUP).unwrap();
    hears(&manager, &["FDSTOREREMOVE=1", &format!("FDNAME={tcp_name}")]).await;
    TcpStream::connect(&listener).await.expect_err("it is no longer configured");

    eventually("a warning with its priority", async || {
        let log = std::fs::read_to_string(&journal).unwrap();
        let is_logged = log.lines().any(|line| line.starts_with("<4>") && line.contains("misspelt"));
        if is_logged { Ok(()) } else { Err(log) }
    })
    .await;
    assert!(!node.log().contains("<4>"), "only the journal gets priorities");
}
