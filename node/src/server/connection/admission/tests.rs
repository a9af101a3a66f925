//! Which connections are admitted, and which are closed.

use super::{
    table::{FAIR_IDLE, FAIR_START, PER_NODE},
    *,
};
use p2p_auth::revocation::LiveConnections;
use p2p_transport::resets::{IMMEDIATE_WITHIN, RESETS_MAX};
use p2p_types::Principal;

pub(in crate::server) fn admission(connections: usize, per_address: usize, opening: usize) -> Arc<Admission> {
    let second = Duration::from_secs(1);
    let limits = ServerLimits {
        connections,
        per_address,
        opening,
        streams: 1,
        handshake: second,
        preface: second,
        idle: second,
        proxies: Vec::new(),
    };
    Admission::new(limits, ConnectionMetrics::default())
}

pub(in crate::server) const A: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
const B: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

fn is_ended(permit: &Permit) -> bool {
    permit.entry.closed.is_cancelled()
}

#[tokio::test(start_paused = true)]
async fn a_stalled_connection_is_closed_at_the_limit_and_a_young_one_is_not() {
    let admission = admission(100, 100, 2);
    let (first, second) = (
        admission.admit(A, Entrance::Port).expect("room"),
        admission.admit(A, Entrance::Port).expect("room"),
    );
    assert_eq!(admission.admit(B, Entrance::Port).expect_err("all are young").label(), "opening_limit");
    tokio::time::advance(FAIR_START).await;
    second.mark_established();
    let third = admission.admit(B, Entrance::Port).expect("one has spoken");
    let fourth = admission.admit(B, Entrance::Port).expect("one has stalled");
    assert!(is_ended(&first) && !is_ended(&second) && !is_ended(&third));
    drop((first, second, third, fourth));
    let table = lock(&admission.table);
    assert!(table.open.is_empty() && table.opening.is_empty(), "{table:?}");
    assert!(table.by_address.is_empty() && table.opening_by_address.is_empty(), "{table:?}");
}

#[tokio::test(start_paused = true)]
async fn an_address_that_opens_connections_without_end_keeps_out_only_itself() {
    let admission = admission(100, 100, 6);
    let flood: Vec<Permit> = (0..5).map(|_| admission.admit(A, Entrance::Port).expect("room")).collect();
    let first = admission.admit(B, Entrance::Port).expect("room");
    // All are young, so age does not decide.
    let second = admission.admit(B, Entrance::Port).expect("one of those who have many makes room");
    assert_eq!(
        admission.admit(B, Entrance::Port).expect_err("three are not much less than four").label(),
        "opening_limit"
    );
    assert_eq!(admission.admit(A, Entrance::Port).expect_err("the flood itself").label(), "opening_limit");
    assert_eq!(flood.iter().map(is_ended).collect::<Vec<_>>(), [true, false, false, false, false]);
    assert!(!is_ended(&first) && !is_ended(&second));
    // Members do not count towards their address, even before they have reached HTTP.
    flood[1..4].iter().for_each(Permit::mark_as_member);
    let none = admission.admit(IpAddr::from([192, 0, 2, 3]), Entrance::Port);
    assert_eq!(none.expect_err("one of A, two of B, three members").label(), "opening_limit");
    drop((flood, first, second));
    let table = lock(&admission.table);
    assert!(table.opening.is_empty() && table.opening_by_address.is_empty(), "{table:?}");
}

