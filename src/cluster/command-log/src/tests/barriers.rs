//! Read barriers.

use super::harness::{Cluster, Packet, Violation};
use peer_model::command_log::LogMessage;
use peer_model::injected_bugs::{Bug, inject_in_thread};

fn is_response(packet: &Packet) -> bool {
    matches!(packet.message, LogMessage::BarrierResponse { .. })
}

#[test]
fn barrier_fetches_missing_entries_without_any_disk() {
    let mut cluster = Cluster::led(4, 3, 8);
    cluster.write(0, 3);
    for node in &mut cluster.nodes {
        node.is_disk_stalled = true;
    }

    let token = cluster.barrier(3);
    cluster.settle();
    assert!(cluster.passed.contains(&token));
    assert_eq!(cluster.log(3).applied().index, 5);
}

#[test]
fn barrier_waits_for_first_commit_of_term() {
    let mut cluster = Cluster::led(3, 3, 8);
    cluster.write(0, 1);
    assert!(cluster.elect(1, &[0, 2]));

    let token = cluster.barrier(2);
    cluster.settle();
    assert!(cluster.passed.is_empty());

    cluster.start_term(1);
    cluster.settle();
    assert!(cluster.passed.contains(&token));
    assert_eq!(cluster.violation, None);
}

#[test]
fn barrier_on_deposed_leader_does_not_pass() {
    for bug in [None, Some(Bug::UnconfirmedBarrier)] {
        inject_in_thread(bug);
        let mut cluster = Cluster::led(3, 3, 8);
        assert!(cluster.elect(1, &[2]));
        cluster.start_term(1);
        cluster.settle_dropping(|packet| packet.to == 0);

        cluster.barrier(0);
        cluster.run_seconds(1);
        assert_eq!(cluster.violation, bug.map(|_| Violation::StaleBarrier));
    }
}

#[test]
fn concurrent_barriers_share_rounds() {
    let mut cluster = Cluster::led(8, 3, 8);
    for node in 0..8 {
        cluster.barrier(node);
        cluster.barrier(node);
    }

    let to_silent_voter = cluster.settle_dropping(|packet| {
        packet.to == 2 && matches!(packet.message, LogMessage::Confirm { .. })
    });
    assert_eq!(cluster.passed.len(), 16);
    assert_eq!(to_silent_voter.len(), 2);
}

#[test]
fn response_serves_no_later_barrier_and_no_later_run() {
    for restarts in [false, true] {
        let mut cluster = Cluster::led(4, 3, 8);
        cluster.barrier(3);
        let delayed = cluster.settle_dropping(is_response);
        cluster.write(0, 1);
        if restarts {
            cluster.crash(3);
        }

        let token = cluster.barrier(3);
        cluster.network = delayed.into();
        cluster.settle();
        assert!(!cluster.passed.contains(&token));

        cluster.run_seconds(1);
        assert!(cluster.passed.contains(&token));
        assert_eq!(cluster.violation, None);
    }
}

#[test]
fn confirmation_counts_only_for_its_round() {
    let mut cluster = Cluster::led(3, 3, 8);
    cluster.barrier(0);
    let delayed = cluster.settle_dropping(|packet| packet.from == 2);

    // The rounds continue even if the leadership is interrupted.
    let leadership = cluster.nodes[0].election.leadership.take();
    cluster.update_election(0);
    cluster.nodes[0].election.leadership = leadership;
    cluster.update_election(0);

    let token = cluster.barrier(0);
    cluster.network = delayed.into();
    cluster.settle();
    assert!(!cluster.passed.contains(&token));
}

#[test]
fn cancelled_requests_are_not_resent() {
    let mut cluster = Cluster::led(3, 3, 8);
    for token in [cluster.barrier(1), cluster.submit(1)] {
        cluster.input(1, |log, _| log.cancel(token));
    }

    assert_eq!(cluster.log(1).deadline(), None);
}
