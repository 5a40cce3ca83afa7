//! The disk conformance suite (`tests/conformance/disk.rs`), run on redb over a fake block device
//! that tears unsynced writes. The simulator's disk passes the same suite.

#[path = "../../../../tests/conformance/disk.rs"]
mod suite;

use super::crash::{FakeBlockDevice, formatted, next, start};
use super::file::read;
use super::{Disk, DiskEvent};
use peer_model::ids::PersistId;
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::mpsc::Receiver;
use suite::{Contents, DiskDriver, WriteResult, Writes};

struct RedbSubject {
    device: FakeBlockDevice,
    writer: Disk,
    reports: Receiver<DiskEvent>,
    rng: ChaCha8Rng,
}

impl RedbSubject {
    fn new(seed: u64) -> Self {
        let device = formatted();
        let (writer, reports) = start(&device, |_| {});
        Self {
            device,
            writer,
            reports,
            rng: ChaCha8Rng::seed_from_u64(seed),
        }
    }
}

impl DiskDriver for RedbSubject {
    fn persist(&mut self, id: PersistId, writes: Writes) {
        self.writer.persist(id, writes);
    }

    fn persist_again(&mut self, id: PersistId, writes: Writes) {
        self.writer.retry_persist(id, writes);
    }

    fn next(&mut self) -> WriteResult {
        match next(&self.reports) {
            DiskEvent::Done(id) => WriteResult::Done(id),
            DiskEvent::Failed { id, .. } => WriteResult::Failed(id),
        }
    }

    fn crash(&mut self) -> Contents {
        self.device = self.device.after_power_loss(&mut self.rng);
        let contents = read(
            Path::new("test"),
            &self
                .device
                .open()
                .expect("the file must open after a power loss"),
        );
        // The old writer keeps using the old device, which the test no longer reads.
        (self.writer, self.reports) = start(&self.device, |_| {});
        contents.expect("the file must be readable after a power loss")
    }

    fn set_full(&mut self, full: bool) {
        self.device
            .set_failing(full.then_some(ErrorKind::StorageFull));
    }
}

/// Defines one test per scenario. Each runs with several seeds, which tear writes differently.
macro_rules! scenarios {
    ($($scenario:ident),* $(,)?) => {
        $(
            #[test]
            fn $scenario() {
                for seed in 0..8 {
                    suite::$scenario(&mut RedbSubject::new(seed));
                }
            }
        )*
    };
}

scenarios!(
    writes_are_reported_in_order,
    crash_keeps_reported_writes_and_prefix_of_others,
    overwrites_and_deletions_survive_crash,
    restart_continues_from_stored_contents,
    full_disk_fails_writes_until_space_is_freed,
    writes_after_failure_fail_until_retry,
);