#[tokio::test(start_paused = true)]
async fn a_full_node_closes_the_longest_idle_connection_without_a_certificate() {
    let admission = admission(4, 100, 100);
    let permits: Vec<Permit> = (0..4).map(|_| admission.admit(A, Entrance::Port).expect("room")).collect();
    permits.iter().for_each(Permit::mark_established);
    permits[0].mark_as_member();
    let _busy = permits[1].calls().begin();
    assert_eq!(admission.admit(B, Entrance::Port).expect_err("none is idle for long").label(), "limit");
    tokio::time::advance(FAIR_IDLE).await;
    drop(permits[2].calls().begin());
    tokio::time::advance(FAIR_IDLE).await;
    let _next = admission.admit(B, Entrance::Port).expect("the idle one makes room");
    let ended: Vec<bool> = permits.iter().map(is_ended).collect();
    assert_eq!(ended, [false, false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn where_all_are_busy_an_anonymous_client_is_closed_and_an_authenticated_one_is_not() {
    let (admission, live) = (admission(4, 100, 100), LiveConnections::default());
    let admin = Principal::Certificate("spiffe://c/admin/a".parse().expect("an id"));
    let connect = |address, principal| {
        let permit = admission.admit(address, Entrance::Port).expect("room");
        permit.mark_established();
        permit.bind_credentials(&live.register(principal, Vec::new()));
        let call = permit.calls().begin();
        (permit, call)
    };
    let single = connect(A, Principal::Anonymous);
    let known = connect(B, admin.clone());
    let pair = [(); 2].map(|()| connect(B, Principal::Anonymous));
    assert_eq!(admission.admit(A, Entrance::Port).expect_err("all are young").label(), "limit");
    tokio::time::advance(FAIR_IDLE).await;
    let is_over = || [&single, &known, &pair[0], &pair[1]].map(|(permit, _)| is_ended(permit));
    let _first = connect([192, 0, 2, 3].into(), admin.clone());
    assert_eq!(is_over(), [false, false, true, false], "the older one of those who are many");
    let _second = connect([192, 0, 2, 4].into(), admin.clone());
    assert_eq!(is_over(), [false, false, true, true]);
    let _third = connect([192, 0, 2, 5].into(), admin);
    assert_eq!(is_over(), [true, false, true, true]);
    tokio::time::advance(FAIR_IDLE).await;
    assert_eq!(admission.admit(A, Entrance::Port).expect_err("all are known").label(), "limit");
}

#[tokio::test(start_paused = true)]
async fn in_a_burst_an_anonymous_client_is_closed_once_it_has_its_response() {
    let (admission, live) = (admission(3, 100, 100), LiveConnections::default());
    let connect = |principal| {
        let permit = admission.admit(A, Entrance::Port).expect("room");
        permit.mark_established();
        permit.bind_credentials(&live.register(principal, Vec::new()));
        permit
    };
    let known = connect(Principal::Certificate("spiffe://c/admin/a".parse().expect("an id")));
    drop(known.calls().begin());
    let waiting = connect(Principal::Anonymous);
    let served = connect(Principal::Anonymous);
    let call = served.calls().begin();
    assert_eq!(
        admission.admit(B, Entrance::Port).expect_err("no anonymous client has a response").label(),
        "limit"
    );
    drop(call);
    let _next = admission.admit(B, Entrance::Port).expect("the served one makes room");
    assert_eq!([&known, &waiting, &served].map(is_ended), [false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn one_address_does_not_use_up_the_limit_of_others_and_members_are_exempt() {
    let admission = admission(100, 2, 100);
    let first = admission.admit(A, Entrance::Port).expect("room");
    let second = admission.admit(A, Entrance::Port).expect("room");
    [&first, &second].into_iter().for_each(Permit::mark_established);
    assert_eq!(admission.admit(A, Entrance::Port).expect_err("two are all").label(), "address_limit");
    admission.admit(B, Entrance::Port).expect("another address");
    admission.admit(A, Entrance::SharedAddress).expect("a proxy");
    first.mark_as_member();
    tokio::time::advance(FAIR_IDLE).await;
    let third = admission.admit(A, Entrance::Port).expect("a member does not count");
    third.mark_established();
    tokio::time::advance(FAIR_IDLE).await;
    let _fourth = admission.admit(A, Entrance::Port).expect("an idle one of the same address makes room");
    assert!(is_ended(&second) && !is_ended(&first) && !is_ended(&third));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_opens_connections_without_end_keeps_few_of_them_and_others_keep_theirs() {
    let (admission, live) = (admission(1000, 1000, 1000), LiveConnections::default());
    let connect = |id: &str| {
        let permit = admission.admit(A, Entrance::Port).expect("room");
        permit.mark_as_member();
        permit.mark_established();
        let principal = Principal::Certificate(id.parse().expect("an id"));
        permit.bind_credentials(&live.register(principal, Vec::new()));
        permit
    };
    let other = connect("spiffe://c/worker/w2");
    let mut own: Vec<Permit> = (0..PER_NODE).map(|_| connect("spiffe://c/worker/w1")).collect();
    let mut calls = vec![own[0].calls().begin()];
    assert!(!own.iter().any(is_ended));
    own.push(connect("spiffe://c/worker/w1"));
    assert_eq!(own.iter().position(is_ended), Some(1), "the oldest that is idle");
    // If each has a call in flight, the oldest.
    calls.extend(own.iter().map(|permit| permit.calls().begin()));
    own.push(connect("spiffe://c/worker/w1"));
    assert_eq!(own.iter().map(is_ended).filter(|ended| *ended).count(), 2);
    assert!(is_ended(&own[0]) && !is_ended(&other));
}

#[tokio::test(start_paused = true)]
async fn lower_limits_hold_for_connections_that_are_opened_from_then_on() {
    let admission = admission(4, 100, 100);
    let permits: Vec<Permit> = (0..4).map(|_| admission.admit(A, Entrance::Port).expect("room")).collect();
    permits.iter().for_each(Permit::mark_established);
    tokio::time::advance(FAIR_IDLE).await;
    admission.set_limits(ServerLimits { connections: 2, ..ServerLimits::clone(&admission.limits()) });
    assert!(!permits.iter().any(is_ended), "who is here stays");
    let _next = admission.admit(B, Entrance::Port).expect("an idle one makes room");
    assert_eq!(permits.iter().filter(|permit| is_ended(permit)).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_cancels_call_after_call_is_closed() {
    let admission = admission(10, 10, 10);
    let (permit, node) = (
        admission.admit(A, Entrance::Port).expect("room"),
        admission.admit(B, Entrance::Port).expect("room"),
    );
    node.mark_as_member();
    let long_call = permit.calls().begin();
    tokio::time::advance(IMMEDIATE_WITHIN * 2).await;
    for _ in 0..RESETS_MAX {
        drop(permit.calls().begin());
        permit.calls().begin().mark_responded();
        node.calls().record_client_reset(0);
    }
    // A client whose timeout expired is no attacker.
    drop(long_call);
    assert!(!is_ended(&permit));
    permit.calls().record_client_reset(permit.calls().age_ms());
    drop(node.calls().begin());
    assert!(is_ended(&permit) && !is_ended(&node));
}

#[tokio::test(start_paused = true)]
async fn idleness_is_counted_from_the_end_of_the_last_call() {
    let admission = admission(10, 10, 10);
    let permit = admission.admit(A, Entrance::Port).expect("room");
    let (started, minute) = (Instant::now(), Duration::from_secs(60));
    let call = permit.calls().begin();
    let call = async {
        tokio::time::sleep(minute * 3).await;
        drop(call);
    };
    tokio::join!(call, permit.idle_for(minute));
    assert_eq!(started.elapsed(), minute * 4);
}

#[tokio::test(start_paused = true)]
async fn listeners_leave_a_tenth_of_the_limit_and_the_socket_has_its_own() {
    let admission = admission(20, 99, 99);
    let fill =
        |entrance, count| Vec::from_iter((0..count).map(|_| admission.admit(A, entrance).expect("room")));
    let mut at_listeners = fill(Entrance::Listener, 18);
    assert_eq!(admission.admit(A, Entrance::Listener).unwrap_err(), LimitReached::Listeners(18));
    let _at_socket = fill(Entrance::Socket, 20);
    assert_eq!(admission.admit(A, Entrance::Socket).unwrap_err(), LimitReached::Node(20));
    let _at_port = fill(Entrance::Port, 2);
    assert_eq!(admission.admit(A, Entrance::Port).unwrap_err(), LimitReached::Node(20));
    at_listeners.pop();
    admission.admit(A, Entrance::Listener).expect("one has closed");
}
