//! Tests of tombstone collection, and of its effect on nodes that still have the tombstone.

use super::*;

#[test]
fn tombstones_go_only_when_old_and_seen_by_all() {
    let mut net = Net::new(2);
    let service = ServiceId::of_name(ClusterId::from_u128(1), "web");
    let now = net.now();
    net.stores.get_mut(&node(1)).unwrap().write(vec![(Key::Service(service), None)], Term::ZERO, now);
    net.settle(node(1));
    let members = [node(1), node(2)];
    let later = at(limits::TOMBSTONE_RETENTION.as_millis() as u64 + 1_000);
    let store = net.stores.get_mut(&node(1)).unwrap();
    assert_eq!(
        store.collect_tombstones(&members, limits::TOMBSTONE_RETENTION, later),
        0,
        "node 2 has not acknowledged the tombstone"
    );
    net.deliver_all();
    let store = net.stores.get_mut(&node(1)).unwrap();
    assert_eq!(
        store.collect_tombstones(&members, limits::TOMBSTONE_RETENTION, now),
        0,
        "the tombstone has not expired"
    );
    assert_eq!(
        store.collect_tombstones(&members, limits::TOMBSTONE_RETENTION, later),
        0,
        "older messages from node 2 may still be in flight"
    );
    let later = Now { mono: later.mono + UNDER_WAY, ..later };
    assert_eq!(store.collect_tombstones(&members, limits::TOMBSTONE_RETENTION, later), 1);
    net.settle(node(1));
    // The tombstone does not return from a node that has not collected it yet.
    let store = net.stores.get_mut(&node(2)).unwrap();
    assert_eq!(store.collect_tombstones(&members, limits::TOMBSTONE_RETENTION, later), 0);
    net.exchange();
    assert!(net.stores[&node(1)].records.is_empty() && net.stores[&node(2)].records.len() == 1);
    assert_eq!(
        net.stores.get_mut(&node(2)).unwrap().collect_tombstones(&members, limits::TOMBSTONE_RETENTION, later),
        1,
        "node 1 reported that it collected the tombstone"
    );
    net.settle(node(2));
    net.exchange();
    assert!(net.stores.values().all(|s| s.records.is_empty() && s.digest().is_empty()));
}

/// Collects tombstones at `now`, and again after the maximum message delay. Returns the total
/// number collected.
fn collect_in_the_end(store: &mut Store, members: &[NodeId], now: Now) -> usize {
    let later = Now { mono: now.mono + UNDER_WAY, ..now };
    [now, later].map(|now| store.collect_tombstones(members, limits::TOMBSTONE_RETENTION, now)).iter().sum()
}

/// Node 1 has acknowledgements from all members. Node 3 then fails permanently, and node 2 restarts
/// and loses its acknowledgements.
#[test]
fn one_that_collected_a_tombstone_is_enough_for_whoever_keeps_it_yet() {
    let mut net = Net::new(3);
    let service = ServiceId::of_name(ClusterId::from_u128(1), "web");
    let now = net.now();
    net.stores.get_mut(&node(1)).unwrap().write(vec![(Key::Service(service), None)], Term::ZERO, now);
    net.settle(node(1));
    net.deliver_all();
    let members = [node(1), node(2), node(3)];
    let later = at(limits::TOMBSTONE_RETENTION.as_millis() as u64 + 1_000);
    let collect = |net: &mut Net, n, now| {
        let gone = collect_in_the_end(net.stores.get_mut(&node(n)).unwrap(), &members, now);
        net.settle(node(n));
        gone
    };
    net.stores.remove(&node(3));
    net.restart(node(2));
    net.exchange();
    assert_eq!(collect(&mut net, 2, later), 0, "node 2 has no acknowledgement from node 3");
    assert_eq!(collect(&mut net, 1, later), 1);
    net.exchange();
    assert_eq!(collect(&mut net, 2, now), 0, "the tombstone has not expired on the local clock");
    assert_eq!(collect(&mut net, 2, later), 1);
    assert!(net.stores.values().all(|s| s.records.is_empty() && s.digest().is_empty() && s.buried.len() <= 1));
    assert_eq!(collect(&mut net, 2, later), 0);
    assert!(net.stores[&node(2)].buried.is_empty());
}

/// The tombstones need more than one page, and newer records follow them in the same log.
#[test]
fn what_was_collected_does_not_keep_the_rest_of_its_log_from_travelling() {
    let mut net = Net::new(2);
    let removed = |n: u128| (Key::NodePolicy(NodeId::from_u128(1_000 + n)), None);
    let now = net.now();
    net.stores.get_mut(&node(1)).unwrap().write((0..5_000).map(removed).collect(), Term::ZERO, now);
    net.settle(node(1));
    net.deliver_all();
    let later = at(limits::TOMBSTONE_RETENTION.as_millis() as u64 + 1_000);
    let members = [node(1), node(2)];
    let store = net.stores.get_mut(&node(2)).unwrap();
    store.remember(BTreeSet::from(members));
    net.exchange();
    let store = net.stores.get_mut(&node(2)).unwrap();
    assert_eq!(collect_in_the_end(store, &members, later), 5_000);
    net.settle(node(2));
    net.exchange();
    assert!(net.stores[&node(2)].records.is_empty());
    net.write(node(1), "lost on the way");
    net.wires.clear();
    net.exchange();
    assert_eq!(net.stores[&node(2)].records.len(), 2);
    assert_eq!(net.stores[&node(1)].digest(), net.stores[&node(2)].digest());
}
