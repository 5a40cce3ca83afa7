//! Partitions of a primary whose client can still reach it.

use super::Database;
use netsim_lab::standby::{Pair, Program};

/// Cuts off the primary until the standby has taken over.
fn partition_primary(db: &Database, pair: Pair) {
    let lab = &db.cluster.lab;
    lab.set_link(pair.primary, false).unwrap();

    db.wait_for_commit_on(pair.standby);
    db.print_last_failover("The partition");
    lab.set_link(pair.primary, true).unwrap();
}

/// Checks that the old task ended before the new one began, and that it has not written again.
fn check_after_healing(db: &Database, pair: Pair) {
    db.cluster.wait_ready(pair.primary, 3);
    db.check_kept_copy(pair.primary);
    db.check();

    let sessions = db.client.history().sessions;
    let mut later = sessions
        .iter()
        .skip_while(|session| session.node != pair.standby);
    assert!(later.all(|session| session.node == pair.standby));
}

#[test]
fn partitioned_primary_stops_before_the_standby_starts() {
    let (db, pair) = Database::with_standby(3, Program::Files, "auto");

    partition_primary(&db, pair);
    check_after_healing(&db, pair);
    db.tear_down();
}

#[test]
fn partitioned_primary_without_agent_stops_before_the_standby_starts() {
    let (db, pair) = Database::with_standby(3, Program::Files, "auto");
    let lab = &db.cluster.lab;

    // The link fails first, so that the leader cannot notice that the agent is missing.
    lab.set_link(pair.primary, false).unwrap();
    lab.kill_agent(pair.primary).unwrap();
    partition_primary(&db, pair);

    lab.start_agent(pair.primary, None).unwrap();
    check_after_healing(&db, pair);
    db.tear_down();
}
