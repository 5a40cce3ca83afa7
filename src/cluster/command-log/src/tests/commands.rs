//! Forwarding, retries and the leader's queue.

use super::harness::{Cluster, Packet, Violation, command_id, id};
use crate::Outcome;
use crate::queue::{MAX_BYTES_PER_ORIGIN, MAX_COMMANDS_PER_ORIGIN, SHARES};
use peer_model::command_log::LogMessage;
use peer_model::injected_bugs::{Bug, inject_in_thread};
use peer_model::limits::{MAX_ENTRY_BYTES, REPLY_WINDOW};

#[test]
fn command_is_decided_once_across_change_of_leader() {
    for bug in [None, Some(Bug::NoReplyTable)] {
        inject_in_thread(bug);
        let mut cluster = Cluster::led(4, 3, 8);
        let token = cluster.submit(3);
        cluster.settle_dropping(|packet| packet.to == 3);

        // The origin resends at once, and the command waits for the term's first commit.
        cluster.nodes[0].is_isolated = true;
        assert!(cluster.elect(1, &[2, 3]));
        cluster.settle();
        assert_eq!(cluster.log(1).next_command(), None);
        cluster.start_term(1);
        cluster.settle();

        assert!(cluster.is_decided(token));
        assert_eq!(cluster.violation, bug.map(|_| Violation::DecidedTwice));
    }
}

#[test]
fn retry_gets_first_reply_after_restart_and_after_snapshot() {
    let mut cluster = Cluster::led(4, 3, 1);
    let token = cluster.submit(1);
    cluster.settle();
    let outcome = cluster.outcomes[&token].clone();
    cluster.write(0, 3);
    cluster.crash(1);

    for node in [1, 3] {
        cluster.retry(node, token, 2);
        cluster.settle();
        assert_eq!(cluster.outcomes[&token], outcome);
    }
    assert_eq!(cluster.nodes[3].installs, 1);
    assert_eq!(cluster.history.len(), 6);
}

#[test]
fn retry_from_before_reply_window_is_forgotten() {
    let mut cluster = Cluster::led(2, 1, 8);
    let token = cluster.submit(0);
    cluster.settle();
    cluster.write(0, REPLY_WINDOW as usize - 1);
    assert!(cluster.log(0).reply(command_id(token)).is_some());

    cluster.write(0, 1);
    cluster.retry(1, token, 2);
    cluster.settle();
    assert_eq!(cluster.outcomes[&token], Outcome::Forgotten);
    assert_eq!(cluster.history.len() as u64, REPLY_WINDOW + 3);

    for node in &cluster.nodes {
        let replies = node
            .disk
            .keys()
            .filter(|key| key.starts_with(crate::REPLY_PREFIX));
        assert_eq!(replies.count() as u64, REPLY_WINDOW);
    }
}

#[test]
fn queued_command_expires_only_when_origin_stops_resending() {
    let mut cluster = Cluster::led(2, 1, 8);
    cluster.decides = false;
    let first = cluster.submit(1);
    let second = cluster.submit(1);
    cluster.run_seconds(10);
    assert_eq!(cluster.log(0).next_command().unwrap().id, command_id(first));

    cluster.input(1, |log, _| log.cancel(first));
    cluster.run_seconds(4);
    let next = cluster.log(0).next_command().unwrap();
    assert_eq!(next.id, command_id(second));
    assert_eq!(next.origin, id(1));
}

/// Floods the leader from `origins` nodes, and returns the number of commands that it kept.
fn flood(origins: usize, commands_each: usize, size: usize) -> usize {
    let mut cluster = Cluster::led(origins + 1, 1, 8);
    cluster.decides = false;

    for number in 0..origins * commands_each {
        let message = LogMessage::Submit {
            id: command_id(number as u64),
            since: 2,
            command: vec![0; size],
        };
        cluster.deliver(Packet {
            from: 1 + number / commands_each,
            to: 0,
            message,
        });
    }

    let mut kept = 0;
    while cluster.log(0).next_command().is_some() {
        let changes = format!("{kept}").into_bytes();
        cluster.input(0, |log, now| log.decide(Vec::new(), changes, now));
        cluster.settle_dropping(|packet| packet.to != 0);
        kept += 1;
    }
    kept
}

#[test]
fn queue_is_bounded_per_origin_and_in_total() {
    let count = MAX_COMMANDS_PER_ORIGIN;
    assert_eq!(flood(1, count + 1, 8), count);
    assert_eq!(flood(SHARES + 1, count, 8), SHARES * count);

    let size = MAX_BYTES_PER_ORIGIN / 2;
    assert_eq!(flood(1, 3, size), 2);
    assert_eq!(flood(SHARES + 1, 2, size), SHARES * 2);
    assert_eq!(flood(1, 1, MAX_ENTRY_BYTES + 1), 0);
}

#[test]
fn oversized_changes_do_not_block_log() {
    let mut cluster = Cluster::led(3, 3, 8);
    let changes = vec![0; MAX_ENTRY_BYTES + 1];
    cluster.input(0, |log, now| log.append(changes, now));

    cluster.write(1, 1);
    assert_eq!(cluster.history.len(), 3);
}
