use super::*;
use crate::conntrack::ConnectionState::*;
use std::net::SocketAddrV4;

const A: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 1), 80);
const A_OTHER_PORT: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 1), 81);
const B: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 2), 80);
const BOTH_MODES: [EndedEntries; 2] = [EndedEntries::Ignore, EndedEntries::DeleteAndWait];
const NO_VERSIONS: [u64; 0] = [];

/// The longest idle time of an active connection, in seconds.
const ACTIVE: u32 = 3;
const IDLE: u32 = ACTIVE + 1;

fn entry(backend: SocketAddrV4, state: ConnectionState, idle_s: u32) -> ConntrackEntry {
    ConntrackEntry::for_test(backend, state, idle_s)
}

fn attempt(backend: SocketAddrV4) -> ConntrackEntry {
    entry(backend, SynSent, 0)
}

/// A tracker and its caller's list of removed backends. Times are in milliseconds.
struct Routes {
    tracker: RemovalTracker<u64>,
    start: Instant,
    removed: BTreeMap<SocketAddrV4, Instant>,
}

impl Routes {
    fn new() -> Self {
        Self {
            tracker: RemovalTracker::new(EndedEntries::Ignore),
            start: Instant::now(),
            removed: BTreeMap::new(),
        }
    }

    /// Returns routes whose version 1 removed `A` at time zero.
    fn without_a() -> Self {
        let mut routes = Self::new();
        routes.install(0, 1, &[A]);
        routes
    }

    fn at(&self, ms: u64) -> Instant {
        self.start + Duration::from_millis(ms)
    }

    fn install(&mut self, ms: u64, version: u64, removed: &[SocketAddrV4]) {
        let now = self.at(ms);
        for backend in removed {
            self.removed.insert(*backend, now);
            self.tracker.record_removal();
        }
        self.tracker.add_version(version, now);
    }

    /// Returns the backends of the entries to delete.
    fn poll(&mut self, ms: u64, entries: &[ConntrackEntry]) -> Vec<SocketAddrV4> {
        let now = self.at(ms);
        let removed_at = |entry: &ConntrackEntry| self.removed.get(&entry.backend_addr).copied();
        let to_delete = self.tracker.check_attempts(entries, removed_at, now);
        to_delete.iter().map(|entry| entry.backend_addr).collect()
    }

    fn applied(&mut self) -> Vec<u64> {
        self.tracker.take_applied(|_| true)
    }
}

#[test]
fn version_without_removal_is_applied_without_a_dump() {
    let mut routes = Routes::new();
    routes.install(0, 1, &[]);

    assert!(!routes.tracker.needs_attempt_check());
    assert_eq!(routes.applied(), [1]);
    assert_eq!(routes.applied(), NO_VERSIONS);
}

#[test]
fn version_with_removal_waits_for_a_dump() {
    let mut routes = Routes::without_a();
    assert!(routes.tracker.needs_attempt_check());
    assert_eq!(routes.tracker.next_applied(), None);
    assert_eq!(routes.applied(), NO_VERSIONS);

    routes.poll(2, &[]);
    assert!(!routes.tracker.needs_attempt_check());
    assert_eq!(routes.applied(), [1]);
}

#[test]
fn version_waits_until_attempt_to_removed_backend_is_answered() {
    let mut routes = Routes::without_a();
    assert!(routes.poll(2, &[attempt(A)]).is_empty());
    assert_eq!(routes.applied(), NO_VERSIONS);

    routes.poll(50, &[entry(A, SynReceived, 0)]);
    assert_eq!(routes.applied(), [1]);
}

#[test]
fn other_entries_neither_block_a_version_nor_are_deleted() {
    let states = [
        Udp,
        SynReceived,
        Established,
        FinWait,
        CloseWait,
        Finished,
        Reset,
    ];
    let mut entries = Vec::from(states.map(|state| entry(A, state, 0)));
    entries.push(attempt(B));

    let mut routes = Routes::without_a();
    assert!(routes.poll(600, &entries).is_empty());
    assert_eq!(routes.applied(), [1]);
}

