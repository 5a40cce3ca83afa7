//! The spread of committed entries and snapshots.

use super::harness::{Cluster, Disk, Packet, id};
use crate::{Log, Output};
use peer_model::command_log::{LogMessage, LogPosition};
use peer_model::limits::{MAX_DELTA_BYTES, MAX_ENTRY_BYTES};
use peer_model::time::MonoTime;

fn push(cluster: &mut Cluster, from: usize, to: usize, after_index: u64) {
    for message in cluster.log(from).push_messages(after_index) {
        cluster.network.push_back(Packet { from, to, message });
    }
}

#[test]
fn pushes_after_gap_cause_one_fetch() {
    let mut cluster = Cluster::led(4, 3, 8);
    cluster.write(0, 3);
    push(&mut cluster, 0, 3, 3);
    push(&mut cluster, 0, 3, 4);

    cluster.hop();
    assert_eq!(cluster.network.len(), 1);
    cluster.settle();
    assert_eq!(cluster.log(3).applied(), cluster.log(0).applied());
}

#[test]
fn large_entries_are_fetched_in_several_messages() {
    let mut cluster = Cluster::led(2, 1, 8);
    for _ in 0..3 {
        cluster.submit_padded(0, MAX_DELTA_BYTES);
    }
    cluster.settle();
    assert_eq!(cluster.log(0).push_messages(2).len(), 3);

    // The node that is ahead starts the exchange.
    cluster.synchronize(0, 1);
    cluster.settle();
    assert_eq!(cluster.log(1).applied().index, 5);
    assert_eq!(cluster.nodes[1].installs, 0);
}

#[test]
fn tail_is_bounded_in_bytes() {
    let mut cluster = Cluster::led(1, 1, 8);
    cluster.submit_padded(0, MAX_ENTRY_BYTES);
    cluster.submit_padded(0, MAX_ENTRY_BYTES);
    cluster.settle();

    assert_eq!(cluster.log(0).push_messages(0).len(), 1);
}

#[test]
fn snapshot_survives_lost_page_and_further_writes() {
    let mut cluster = Cluster::led(2, 1, 2);
    cluster.write(0, 6);
    cluster.synchronize(1, 0);
    let lost = cluster.settle_dropping(
        |packet| matches!(&packet.message, LogMessage::Snapshot(page) if page.number == 3),
    );
    assert_eq!(lost.len(), 1);

    cluster.write(0, 1);
    cluster.run_seconds(6);
    assert_eq!(cluster.nodes[1].installs, 1);
    assert_eq!(cluster.nodes[1].state, cluster.history);
    assert_eq!(cluster.log(0).deadline(), None);
}

#[test]
fn silent_source_is_given_up() {
    let mut cluster = Cluster::led(2, 1, 2);
    cluster.write(0, 6);
    push(&mut cluster, 0, 1, 0);
    cluster.settle_dropping(|packet| matches!(packet.message, LogMessage::SnapshotRequest { .. }));
    assert!(cluster.log(1).deadline().is_some());

    cluster.nodes[0].is_isolated = true;
    cluster.run_seconds(10);
    assert_eq!(cluster.log(1).deadline(), None);
    cluster.converge();
}

#[test]
fn snapshot_keeps_acknowledged_suffix() {
    let mut cluster = Cluster::led(3, 3, 0);
    cluster.start_term(0);
    cluster.settle();

    // Only the old leader has applied entry 3 when the new leader sends entry 4.
    assert!(cluster.elect(2, &[1]));
    cluster.start_term(2);
    cluster.settle_dropping(|packet| packet.to != 1);
    assert_eq!(cluster.log(1).applied().index, 2);

    cluster.synchronize(1, 0);
    cluster.settle();
    assert_eq!(cluster.log(1).applied().index, 3);
    assert_eq!(cluster.log(1).last().index, 4);
}

#[test]
fn oversized_first_entry_spreads_by_snapshot_after_it_is_applied() {
    let now = MonoTime(0);
    let mut log = Log::load(id(0), 0, &Disk::new()).unwrap();
    log.found(1, vec![0; MAX_ENTRY_BYTES + 1]);
    assert!(log.push_messages(0).is_empty());

    let fetch = LogMessage::Fetch {
        after: LogPosition::START,
        is_durable: false,
    };
    log.handle(id(1), fetch, now);
    assert!(matches!(log.poll_output(), Some(Output::Apply { .. })));
    assert_eq!(log.poll_output(), Some(Output::SnapshotNeeded));
    assert_eq!(log.poll_output(), None);
}

#[test]
fn sole_voter_learns_of_second_copy_only_when_it_is_durable() {
    let mut cluster = Cluster::led(2, 1, 8);
    cluster.write(0, 2);
    cluster.nodes[1].is_disk_stalled = true;
    push(&mut cluster, 0, 1, 3);
    cluster.settle();
    assert_eq!(cluster.log(1).applied().index, 4);
    assert!(!cluster.log(0).has_applied(id(1), 4));

    cluster.nodes[1].is_disk_stalled = false;
    cluster.settle();
    assert!(cluster.log(0).has_applied(id(1), 4));
    assert!(!cluster.log(0).has_applied(id(1), 5));
}
