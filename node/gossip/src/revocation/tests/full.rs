//! Expired revocations free their room.

use super::{
    super::{EMPTY_LOG_RETENTION, MAX_SIGNERS},
    *,
};

#[test]
fn a_segment_of_which_little_is_left_is_folded_however_full_it_was() {
    let (mut store, soon) = (store(), NOW + 60);
    let mut lasting = 0;
    // The fourth segment has no lasting entry, so it disappears and leaves a gap.
    for lasts in [true, true, true, false, true] {
        let mut run: Vec<Revocation> = (1..MAX_ENTRIES).map(|number| token(number, soon)).collect();
        run.push(token(format!("lasting{lasting}"), if lasts { 0 } else { soon }));
        lasting += usize::from(lasts);
        append(&mut store, "c", run);
    }
    for number in 0..64 {
        append(&mut store, "c", vec![token(format!("single{number}"), 0)]);
    }
    let later = soon + EXPIRY_GRACE.as_secs();
    assert!(store.expire(later));
    assert_eq!(store.entries(), 4 * MAX_ENTRIES + 64);
    assert_eq!(fold(&mut store, "c", later * 1000), 1);
    assert_eq!((store.len(), store.entries(), tokens(&store).len()), (1, 68, 68));
}

#[test]
fn empty_logs_free_capacity_for_new_coordinators() {
    let (mut store, own) = (store(), node("c0"));
    for number in 0..MAX_SIGNERS {
        let segment = seal(&format!("c{number}"), 7, (1, 1), vec![token("t", NOW + 5)]);
        assert_eq!(merge(&mut store, segment), Ok(true));
    }
    let newcomer = || seal("new", 7, (1, 1), vec![token("t", 0)]);
    let empty = NOW + 3600;
    assert!(store.expire(empty));
    store.forget_empty(&own, empty);
    assert_eq!(merge(&mut store, newcomer()).expect_err("refused").reason(), "full");
    // A restart does not reset the waiting period.
    let mut restarted = self::store();
    restarted.load_positions(&store.positions(false, empty));
    let end = empty + EMPTY_LOG_RETENTION.as_secs();
    restarted.forget_empty(&own, end - 1);
    assert_eq!(restarted.positions(false, end).logs.len(), MAX_SIGNERS);
    restarted.forget_empty(&own, end);
    assert_eq!(restarted.positions(false, end).logs.len(), 1, "its own numbers are not used again");
    assert_eq!(merge(&mut restarted, newcomer()), Ok(true));
}
