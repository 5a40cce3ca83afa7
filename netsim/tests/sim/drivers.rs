//! Runs the conformance suites of the real engine, disk and network drivers against the simulated
//! drivers.

use crate::conformance::{disk, engine, net};
use netsim::sim::conformance::{DriverHarness, Writes};
use peer_core::io::{Event, PersistId};
use peer_model::engine::{EngineEvent, EngineOp, OpId};
use peer_model::ids::TaskId;

/// Each scenario runs once with each of these seeds.
const SEEDS: std::ops::Range<u64> = 1..13;

struct SimEngine {
    harness: DriverHarness,
    tasks: u128,
}

impl SimEngine {
    fn new(seed: u64) -> Self {
        Self {
            harness: DriverHarness::new(seed, 1),
            tasks: 0,
        }
    }
}

impl engine::EngineDriver for SimEngine {
    fn submit(&mut self, op: OpId, operation: EngineOp) {
        self.harness.engine(0, op, operation);
    }

    fn next(&mut self) -> EngineEvent {
        loop {
            let event = self
                .harness
                .next(0)
                .expect("the engine should send an event");

            // Skip other events. They result from the core's boot, which is not under test.
            if let Event::Engine(event) = event {
                return event;
            }
        }
    }

    fn set_outage(&mut self, down: bool) {
        self.harness.engine_outage(0, down);
    }

    fn images(&self) -> engine::Images {
        engine::Images {
            ok: "app:1".to_owned(),
            crashing: "app:1-bad".to_owned(),
            missing: "app:1-missing".to_owned(),
            missing_error: "app:1-missing".to_owned(),
            healthy: engine::CheckedImage {
                image: "app:2".to_owned(),
                check: engine::healthcheck(&["CMD", "check"]),
            },
            unhealthy: engine::CheckedImage {
                image: "app:2-sick".to_owned(),
                check: engine::healthcheck(&["CMD", "check"]),
            },
        }
    }

    fn new_task(&mut self) -> TaskId {
        self.tasks += 1;
        TaskId::from_u128(self.tasks)
    }
}

mod engine_suite {
    crate::conformance::conformance_tests!(engine, super::SEEDS.map(super::SimEngine::new));
}

struct SimDisk(DriverHarness);

/// Offset for the suite's write ids, so that they are higher than those the core used during its
/// boot.
const ID_OFFSET: u64 = 1_000_000;

impl SimDisk {
    fn new(seed: u64) -> Self {
        Self(DriverHarness::new(seed, 1))
    }
}

impl disk::DiskDriver for SimDisk {
    fn persist(&mut self, id: PersistId, writes: Writes) {
        self.0
            .persist(0, PersistId(ID_OFFSET + id.0), writes, false);
    }

    fn persist_again(&mut self, id: PersistId, writes: Writes) {
        self.0.persist(0, PersistId(ID_OFFSET + id.0), writes, true);
    }

    fn next(&mut self) -> disk::WriteResult {
        loop {
            match self.0.next(0).expect("the disk should report the write") {
                Event::Persisted(PersistId(id)) if id > ID_OFFSET => {
                    return disk::WriteResult::Done(PersistId(id - ID_OFFSET));
                }
                Event::PersistFailed {
                    id: PersistId(id), ..
                } => {
                    return disk::WriteResult::Failed(PersistId(id - ID_OFFSET));
                }
                _ => {}
            }
        }
    }

    fn crash(&mut self) -> disk::Contents {
        self.0.stop(0, false);
        let contents = self.0.disk(0);
        self.0.start(0);

        contents
            .into_iter()
            .filter(|(key, _)| is_suite_key(key))
            .collect()
    }

    fn set_full(&mut self, full: bool) {
        self.0.disk_full(0, full);
    }
}

/// Returns whether the suite wrote this key, as opposed to the core.
fn is_suite_key(key: &[u8]) -> bool {
    key.starts_with(b"key ") || [b"last".as_slice(), b"with it"].contains(&key)
}

mod disk_suite {
    crate::conformance::conformance_tests!(
        crate::conformance::disk,
        super::SEEDS.map(super::SimDisk::new),
        writes_are_reported_in_order,
        crash_keeps_reported_writes_and_prefix_of_others,
        overwrites_and_deletions_survive_crash,
        restart_continues_from_stored_contents,
        full_disk_fails_writes_until_space_is_freed,
        writes_after_failure_fail_until_retry,
    );
}

struct SimNet(DriverHarness);

/// Prefix of the suite's messages. It distinguishes them from the messages of the cores.
const PREFIX: &[u8] = b"suite:";

impl SimNet {
    fn new(seed: u64) -> Self {
        Self(DriverHarness::new(seed, 3))
    }
}

impl net::NetDriver for SimNet {
    fn send(&mut self, from: usize, to: usize, datagram: bool, bytes: &[u8]) {
        self.0.send(from, to, datagram, [PREFIX, bytes].concat());
    }

    fn next(&mut self, at: usize) -> net::LinkEvent {
        loop {
            let event = self.0.next(at);
            match event.unwrap_or_else(|| panic!("node {at} received no event")) {
                Event::Message { from, bytes } => {
                    if let Some(bytes) = bytes.strip_prefix(PREFIX) {
                        let from = self.0.index_of(from).unwrap();
                        return net::LinkEvent::Message {
                            from,
                            bytes: bytes.to_vec(),
                        };
                    }
                }
                Event::LinkLost { node } => {
                    return net::LinkEvent::Lost(self.0.index_of(node).unwrap());
                }
                _ => {}
            }
        }
    }

    fn close(&mut self, node: usize) {
        self.0.stop(node, true);
    }

    fn kill(&mut self, node: usize) {
        self.0.stop(node, false);
    }

    fn start(&mut self, node: usize) {
        self.0.start(node);
    }

    fn ban(&mut self, by: usize, node: usize) {
        self.0.ban(by, node);
    }
}

mod net_suite {
    crate::conformance::conformance_tests!(net, super::SEEDS.map(super::SimNet::new));
}
