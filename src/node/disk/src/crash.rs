//! Crash and I/O error tests on a fake block device.
//!
//! On power loss, the device randomly keeps or drops each unsynced sector. It can also fail writes
//! as if it were full or broken. Completed writes must survive every power loss, and no write may
//! be partially applied.

use super::file::{builder, initialize, read, to_disk_error};
use super::{Disk, DiskEvent, Opener, ReopenMode, Writes};
use parking_lot::{Mutex, MutexGuard};
use peer_model::ids::PersistId;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use redb::{BackendError, Database, StorageBackend};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

const SECTOR: usize = 512;

#[derive(Debug, Default)]
struct DeviceState {
    /// The contents that reads return, including unsynced writes.
    cached: Vec<u8>,
    /// The contents at the last sync.
    durable: Vec<u8>,
    /// The number of operations until the power fails.
    power_loss_after: Option<u64>,
    fail_with: Option<ErrorKind>,
    syncs: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct FakeBlockDevice(Arc<Mutex<DeviceState>>);

impl FakeBlockDevice {
    fn state(&self) -> MutexGuard<'_, DeviceState> {
        self.0.lock()
    }

    /// Opens a database on this device.
    pub fn open(&self) -> Result<Database, redb::DatabaseError> {
        builder().create_with_backend(self.clone())
    }

    /// Makes every write, resize and sync fail with this error. `None` clears the fault.
    pub fn set_failing(&self, error: Option<ErrorKind>) {
        self.state().fail_with = error;
    }

    /// Returns the device after a power loss. Each unsynced sector has either its old or its new
    /// contents.
    pub fn after_power_loss(&self, rng: &mut ChaCha8Rng) -> FakeBlockDevice {
        let state = self.state();
        let len = if rng.random() {
            state.cached.len()
        } else {
            state.durable.len()
        };
        let keep_probability = [0.0, 0.5, 1.0][rng.random_range(0..3usize)];
        let mut bytes = vec![0; len];
        for (n, sector) in bytes.chunks_mut(SECTOR).enumerate() {
            let source = if rng.random_bool(keep_probability) {
                &state.cached
            } else {
                &state.durable
            };
            let from = source.get(n * SECTOR..).unwrap_or_default();
            let available = from.len().min(sector.len());
            sector[..available].copy_from_slice(&from[..available]);
        }
        FakeBlockDevice(Arc::new(Mutex::new(DeviceState {
            cached: bytes.clone(),
            durable: bytes,
            ..DeviceState::default()
        })))
    }
}

impl DeviceState {
    /// Counts one operation. Fails once the power is lost, or while a fault is set.
    fn step(&mut self) -> io::Result<()> {
        if let Some(remaining) = &mut self.power_loss_after {
            *remaining = remaining.checked_sub(1).ok_or(ErrorKind::BrokenPipe)?;
        }
        self.fail_with.map_or(Ok(()), |kind| Err(kind.into()))
    }
}

impl StorageBackend for FakeBlockDevice {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.state().cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.state();
        let start = offset as usize;
        out.copy_from_slice(
            state
                .cached
                .get(start..start + out.len())
                .ok_or(io::Error::from(ErrorKind::UnexpectedEof))?,
        );
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut state = self.state();
        state.step()?;
        state.cached.resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.state();
        state.step()?;
        state.syncs += 1;
        state.durable = state.cached.clone();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.state();
        state.step()?;
        let start = offset as usize;
        state.cached[start..start + data.len()].copy_from_slice(data);
        Ok(())
    }
}

/// Returns a device that holds an empty, initialized database.
pub(super) fn formatted() -> FakeBlockDevice {
    let disk = FakeBlockDevice::default();
    initialize(&disk.open().unwrap(), &BTreeMap::new()).unwrap();
    disk
}

pub(super) fn start(
    disk: &FakeBlockDevice,
    mut on_reopen: impl FnMut(ReopenMode) + Send + 'static,
) -> (Disk, Receiver<DiskEvent>) {
    let (events, reports) = channel();
    let device = disk.clone();
    let reopen: Opener = Box::new(move |mode| {
        on_reopen(mode);
        device
            .open()
            .map_err(|e| to_disk_error(Path::new("test"), e))
    });
    let disk = Disk::start(disk.open().unwrap(), reopen, move |event| {
        // The test may have dropped the receiver.
        let _ = events.send(event);
    });
    (disk.unwrap(), reports)
}

pub(super) fn next(reports: &Receiver<DiskEvent>) -> DiskEvent {
    reports
        .recv_timeout(Duration::from_secs(20))
        .expect("timed out waiting for a disk event")
}

/// Returns a batch that stores `n` under two keys, so that a partial write is detectable.
fn pair(n: u64) -> Writes {
    let value = [n.to_be_bytes().as_slice(), &[n as u8; 300]].concat();
    vec![
        (b"left".to_vec(), Some(value.clone())),
        (b"right".to_vec(), Some(value)),
    ]
}

