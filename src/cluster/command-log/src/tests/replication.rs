//! Replication, commitment and changes of the leader.

use super::harness::{Cluster, Violation, id};
use crate::Leadership;
use peer_model::command_log::LogMessage;
use peer_model::injected_bugs::{Bug, inject_in_thread};
use peer_model::limits::MAX_ENTRY_BYTES;

#[test]
fn write_through_follower_takes_four_hops_and_one_parallel_disk_write() {
    let mut cluster = Cluster::led(4, 3, 8);
    let token = cluster.submit(3);

    // The leader's disk has not finished when the voters receive the entry.
    cluster.hop();
    cluster.hop();
    assert_eq!(cluster.log(1).last().index, 3);
    assert!(cluster.network.is_empty());

    cluster.flush(0);
    cluster.flush(1);
    cluster.hop();
    assert!(!cluster.is_decided(token));
    cluster.hop();
    assert!(cluster.is_decided(token));
}

#[test]
fn log_has_no_deadline_when_idle() {
    let mut cluster = Cluster::led(4, 3, 8);
    cluster.write(1, 2);
    cluster.barrier(3);
    cluster.settle();

    for node in &cluster.nodes {
        assert_eq!(node.log.deadline(), None);
    }
}

#[test]
fn entry_commits_only_when_majority_of_disks_has_it() {
    let mut cluster = Cluster::led(3, 3, 8);
    cluster.nodes[0].is_disk_stalled = true;
    cluster.nodes[1].is_disk_stalled = true;

    let token = cluster.submit(0);
    cluster.run_seconds(2);
    assert!(!cluster.is_decided(token));
    assert!(!cluster.log(0).can_append());

    cluster.nodes[1].is_disk_stalled = false;
    cluster.settle();
    assert!(cluster.is_decided(token));
}

#[test]
fn recovering_voter_stores_and_confirms_nothing() {
    let mut cluster = Cluster::led(2, 2, 8);
    cluster.nodes[1].election.may_vote = false;
    cluster.update_election(1);

    let write = cluster.submit(0);
    let read = cluster.barrier(0);
    cluster.run_seconds(1);
    assert_eq!(cluster.log(1).last().index, 2);
    assert!(cluster.passed.is_empty());

    cluster.nodes[1].election.may_vote = true;
    cluster.update_election(1);
    cluster.run_seconds(1);
    assert!(cluster.is_decided(write));
    assert!(cluster.passed.contains(&read));
}

#[test]
fn voter_that_is_behind_acknowledges_without_resend() {
    let mut cluster = Cluster::led(3, 3, 2);
    cluster.nodes[2].is_isolated = true;
    cluster.write(0, 5);

    cluster.nodes[2].is_isolated = false;
    cluster.nodes[1].is_isolated = true;
    cluster.write(0, 1);
    assert_eq!(cluster.nodes[2].installs, 1);
}

/// Node 0 submits a command after node 1 was elected, and reaches only node 2.
fn write_through_deposed_leader() -> Cluster {
    let mut cluster = Cluster::led(3, 3, 8);
    assert!(cluster.elect(1, &[2]));
    cluster.submit(0);
    cluster.settle_dropping(|packet| packet.to == 1);

    cluster.nodes[0].is_isolated = true;
    cluster.start_term(1);
    cluster.settle();
    cluster
}

#[test]
fn deposed_leader_commits_nothing() {
    let mut cluster = write_through_deposed_leader();
    assert!(cluster.outcomes.is_empty());

    cluster.converge();
    assert!(!cluster.log(0).is_leading());
    assert_eq!(cluster.log(0).last(), cluster.log(1).last());
}

#[test]
fn injected_bugs_let_deposed_leader_apply_lost_entry() {
    for bug in [Bug::AppendIgnoresTerm, Bug::AppliesBeforeCommit] {
        inject_in_thread(Some(bug));
        let cluster = write_through_deposed_leader();
        assert_eq!(cluster.violation, Some(Violation::DifferentEntries));
    }
}

