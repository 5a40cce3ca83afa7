//! Conformance suite for storage drivers. A driver writes batches atomically, reports them in
//! order, and never loses a batch that it reported as done.

use peer_model::ids::PersistId;
use std::collections::BTreeMap;

/// All keys and values on a disk.
pub type Contents = BTreeMap<Vec<u8>, Vec<u8>>;
/// Keys to set (`Some`) or delete (`None`).
pub type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The result of one batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteResult {
    /// The batch is durable.
    Done(PersistId),
    /// The batch could not be written.
    Failed(PersistId),
}

/// The storage driver under test.
pub trait DiskDriver {
    /// Submits a batch.
    fn persist(&mut self, id: PersistId, writes: Writes);
    /// Submits a retry, which contains all writes since the failed one.
    fn persist_again(&mut self, id: PersistId, writes: Writes);
    /// Waits for the next result.
    fn next(&mut self) -> WriteResult;
    /// Kills the process immediately, even during a write, and returns the contents that the
    /// next generation reads.
    fn crash(&mut self) -> Contents;
    /// Sets whether the disk is full. On a full disk, writes that need space fail.
    fn set_full(&mut self, full: bool);
}

fn key(n: u64) -> Vec<u8> {
    format!("key {n:06}").into_bytes()
}

/// Returns batch `n`, which writes its own key and a key shared by all batches.
fn batch(n: u64) -> Writes {
    vec![
        (key(n), Some(n.to_be_bytes().to_vec())),
        (b"last".to_vec(), Some(n.to_be_bytes().to_vec())),
    ]
}

/// Returns the number of the latest stored [`batch`], or 0 if there is none.
fn last_batch(contents: &Contents) -> u64 {
    contents.get(b"last".as_slice()).map_or(0, |bytes| {
        u64::from_be_bytes(bytes.as_slice().try_into().unwrap())
    })
}

/// Asserts that the next results report these batches as done, in order.
fn await_done(disk: &mut impl DiskDriver, ids: std::ops::RangeInclusive<u64>) {
    for id in ids {
        assert_eq!(disk.next(), WriteResult::Done(PersistId(id)));
    }
}

/// Results arrive in the order of submission.
pub fn writes_are_reported_in_order(disk: &mut impl DiskDriver) {
    for n in 1..=200 {
        disk.persist(PersistId(n), batch(n));
    }
    await_done(disk, 1..=200);
}

/// A crash keeps all reported batches, and a prefix of the others.
pub fn crash_keeps_reported_writes_and_prefix_of_others(disk: &mut impl DiskDriver) {
    for n in 1..=300 {
        disk.persist(PersistId(n), batch(n));
    }
    await_done(disk, 1..=40);

    let contents = disk.crash();
    let stored = last_batch(&contents);
    assert!(
        (40..=300).contains(&stored),
        "40 batches were reported as done, but {stored} are on disk"
    );

    let keys: Vec<Vec<u8>> = contents
        .keys()
        .filter(|key| key.starts_with(b"key"))
        .cloned()
        .collect();
    assert!(
        keys.into_iter().eq((1..=stored).map(key)),
        "batches are complete and have no gaps"
    );
}

/// Overwrites and deletions are durable.
pub fn overwrites_and_deletions_survive_crash(disk: &mut impl DiskDriver) {
    disk.persist(PersistId(1), batch(1));
    disk.persist(
        PersistId(2),
        vec![
            (key(1), Some(b"another".to_vec())),
            (key(2), Some(b"x".to_vec())),
        ],
    );
    disk.persist(PersistId(3), vec![(key(2), None), (key(3), None)]);
    await_done(disk, 1..=3);

    let contents = disk.crash();
    assert_eq!(
        contents.get(&key(1)).map(Vec::as_slice),
        Some(b"another".as_slice())
    );
    assert!(!contents.contains_key(&key(2)) && !contents.contains_key(&key(3)));
}

/// A restarted driver adds to the existing contents.
pub fn restart_continues_from_stored_contents(disk: &mut impl DiskDriver) {
    disk.persist(PersistId(1), batch(1));
    await_done(disk, 1..=1);
    assert_eq!(last_batch(&disk.crash()), 1);

    // Ids start again in each generation.
    disk.persist(PersistId(1), batch(2));
    await_done(disk, 1..=1);

    let contents = disk.crash();
    assert_eq!((last_batch(&contents), contents.len()), (2, 3));
}

/// Writes fail on a full disk, and a retry succeeds once there is space.
pub fn full_disk_fails_writes_until_space_is_freed(disk: &mut impl DiskDriver) {
    disk.persist(PersistId(1), batch(1));
    await_done(disk, 1..=1);

    disk.set_full(true);
    let large = vec![
        (key(2), Some(vec![7; 4 << 20])),
        (b"with it".to_vec(), Some(vec![1])),
    ];
    disk.persist(PersistId(2), large);
    assert_eq!(disk.next(), WriteResult::Failed(PersistId(2)));

    disk.set_full(false);
    disk.persist_again(PersistId(3), batch(3));
    await_done(disk, 3..=3);

    let contents = disk.crash();
    assert_eq!(last_batch(&contents), 3);
    assert!(contents.contains_key(&key(1)), "earlier data is kept");

    let has_first_key = contents.contains_key(&key(2));
    let has_second_key = contents.contains_key(b"with it".as_slice());
    assert_eq!(
        has_first_key, has_second_key,
        "a failed batch is stored completely or not at all"
    );
}

/// A batch submitted before the core learned of a failure must fail too. It could contain a version
/// vector that covers a lost record.
pub fn writes_after_failure_fail_until_retry(disk: &mut impl DiskDriver) {
    disk.persist(PersistId(1), batch(1));
    await_done(disk, 1..=1);

    disk.set_full(true);
    disk.persist(PersistId(2), vec![(key(2), Some(vec![7; 4 << 20]))]);
    assert_eq!(disk.next(), WriteResult::Failed(PersistId(2)));

    disk.set_full(false);
    disk.persist(PersistId(3), batch(3));
    assert_eq!(disk.next(), WriteResult::Failed(PersistId(3)));
    assert_eq!(last_batch(&disk.crash()), 1);
}