#[test]
fn overdue_attempt_is_deleted_and_blocks_until_it_is_gone() {
    let mut routes = Routes::without_a();
    assert!(routes.poll(499, &[attempt(A)]).is_empty());

    assert_eq!(routes.poll(500, &[attempt(A)]), [A]);
    assert!(routes.tracker.needs_attempt_check());
    assert_eq!(routes.applied(), NO_VERSIONS);

    routes.poll(550, &[]);
    assert_eq!(routes.applied(), [1]);
}

#[test]
fn each_removed_backend_gets_the_full_time_to_answer() {
    let mut routes = Routes::without_a();
    routes.install(400, 2, &[B]);

    assert_eq!(routes.poll(500, &[attempt(B), attempt(A)]), [A]);
    assert_eq!(routes.applied(), NO_VERSIONS);
    assert_eq!(routes.poll(900, &[attempt(B)]), [B]);
}

#[test]
fn attempt_to_backend_that_has_returned_is_kept_and_does_not_block() {
    let mut routes = Routes::without_a();
    routes.poll(2, &[attempt(A)]);
    routes.removed.remove(&A);

    assert!(routes.poll(500, &[attempt(A)]).is_empty());
    assert_eq!(routes.applied(), [1]);
}

#[test]
fn version_does_not_wait_for_backend_that_a_later_version_removed() {
    let mut routes = Routes::without_a();
    routes.install(10, 2, &[B]);

    routes.poll(12, &[attempt(B)]);
    assert_eq!(routes.applied(), [1]);
}

#[test]
fn version_waits_for_backend_that_an_earlier_version_removed() {
    let mut routes = Routes::without_a();
    routes.poll(2, &[attempt(A)]);
    routes.install(10, 2, &[]);
    assert_eq!(routes.applied(), NO_VERSIONS);

    routes.poll(50, &[]);
    assert_eq!(routes.applied(), [1, 2]);
}

/// The mesh can install the rules of one version twice, and the second time can remove a backend.
#[test]
fn removal_blocks_pending_version_until_the_next_dump() {
    let mut routes = Routes::new();
    routes.install(0, 1, &[]);
    routes.tracker.record_removal();
    assert_eq!(routes.applied(), NO_VERSIONS);

    routes.poll(2, &[]);
    assert_eq!(routes.applied(), [1]);
}

#[test]
fn attempt_that_cannot_be_deleted_blocks_each_version_for_two_seconds() {
    let mut routes = Routes::without_a();
    routes.install(1_000, 2, &[]);

    routes.poll(1_999, &[attempt(A)]);
    assert_eq!(routes.applied(), NO_VERSIONS);
    routes.poll(2_000, &[attempt(A)]);
    assert_eq!(routes.applied(), [1]);
    routes.poll(3_000, &[attempt(A)]);
    assert_eq!(routes.applied(), [2]);

    routes.install(3_100, 3, &[]);
    assert_eq!(routes.applied(), NO_VERSIONS);
}

#[test]
fn failed_dumps_block_a_version_for_two_seconds() {
    let mut routes = Routes::without_a();

    routes.tracker.record_failed_dump(routes.at(1_999));
    assert_eq!(routes.applied(), NO_VERSIONS);

    routes.tracker.record_failed_dump(routes.at(2_000));
    assert_eq!(routes.applied(), [1]);
    assert!(routes.tracker.needs_attempt_check());
}

#[test]
fn version_that_is_not_ready_holds_back_later_versions() {
    let mut routes = Routes::new();
    for version in 1..=3 {
        routes.install(version * 10, version, &[]);
    }

    assert_eq!(routes.tracker.take_applied(|version| *version != 2), [1]);
    assert_eq!(routes.tracker.next_applied(), Some(&2));
    assert_eq!(routes.tracker.newest_pending(), Some(&3));
    assert_eq!(routes.tracker.pending_since(), Some(routes.at(20)));

    assert_eq!(routes.applied(), [2, 3]);
    assert_eq!(routes.tracker.pending_since(), None);
}