/// Figure 3.7 of the dissertation: an old entry reaches a majority, and is then overwritten.
fn overwrite_entry_that_majority_has() -> Cluster {
    let mut cluster = Cluster::led(3, 3, 8);
    cluster.start_term(0);
    cluster.settle_dropping(|_| true);

    assert!(cluster.elect(2, &[1]));
    cluster.start_term(2);
    cluster.settle_dropping(|_| true);

    assert!(cluster.elect(0, &[1]));
    cluster.settle_dropping(|packet| packet.to == 2);

    cluster.nodes[0].is_isolated = true;
    assert!(cluster.elect(2, &[1]));
    cluster.settle();
    cluster.start_term(2);
    cluster.settle();
    cluster
}

#[test]
fn inherited_entry_commits_only_with_entry_of_current_term() {
    overwrite_entry_that_majority_has().converge();

    inject_in_thread(Some(Bug::CommitsEarlierTerm));
    let cluster = overwrite_entry_that_majority_has();
    assert_eq!(cluster.violation, Some(Violation::DifferentEntries));
}

#[test]
fn suffix_larger_than_message_is_replicated_in_pages() {
    let mut cluster = Cluster::led(3, 3, 8);
    for fill in 0..3 {
        let changes = vec![fill; MAX_ENTRY_BYTES];
        cluster.input(0, |log, now| log.append(changes, now));
        cluster.settle_dropping(|_| true);
        assert!(cluster.elect(0, &[1, 2]));
    }

    cluster.start_term(0);
    cluster.settle();
    assert!(cluster.log(0).is_leading());
    assert_eq!(cluster.log(0).applied().index, 6);
    cluster.converge();
}

#[test]
fn delayed_append_does_not_shorten_log() {
    let mut cluster = Cluster::led(3, 3, 8);
    cluster.start_term(0);
    let delayed = cluster.settle_dropping(|packet| packet.to == 2);
    cluster.start_term(0);
    cluster.settle();
    assert_eq!(cluster.log(2).last().index, 4);

    cluster.network.extend(delayed);
    cluster.settle();
    assert_eq!(cluster.log(2).last().index, 4);
}

#[test]
fn acknowledgement_counts_only_for_its_entry() {
    let mut cluster = Cluster::led(3, 3, 8);
    cluster.start_term(0);
    let delayed = cluster.settle_dropping(|packet| packet.from == 2);
    assert!(matches!(delayed[0].message, LogMessage::Appended { .. }));

    cluster.start_term(0);
    cluster.settle_dropping(|packet| packet.to != 0);
    cluster.network.extend(delayed);
    cluster.settle();
    assert_eq!(cluster.log(0).applied().index, 3);
}

#[test]
fn entry_in_flight_needs_majority_of_latest_voter_set() {
    let mut cluster = Cluster::led(2, 1, 8);
    let first_set = cluster.voter_set.id;
    cluster.nodes[1].is_isolated = true;
    cluster.start_term(0);

    let leadership = cluster.nodes[0].election.leadership.as_mut().unwrap();
    leadership.voter_set.id.version += 1;
    leadership.voter_set.voters.insert(id(1));
    let second_set = leadership.voter_set.id;
    cluster.update_election(0);
    cluster.settle();
    assert_eq!(cluster.log(0).committed_under(), Some(first_set));

    cluster.nodes[1].is_isolated = false;
    cluster.run_seconds(1);
    assert_eq!(cluster.log(0).committed_under(), Some(second_set));
}

#[test]
fn restarted_node_does_not_lead_below_its_stored_term() {
    let mut cluster = Cluster::led(3, 3, 8);
    assert!(cluster.elect(1, &[0]));
    cluster.nodes[0].is_isolated = true;
    assert!(cluster.elect(0, &[1]));
    let stored = cluster.log(0).term();

    cluster.flush(0);
    cluster.crash(0);
    assert_eq!(cluster.log(0).term(), stored);

    // An election in an earlier term has no effect, whatever the fence is.
    let mut leadership = Leadership {
        term: stored,
        voter_set: cluster.voter_set.clone(),
    };
    leadership.term.ballot.round -= 1;
    cluster.nodes[0].election.fence = leadership.term;
    cluster.nodes[0].election.leadership = Some(leadership);
    cluster.update_election(0);
    assert!(!cluster.log(0).can_append());
}
