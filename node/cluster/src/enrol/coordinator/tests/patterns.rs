//! Join tokens with a name pattern.

use super::*;
use MemberState::{Alive, Down, Left, Suspect};

async fn shared_token(rig: &Rig) -> JoinToken {
    rig.enrolment.create_matching(NewToken { uses: 9, ..plain() }, "n*").await.unwrap().0
}

/// Shows workers with the minutes that they have been in their state. The first one is `new`.
fn set_workers(rig: &Rig, workers: &[(MemberState, u64)]) {
    let members = workers.iter().enumerate().map(|(index, (state, minutes))| {
        let name = if index == 0 { "new".to_owned() } else { format!("w-{index}") };
        let since_unix_ms = (UnixTime::now().as_secs() - minutes * 60) * 1000;
        (name.parse().unwrap(), MemberView { since_unix_ms, ..member_view(Role::Worker, *state, i64::MAX) })
    });
    rig.view.send_replace(Arc::new(members.collect()));
}

fn is_handed_over(rig: &Rig) -> bool {
    rig.enrolment.identity.bans().held_since(&"new".parse().unwrap()) > 0
}

#[tokio::test]
async fn a_name_is_reused_once_its_holder_has_left_or_is_long_down() {
    let cases: [(&[(MemberState, u64)], bool); 9] = [
        (&[(Alive, 99)], false),
        (&[(Suspect, 99)], false),
        (&[(Down, 9)], false),
        (&[(Down, 10)], true),
        (&[(Left, 0)], true),
        (&[(Down, 20), (Down, 20), (Alive, 0), (Alive, 0)], false),
        (&[(Down, 20), (Down, 20), (Alive, 0), (Alive, 0), (Alive, 0)], true),
        (&[(Down, 20), (Down, 40), (Down, 5), (Alive, 0), (Alive, 0)], true),
        (&[(Left, 20), (Down, 5), (Alive, 0)], false),
    ];
    for (workers, is_reused) in cases {
        let rig = rig().await;
        set_workers(&rig, workers);
        let result = rig.enrolment.enrol(rig.request(&shared_token(&rig).await, &key())).await;
        assert_eq!(result.is_ok(), is_reused, "{workers:?}");
        assert_eq!(is_handed_over(&rig), is_reused, "{workers:?}");
    }
}

#[tokio::test]
async fn a_refusal_says_why_the_holder_keeps_its_name() {
    let cases: [(&[(MemberState, u64)], &str); 3] = [
        (&[(Alive, 99)], "its holder is alive"),
        (&[(Down, 9)], "its holder has been down for less than 10 minutes"),
        (&[(Down, 20), (Down, 20), (Alive, 0), (Alive, 0)], "it may be cut off from the holder"),
    ];
    for (workers, says) in cases {
        let rig = rig().await;
        set_workers(&rig, workers);
        let refusal = rig.enrolment.enrol(rig.request(&shared_token(&rig).await, &key())).await.unwrap_err();
        assert!(refusal.to_string().contains(says), "{refusal}");
    }
}

#[tokio::test]
async fn a_host_that_has_just_joined_keeps_a_reused_name() {
    let rig = rig().await;
    let token = shared_token(&rig).await;
    set_workers(&rig, &[(Left, 0)]);
    rig.enrolment.enrol(rig.request(&token, &key())).await.unwrap();
    let refusal = rig.enrolment.enrol(rig.request(&token, &key())).await.unwrap_err();
    assert!(refusal.to_string().contains("another host has just joined with it"), "{refusal}");
}

#[tokio::test]
async fn only_one_of_two_hosts_gets_a_name_and_a_new_name_voids_nothing() {
    for workers in [vec![], vec![(Left, 0)]] {
        let rig = rig().await;
        let token = shared_token(&rig).await;
        set_workers(&rig, &workers);
        let join = || rig.enrolment.enrol(rig.request(&token, &key()));
        let (first, second) = tokio::join!(join(), join());
        assert_ne!(first.is_ok(), second.is_ok());
        assert_eq!(is_handed_over(&rig), !workers.is_empty());
    }
}

#[tokio::test]
async fn a_pattern_admits_no_other_name_and_none_of_a_coordinator() {
    let rig = rig().await;
    let request = rig.request(&shared_token(&rig).await, &key());
    assert_eq!(rig.refused(Request { node_id: "db-1".into(), ..request.clone() }).await, "malformed");
    let coordinator = ("new".parse().unwrap(), member_view(Role::Coordinator, Left, 0));
    rig.view.send_replace(Arc::new(View::from_iter([coordinator])));
    assert_eq!(rig.refused(request).await, "node_id_taken");
    for (new, pattern) in [
        (NewToken { replace: true, ..plain() }, "n*"),
        (NewToken { role: Role::Coordinator, ..plain() }, "n*"),
        (plain(), "n/*"),
    ] {
        assert!(rig.enrolment.create_matching(new, pattern).await.is_err());
    }
}

#[tokio::test]
async fn a_release_that_ignores_the_pattern_refuses_the_secret() {
    let rig = rig().await;
    let token = shared_token(&rig).await;
    assert_ne!(rig.enrolment.store().tokens()[0].secret_sha256, hash(token.secret.expose()));
}