fn task<T: Clone>(id: u128, backends: &[T]) -> DrainingTask<T> {
    DrainingTask {
        id: TaskId::from_u128(id),
        backends: backends.to_vec(),
        has_other_connections: false,
        may_be_routed: false,
    }
}

/// A tracker with the tasks that its caller drains.
struct Drains {
    tracker: RemovalTracker<u64>,
    tasks: Vec<DrainingTask<SocketAddrV4>>,
    has_atomic_dumps: bool,
}

/// The number of drained tasks and of deleted entries after one poll.
#[derive(Debug, PartialEq)]
struct Counts {
    drained: usize,
    deleted: usize,
}

const WAITS: Counts = Counts {
    drained: 0,
    deleted: 0,
};
const DRAINED: Counts = Counts {
    drained: 1,
    deleted: 0,
};
const DELETES_AND_WAITS: Counts = Counts {
    drained: 0,
    deleted: 1,
};

impl Drains {
    /// Drains task 1, whose backend is `A`.
    fn of_a(ended_entries: EndedEntries) -> Self {
        Self {
            tracker: RemovalTracker::new(ended_entries),
            tasks: vec![task(1, &[A])],
            has_atomic_dumps: true,
        }
    }

    fn poll(&mut self, entries: &[ConntrackEntry]) -> Counts {
        let dump = ConntrackDump {
            entries: entries.to_vec(),
            is_atomic: self.has_atomic_dumps,
        };
        let backend_of = |entry: &ConntrackEntry| entry.backend_addr;
        let timeouts = Timeouts::for_test();
        let outcome = self
            .tracker
            .check_drains(&self.tasks, &dump, backend_of, &timeouts);

        Counts {
            drained: outcome.drained.len(),
            deleted: outcome.to_delete.len(),
        }
    }

    fn assert_drained_by_third_poll(&mut self) {
        assert_eq!(self.poll(&[]), WAITS);
        assert_eq!(self.poll(&[]), WAITS);
        assert_eq!(self.poll(&[]), DRAINED);
    }
}

#[test]
fn open_connection_delays_drain_until_it_is_idle() {
    for mode in BOTH_MODES {
        for state in [SynSent, SynReceived, Established, FinWait, CloseWait] {
            let mut drains = Drains::of_a(mode);
            assert_eq!(drains.poll(&[entry(A, state, ACTIVE)]), WAITS, "{state:?}");
            assert_eq!(drains.poll(&[entry(A, state, IDLE)]), DRAINED, "{state:?}");
        }
    }
}

#[test]
fn entries_of_other_backends_neither_delay_drain_nor_are_deleted() {
    let entries = [
        entry(B, Established, 0),
        entry(A_OTHER_PORT, Established, 0),
        entry(A_OTHER_PORT, Reset, 0),
    ];
    for mode in BOTH_MODES {
        assert_eq!(Drains::of_a(mode).poll(&entries), DRAINED);
    }
}

#[test]
fn any_port_delays_drain_if_backends_are_ip_addresses() {
    let tasks = [task(1, &[*A.ip()]), task(2, &[*B.ip()])];
    let dump = ConntrackDump {
        entries: vec![entry(A_OTHER_PORT, Established, 0)],
        is_atomic: true,
    };

    let mut tracker = RemovalTracker::<u64>::new(EndedEntries::Ignore);
    let backend_of = |entry: &ConntrackEntry| *entry.backend_addr.ip();
    let outcome = tracker.check_drains(&tasks, &dump, backend_of, &Timeouts::for_test());
    assert_eq!(outcome.drained, [TaskId::from_u128(2)]);
}

