use super::{
    table::{MAX_BYTES, MAX_SUBJECTS, MAX_TOKENS, RETENTION},
    *,
};
use p2p_persist::faults::{self, Fault};
use std::fs;

const DAY: i64 = 86_400;

fn record(id: &str, subject: &str, expires_at: i64) -> TokenRecord {
    let expires_at = Some(Timestamp { seconds: expires_at, nanos: 0 });
    TokenRecord { id: id.to_owned(), subject: subject.to_owned(), expires_at, ..TokenRecord::default() }
}

fn entry(token: TokenRecord) -> Entry {
    Entry { token: Some(token), ..Entry::default() }
}

fn list(store: &Arc<RecordStore>, now: i64) -> TokenList {
    store.list(&"c1".parse().unwrap(), now)
}

fn state_directory() -> (tempfile::TempDir, StateDirectory) {
    let home = tempfile::tempdir().unwrap();
    let directory = StateDirectory::open(home.path()).unwrap();
    (home, directory)
}

/// Adds a token, and writes on this thread, where a simulated fault applies.
fn add_here(store: &RecordStore, id: &str) {
    lock(&store.state).add(entry(record(id, "dana", DAY)), 0);
    store.write_all_due();
}

#[test]
fn a_node_that_has_lost_its_state_does_not_take_an_empty_list_for_complete() {
    for has_record in [false, true] {
        let (_home, directory) = state_directory();
        if has_record {
            add_here(&RecordStore::load(&directory, 0), "1f");
        }
        drop(RecordStore::load_after_loss(&directory, 0));
        assert_eq!(list(&RecordStore::load(&directory, 0), 0).is_incomplete, !has_record);
    }
}

#[tokio::test]
async fn records_survive_a_restart_until_a_week_after_expiry() {
    let (_home, directory) = state_directory();
    let now = unix_now();
    let store = RecordStore::load(&directory, now);
    store.add_admin(&"ann".parse().unwrap());
    store.add_token(record("1", "job", now + 3_600), now).await;
    let lasting = record("2", "dana", now + 3_601);
    store.add_token(lasting.clone(), now).await;

    let last_second = now + 3_601 + RETENTION;
    let listed = list(&RecordStore::load(&directory, last_second), last_second);
    assert_eq!(listed.tokens, [lasting]);
    assert_eq!(listed.admins, ["ann"]);
    assert!(!listed.is_incomplete);
    let listed = list(&RecordStore::load(&directory, last_second + 1), last_second + 1);
    assert_eq!(listed.tokens, []);
    assert_eq!(listed.subjects, ["job", "dana"]);
}

#[test]
fn a_new_record_is_appended() {
    let (home, directory) = state_directory();
    let store = RecordStore::load(&directory, 0);
    add_here(&store, "2");
    let before = fs::read(home.path().join(file::FILE)).unwrap();
    add_here(&store, "1");
    let after = fs::read(home.path().join(file::FILE)).unwrap();
    assert!(after.len() > before.len() && after.starts_with(&before));
}

#[tokio::test]
async fn a_failed_write_makes_the_list_incomplete_until_a_write_succeeds() {
    let (_home, directory) = state_directory();
    let store = RecordStore::load(&directory, 0);
    faults::with(0, Fault::Once, || add_here(&store, "1"));
    let listed = list(&store, 0);
    assert!(listed.is_incomplete && listed.tokens.len() == 1);

    lock(&store.state).failed_at = Instant::now().checked_sub(RETRY_DELAY);
    add_here(&store, "2");
    for store in [store, RecordStore::load(&directory, 0)] {
        let listed = list(&store, 0);
        assert!(!listed.is_incomplete && listed.tokens.len() == 2);
    }
}

#[tokio::test]
async fn lost_records_make_the_list_incomplete_for_thirty_days() {
    for is_damaged in [false, true] {
        let (home, directory) = state_directory();
        if is_damaged {
            fs::write(home.path().join(file::FILE), "no journal").unwrap();
        } else {
            let store = RecordStore::load(&directory, 0);
            faults::with(0, Fault::Once, || add_here(&store, "1"));
        }
        for (now, is_incomplete) in [(0, true), (30 * DAY - 1, true), (30 * DAY, false)] {
            assert_eq!(list(&RecordStore::load(&directory, now), now).is_incomplete, is_incomplete, "{now}");
        }
    }
}

#[test]
fn a_full_table_drops_the_record_that_expires_first() {
    let mut table = Table::default();
    table.apply(entry(record("first", "dana", DAY)));
    for id in 0..MAX_TOKENS {
        table.apply(entry(record(&id.to_string(), "dana", 2 * DAY)));
    }
    assert_eq!((table.count(), table.snapshot().incomplete_until), (MAX_TOKENS, DAY));

    table.apply(entry(record("large", &"x".repeat(MAX_BYTES - 100), 3 * DAY)));
    assert!(table.count() < 10);
    assert_eq!(table.snapshot().incomplete_until, 2 * DAY);
}

#[test]
fn the_subject_that_was_seen_least_recently_is_forgotten() {
    let mut table = Table::default();
    let mut see =
        |subject: &str| table.apply(Entry { subject: Some(subject.to_owned()), ..Entry::default() });
    assert!(see("dana") && see("gone") && !see("dana"));
    for job in 1..MAX_SUBJECTS {
        see(&format!("job-{job}"));
    }
    assert!(!see("dana") && see("gone"));
    assert_eq!(table.count(), MAX_SUBJECTS);
}