/// Returns the number of the last `pair` on the device, and checks that both keys agree.
fn stored(disk: &FakeBlockDevice) -> Option<u64> {
    let database = disk.open().expect("the file must open after a power loss");
    let contents =
        read(Path::new("test"), &database).expect("the file must be readable after a power loss");
    assert_eq!(
        contents.get(b"left".as_slice()),
        contents.get(b"right".as_slice()),
        "a write was partially applied"
    );
    contents
        .get(b"left".as_slice())
        .map(|v| u64::from_be_bytes(v[..8].try_into().unwrap()))
}

#[test]
fn completed_writes_survive_power_loss() {
    let mut power_losses = 0;
    for seed in 0..40 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut disk = formatted();
        let mut number = 0;
        // Several runs on one file, each ended by a power loss. Some lose power during the repair
        // of the previous run.
        for run in 0..4 {
            let previous_number = number;
            disk.state().power_loss_after = Some(rng.random_range(0..40));
            // `number` is the last submitted write, and `done` the last one reported as durable.
            // The recovered state must lie between the two.
            let mut done = previous_number;
            if let Ok(database) = disk.open() {
                drop(database);
                if let Ok(database) = disk.open() {
                    let (events, reports) = channel();
                    let reopen: Opener = Box::new(|_| {
                        Err(super::DiskError::Busy {
                            path: Path::new("gone").to_owned(),
                        })
                    });
                    let report = move |event| events.send(event).unwrap();
                    let writer = Disk::start(database, reopen, report).unwrap();
                    for _ in 0..rng.random_range(1..20) {
                        number += 1;
                        writer.persist(PersistId(number), pair(number));
                        if rng.random_bool(0.5) {
                            break;
                        }
                    }
                    drop(writer);
                    let reported: Vec<u64> = reports
                        .try_iter()
                        .filter_map(|event| match event {
                            DiskEvent::Done(id) => Some(id.0),
                            DiskEvent::Failed { .. } => None,
                        })
                        .collect();
                    assert!(reported.is_sorted(), "seed {seed}");
                    done = reported.last().copied().unwrap_or(previous_number);
                }
            }
            power_losses += u32::from(disk.state().power_loss_after == Some(0));
            let after = disk.after_power_loss(&mut rng);
            let recovered = stored(&after).unwrap_or(0);
            assert!(
                (done..=number).contains(&recovered),
                "seed {seed} run {run}: {recovered} of {done}..={number}"
            );
            number = recovered;
            disk = after;
        }
    }
    assert!(power_losses > 60, "{power_losses}");
}

#[test]
fn full_disk_fails_writes_in_order_and_recovers() {
    let disk = formatted();
    let (writer, reports) = start(&disk, |mode| assert_eq!(mode, ReopenMode::SameFile));
    writer.persist(PersistId(1), pair(1));
    assert_eq!(next(&reports), DiskEvent::Done(PersistId(1)));
    disk.state().fail_with = Some(ErrorKind::StorageFull);
    for n in 2..=4 {
        writer.persist(PersistId(n), pair(n));
    }
    for n in 2..=4 {
        assert!(matches!(next(&reports), DiskEvent::Failed { id, .. } if id == PersistId(n)));
    }
    disk.state().fail_with = None;
    writer.persist(PersistId(5), pair(5));
    assert!(
        matches!(next(&reports), DiskEvent::Failed { .. }),
        "a write must not succeed after an earlier one failed"
    );
    writer.retry_persist(PersistId(6), pair(5));
    writer.persist(PersistId(7), pair(6));
    assert_eq!(
        [next(&reports), next(&reports)],
        [6, 7].map(|n| DiskEvent::Done(PersistId(n)))
    );
    drop(writer);
    assert_eq!(stored(&disk), Some(6));
}

#[test]
fn device_error_triggers_rebuild() {
    let disk = formatted();
    let (reopen_tx, reopened) = channel();
    let (writer, reports) = start(&disk, move |mode| reopen_tx.send(mode).unwrap());
    disk.state().fail_with = Some(ErrorKind::Other);
    writer.persist(PersistId(1), pair(1));
    assert!(matches!(next(&reports), DiskEvent::Failed { .. }));
    // A later out-of-space error must not cancel the rebuild.
    disk.state().fail_with = Some(ErrorKind::StorageFull);
    writer.retry_persist(PersistId(2), pair(2));
    assert!(matches!(next(&reports), DiskEvent::Failed { .. }));
    disk.state().fail_with = None;
    writer.retry_persist(PersistId(3), pair(3));
    assert_eq!(next(&reports), DiskEvent::Done(PersistId(3)));
    assert!(reopened.try_iter().all(|mode| mode == ReopenMode::Rebuild));
}

#[test]
fn queued_writes_share_syncs() {
    let disk = formatted();
    let (writer, reports) = start(&disk, |_| {});
    let before = disk.state().syncs;
    for n in 0..1_000 {
        writer.persist(PersistId(n), pair(n));
    }
    for n in 0..1_000 {
        assert_eq!(next(&reports), DiskEvent::Done(PersistId(n)));
    }
    let syncs = disk.state().syncs - before;
    assert!(syncs < 500, "{syncs} syncs for 1000 writes");
}
