//! Tests of rejected records, and of the versions that a node may acknowledge after rejecting one.

use super::*;

/// Writes a record on node 1 with a timestamp so far ahead that other nodes reject it. Returns the
/// time of the write.
fn write_ahead(net: &mut Net) -> Now {
    let late = at(limits::MAX_CLOCK_DRIFT.as_millis() as u64 + 10_000);
    let change = (Key::Cluster, Some(Value::Cluster(ClusterSettings { created: Wall(0), join_secret: "x".into() })));
    net.stores.get_mut(&node(1)).unwrap().write(vec![change], Term::ZERO, late);
    net.settle(node(1));
    late
}

#[test]
fn a_record_from_the_far_future_is_refused() {
    let mut net = Net::new(2);
    write_ahead(&mut net);
    net.deliver_all();
    let other = &net.stores[&node(2)];
    assert_eq!(other.get(&Key::Cluster), None);
    assert!(other.refused() > 0);
    let (one, seq) = (&net.stores[&node(1)], net.stores[&node(1)].own_seq());
    assert!(
        !other.holds(node(1), seq) && !one.peer_holds(node(2), node(1), seq),
        "a rejected record must not be acknowledged"
    );
    net.exchange();
    assert!(!net.stores[&node(1)].peer_holds(node(2), node(1), seq));
}

/// The leader needs this acknowledgement from its voters before it changes the voter set, which it
/// must do to remove the voter whose clock is ahead.
#[test]
fn a_log_that_only_refused_records_supersede_is_still_said_to_be_held() {
    for author in [node(2), node(1)] {
        let mut net = Net::new(2);
        let now = net.now();
        let store = net.stores.get_mut(&author).unwrap();
        let settings = ClusterSettings { created: Wall(0), join_secret: "old".into() };
        store.write(vec![(Key::Cluster, Some(Value::Cluster(settings)))], Term::ZERO, now);
        let seq = store.own_seq();
        net.settle(author);
        net.deliver_all();
        net.restart(node(1));
        write_ahead(&mut net);
        net.deliver_all();
        net.restart(node(1));
        let holder = net.stores.get_mut(&node(2)).unwrap();
        holder.peers.forget(node(1));
        holder.peers.remember_whole(BTreeSet::from([node(1)]));
        net.exchange();
        assert!(net.stores[&node(2)].peer_holds(node(1), author, seq), "the log of {author:?}");
    }
}

/// A machine that starts with its clock at 1970 rejects all records from other nodes. It must not
/// acknowledge them.
#[test]
fn who_has_a_clock_far_behind_holds_nothing_until_it_is_set() {
    let mut net = Net::new(3);
    let behind = |net: &mut Net| {
        for _ in 0..1_000 {
            let Some(wire) = net.wires.iter().position(|(_, to, _)| *to == node(2)) else { break };
            let (from, _, message) = net.wires.swap_remove(wire);
            let now = Now { wall: Wall(net.now), ..net.now() };
            let store = net.stores.get_mut(&node(2)).unwrap();
            match message {
                Message::Push { records } => drop(store.handle_push(from, records, now)),
                Message::Delta { nonce, scope, base, records, upto, more } => {
                    store.handle_delta(from, Delta { nonce, scope, base, records, upto, more }, now);
                }
                other => {
                    net.wires.push((from, node(2), other));
                    net.deliver(net.wires.len() - 1);
                    continue;
                }
            }
            net.settle(node(2));
        }
    };
    for n in 0..5 {
        net.write(node(1), &format!("write {n}"));
        behind(&mut net);
        net.deliver_all();
    }
    net.stores.get_mut(&node(2)).unwrap().compare(node(3));
    net.settle(node(2));
    for _ in 0..20 {
        behind(&mut net);
        if let Some(wire) = net.wires.iter().position(|(_, to, _)| *to != node(2)) {
            net.deliver(wire);
        }
    }
    let seq = net.stores[&node(1)].own_seq();
    assert!(net.stores[&node(1)].peer_holds(node(3), node(1), seq));
    assert!(!net.stores[&node(1)].peer_holds(node(2), node(1), seq) && net.stores[&node(2)].is_empty());
    // After its clock is corrected, the node receives all records.
    net.exchange();
    net.assert_equal();
    assert!(net.stores[&node(1)].peer_holds(node(2), node(1), seq));
}

/// Regression test for seed 63 of the profile `one`. The delta from a node whose clock is ahead
/// lacks the record that its rejected record superseded.
#[test]
fn what_a_refused_record_superseded_is_not_claimed() {
    let mut net = Net::new(3);
    net.write(node(1), "first");
    net.deliver_all();
    net.write(node(1), "second");
    let second = net.stores[&node(1)].own_seq();
    net.wires.retain(|(_, to, _)| *to == node(3));
    net.deliver_all();
    write_ahead(&mut net);
    net.wires.clear();

    net.stores.get_mut(&node(2)).unwrap().ask(node(1), 1);
    net.settle(node(2));
    net.deliver_all();
    let two = &net.stores[&node(2)];
    assert!(two.holds(node(1), second - 1), "consecutive records are accepted");
    assert!(
        !two.holds(node(1), second),
        "the second write was superseded by a rejected record, so it must not be covered"
    );
    net.stores.get_mut(&node(2)).unwrap().ask(node(3), 2);
    net.settle(node(2));
    net.deliver_all();
    assert!(net.stores[&node(2)].holds(node(1), second));
    let Some(Value::Cluster(settings)) = net.stores[&node(2)].get(&Key::Cluster) else { panic!() };
    assert_eq!(settings.join_secret, "second");
}

