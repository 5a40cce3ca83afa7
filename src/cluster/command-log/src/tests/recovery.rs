//! Forced recovery and restored disks.

use super::harness::{Cluster, id};
use peer_model::limits::MAX_DELTA_BYTES;

#[test]
fn collection_adopts_entry_that_no_survivor_has_applied() {
    let mut cluster = Cluster::led(5, 5, 8);
    cluster.nodes[4].is_isolated = true;
    cluster.write(0, 2);
    cluster.nodes[3].is_isolated = true;
    cluster.write(0, 1);
    let last = cluster.log(0).applied();

    for (node, is_isolated) in [true, true, false, false, false].into_iter().enumerate() {
        cluster.nodes[node].is_isolated = is_isolated;
    }
    cluster.input(4, |log, now| log.collect_logs([id(2), id(3)].into(), now));
    assert!(cluster.log(4).is_collecting());
    cluster.run_seconds(1);
    assert!(!cluster.log(4).is_collecting());
    assert_eq!(cluster.log(4).last(), last);

    cluster.force_recover(4);
    cluster.write(4, 1);
    cluster.converge();
}

#[test]
fn collection_adopts_suffix_of_several_messages() {
    let mut cluster = Cluster::led(3, 3, 8);
    for fill in 0..3 {
        assert!(cluster.elect(0, &[1]));
        cluster.input(0, |log, now| log.append(vec![fill; MAX_DELTA_BYTES], now));
        cluster.settle_dropping(|_| true);
    }

    cluster.nodes[1].is_isolated = true;
    cluster.input(2, |log, now| log.collect_logs([id(0), id(1)].into(), now));
    cluster.settle();
    assert_eq!(cluster.log(2).last(), cluster.log(0).last());
    assert!(cluster.log(2).is_collecting());

    cluster.input(2, |log, _| log.stop_collecting());
    assert_eq!(cluster.log(2).deadline(), None);
}

#[test]
fn longer_log_of_losing_epoch_is_replaced() {
    let mut cluster = Cluster::led(3, 3, 8);
    cluster.nodes[2].is_isolated = true;
    cluster.write(0, 5);
    cluster.synchronize(1, 0);
    cluster.settle();

    // The old epoch's entries arrive while the new epoch's first entry is uncommitted.
    cluster.history.truncate(2);
    cluster.force_recover(2);
    for message in cluster.log(0).push_messages(2) {
        cluster.input(2, |log, now| log.handle(id(0), message, now));
    }
    cluster.write(2, 1);

    cluster.converge();
    assert_eq!(cluster.history.len(), 4);
    assert!(!cluster.log(0).is_leading());

    // The replies of the discarded entries are gone from the disk too.
    let disk = &cluster.nodes[0].disk;
    assert_eq!(
        disk.keys()
            .filter(|key| key.starts_with(crate::REPLY_PREFIX))
            .count(),
        1
    );
}

#[test]
fn restored_voter_catches_up_and_votes_again() {
    let mut cluster = Cluster::led(3, 3, 8);
    let backup = cluster.nodes[1].disk.clone();
    cluster.write(0, 3);

    cluster.nodes[1].disk = backup;
    cluster.crash(1);
    cluster.nodes[2].is_isolated = true;
    cluster.write(0, 1);
    cluster.converge();
}

#[test]
fn restored_sole_voter_replaces_longer_log_once_it_has_committed() {
    let mut cluster = Cluster::led(2, 1, 8);
    let backup = cluster.nodes[0].disk.clone();
    cluster.write(1, 3);

    cluster.nodes[0].disk = backup;
    cluster.crash(0);
    cluster.history.truncate(2);
    assert!(cluster.elect(0, &[]));
    cluster.start_term(0);
    cluster.settle();

    cluster.converge();
    assert_eq!(cluster.nodes[1].installs, 1);
}