#[test]
fn one_busy_backend_delays_every_task_that_has_it() {
    let mut drains = Drains::of_a(EndedEntries::DeleteAndWait);
    drains.tasks.push(task(2, &[B, A]));

    assert_eq!(drains.poll(&[entry(A, Established, 0)]), WAITS);
    assert_eq!(drains.poll(&[entry(A, Reset, 0)]), DELETES_AND_WAITS);
}

#[test]
fn connections_outside_the_dump_delay_drain() {
    let mut drains = Drains::of_a(EndedEntries::DeleteAndWait);
    drains.tasks[0].has_other_connections = true;
    assert_eq!(drains.poll(&[entry(A, Reset, 0)]), DELETES_AND_WAITS);
    assert_eq!(drains.poll(&[]), WAITS);

    drains.tasks[0].has_other_connections = false;
    assert_eq!(drains.poll(&[]), DRAINED);
}

#[test]
fn drain_needs_three_consecutive_idle_dumps_if_they_can_miss_entries() {
    for mode in BOTH_MODES {
        let mut drains = Drains::of_a(mode);
        drains.has_atomic_dumps = false;
        assert_eq!(drains.poll(&[]), WAITS);
        assert_eq!(drains.poll(&[]), WAITS);

        assert_eq!(drains.poll(&[entry(A, Established, 0)]), WAITS);
        drains.assert_drained_by_third_poll();
    }
}

#[test]
fn idle_dumps_of_an_earlier_drain_do_not_count() {
    let mut drains = Drains::of_a(EndedEntries::Ignore);
    drains.has_atomic_dumps = false;

    assert_eq!(drains.poll(&[]), WAITS);
    drains.tracker.restart_drain(TaskId::from_u128(1));
    drains.assert_drained_by_third_poll();

    // A task that is missing from one call is forgotten too.
    assert_eq!(drains.poll(&[]), WAITS);
    let tasks = std::mem::take(&mut drains.tasks);
    assert_eq!(drains.poll(&[]), WAITS);
    drains.tasks = tasks;
    drains.assert_drained_by_third_poll();
}

#[test]
fn ignored_ended_entries_neither_delay_drain_nor_are_deleted() {
    let entries = [
        entry(A, Finished, 0),
        entry(A, Reset, 0),
        entry(A, Udp, IDLE),
    ];
    assert_eq!(Drains::of_a(EndedEntries::Ignore).poll(&entries), DRAINED);
}

#[test]
fn awaited_ended_entry_is_deleted_and_delays_drain_until_it_is_gone() {
    for state in [Finished, Reset] {
        let mut drains = Drains::of_a(EndedEntries::DeleteAndWait);
        assert_eq!(drains.poll(&[entry(A, state, 0)]), DELETES_AND_WAITS);
        assert_eq!(drains.poll(&[]), DRAINED);
    }
}

#[test]
fn idle_udp_flow_is_deleted_with_ended_entries_but_does_not_delay_drain() {
    let mut drains = Drains::of_a(EndedEntries::DeleteAndWait);
    assert_eq!(drains.poll(&[entry(A, Udp, ACTIVE)]), WAITS);
    assert_eq!(
        drains.poll(&[entry(A, Udp, IDLE)]),
        Counts {
            drained: 1,
            deleted: 1
        }
    );
}

#[test]
fn ended_entries_are_kept_while_another_node_sends_new_connections() {
    let mut drains = Drains::of_a(EndedEntries::DeleteAndWait);
    drains.tasks[0].may_be_routed = true;
    let old = entry(A, Finished, 3);

    // A connection that has just finished on any port shows that more may arrive.
    assert_eq!(
        drains.poll(&[old.clone(), entry(A_OTHER_PORT, Finished, 2)]),
        WAITS
    );
    assert_eq!(
        drains.poll(&[old, entry(B, Finished, 0)]),
        DELETES_AND_WAITS
    );
}