/// A leader whose own clock is behind has not caught up, because it rejects valid records. But a
/// single node whose clock is ahead must not block the leader.
#[test]
fn an_answer_is_whole_unless_others_have_taken_what_is_refused() {
    let mut net = Net::new(3);
    let late = write_ahead(&mut net);
    let Some((_, _, Message::Push { records })) = net.wires.pop() else { panic!() };
    net.stores.get_mut(&node(3)).unwrap().handle_push(node(1), records, late);
    net.settle(node(3));
    let mut is_whole = |from: NodeId, now: Now| {
        net.wires.clear();
        net.stores.get_mut(&node(2)).unwrap().ask(from, 1);
        net.settle(node(2));
        net.deliver(0);
        let (_, _, answer) = net.wires.remove(0);
        let Message::Delta { nonce, scope, base, records, upto, more } = answer else { panic!("{answer:?}") };
        let delta = Delta { nonce, scope, base, records, upto, more };
        net.stores.get_mut(&node(2)).unwrap().handle_delta(from, delta, now)
    };
    assert!(is_whole(node(1), at(1)), "only the author's clock is ahead");
    assert!(!is_whole(node(3), at(1)), "two nodes accepted the record, so the local clock is behind");
    assert!(is_whole(node(3), late), "the local clock is correct now");
}

#[test]
fn nobody_else_writes_a_nodes_status_and_a_removal_is_final() {
    let mut net = Net::new(2);
    let removed = NodePolicy { removed: true, ..NodePolicy::new(node(9)) };
    let now = net.now();
    let store = net.stores.get_mut(&node(1)).unwrap();
    store.write(vec![(Key::NodePolicy(node(9)), Some(Value::NodePolicy(removed)))], Term::ZERO, now);
    net.settle(node(1));
    net.deliver_all();
    let back = NodePolicy { availability: Availability::Drain, ..NodePolicy::new(node(9)) };
    let now = net.now();
    let record = Record {
        key: Key::NodePolicy(node(9)),
        value: Some(Value::NodePolicy(back)),
        stamp: Stamp { term: Term::ZERO, hlc: Hlc::new(now.wall, 7), author: node(1) },
        seq: 2,
    };
    let status = Record {
        key: Key::TaskStatus(TaskId::from_u128(1)),
        value: Some(Value::TaskStatus(TaskStatus::new(TaskId::from_u128(1), node(2), now.wall))),
        stamp: Stamp { term: Term::ZERO, hlc: Hlc::new(now.wall, 8), author: node(1) },
        seq: 3,
    };
    let store = net.stores.get_mut(&node(2)).unwrap();
    assert!(store.handle_push(node(1), vec![record, status], now).is_empty());
    let Some(Value::NodePolicy(policy)) = store.get(&Key::NodePolicy(node(9))) else { panic!() };
    assert!(policy.removed);
    assert_eq!(store.status(TaskId::from_u128(1)), None);
}

/// If a delta contains a rejected record, only consecutive records are merged. A leader that
/// treated it as complete would plan without some writes of other nodes.
#[test]
fn an_answer_of_which_something_was_passed_over_is_not_whole() {
    let mut net = Net::new(3);
    net.write(node(2), "first");
    net.deliver_all();
    // Create a gap in node 2's log: its third write supersedes its second.
    net.write(node(2), "second");
    net.write(node(2), "third");
    net.wires.retain(|(_, to, _)| *to == node(1));
    net.deliver_all();
    let late = at(limits::MAX_CLOCK_DRIFT.as_millis() as u64 + 10_000);
    let id = node(250);
    let change = (Key::NodePolicy(id), Some(Value::NodePolicy(NodePolicy::new(id))));
    net.stores.get_mut(&node(1)).unwrap().write(vec![change], Term::ZERO, late);
    net.settle(node(1));
    net.wires.clear();
    net.stores.get_mut(&node(3)).unwrap().ask(node(1), 1);
    net.settle(node(3));
    net.deliver(0);
    let (from, _, answer) = net.wires.remove(0);
    let Message::Delta { nonce, scope, base, records, upto, more } = answer else { panic!("{answer:?}") };
    let delta = Delta { nonce, scope, base, records, upto, more };
    let now = net.now();
    let third = net.stores[&node(2)].own_seq();
    let three = net.stores.get_mut(&node(3)).unwrap();
    assert!(!three.handle_delta(from, delta, now), "the last write of node 2 is missing");
    assert!(!three.holds(node(2), third));
}
