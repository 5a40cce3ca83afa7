//! Tests of anti-entropy: hash comparison, version vectors and paged deltas.

use super::*;

#[test]
fn a_big_state_travels_in_several_deltas() {
    let mut net = Net::new(2);
    let now = net.now();
    let changes = (0..5_000u128)
        .map(|n| {
            let id = NodeId::from_u128(1_000 + n);
            (Key::NodePolicy(id), Some(Value::NodePolicy(NodePolicy::new(id))))
        })
        .collect();
    net.stores.get_mut(&node(1)).unwrap().write(changes, Term::ZERO, now);
    net.settle(node(1));
    net.wires.clear();
    net.exchange();
    net.assert_equal();
    assert_eq!(net.stores[&node(2)].len(), 5_000);
}

/// Runs one anti-entropy round between two nodes. Returns the number of messages and their total
/// size in bytes.
fn cost(net: &mut Net) -> (usize, usize) {
    let (mut messages, mut bytes) = (0, 0);
    net.stores.get_mut(&node(1)).unwrap().compare(node(2));
    net.settle(node(1));
    while !net.wires.is_empty() {
        messages += 1;
        bytes += codec::encode(&net.wires[0].2).len();
        net.deliver(0);
    }
    (messages, bytes)
}

#[test]
fn two_that_hold_the_same_say_so_in_one_small_message_each() {
    let mut net = thousand();
    let (messages, bytes) = cost(&mut net);
    assert!(messages == 2 && bytes < 40, "{messages} messages, {bytes} bytes");
}

#[test]
fn one_record_more_does_not_cost_the_whole_digest() {
    let mut net = thousand();
    let now = net.now();
    net.stores.get_mut(&node(2)).unwrap().handle_push(node(3), vec![fact_of(1_500, 2, now)], now);
    net.settle(node(2));
    net.wires.clear();
    let (messages, bytes) = cost(&mut net);
    net.assert_equal();
    assert!(messages <= 6 && bytes < 3_000, "{messages} messages, {bytes} bytes");
}

#[test]
fn of_most_peers_only_what_may_matter_is_remembered() {
    let mut net = thousand();
    cost(&mut net);
    let store = net.stores.get_mut(&node(1)).unwrap();
    assert_eq!(store.peers.len(), 0);
    store.remember(BTreeSet::from([node(2)]));
    cost(&mut net);
    let store = net.stores.get_mut(&node(1)).unwrap();
    assert_eq!(store.peers.len(), 1_000, "all logs are tracked for a voter");
    store.remember(BTreeSet::new());
    assert_eq!(store.peers.len(), 0);
}

/// Regression test for seed 860528380047 of the disk rollback profile. An empty delta arrived after
/// the requester's disk was restored from a snapshot. The new generation accepted its versions and
/// never received the records that it lacked.
#[test]
fn an_answer_to_a_life_whose_disk_was_put_back_tells_the_next_nothing() {
    let mut net = Net::new(2);
    let [back, other] = [node(1), node(2)];
    net.write(other, "first");
    net.exchange();
    let disk = net.disks[&back].clone();
    net.write(other, "second");
    net.exchange();
    net.stores.get_mut(&back).unwrap().ask(other, 1);
    net.settle(back);
    net.deliver(0);
    assert!(matches!(net.wires.as_slice(), [(_, _, Message::Delta { .. })]), "{:?}", net.wires);
    net.stores.insert(back, Store::load(back, 2, Arc::new, &disk).unwrap());
    net.disks.insert(back, disk);
    net.deliver_all();
    net.exchange();
    assert_eq!(net.stores[&back].get(&Key::NodePolicy(node(200))), net.stores[&other].get(&Key::NodePolicy(node(200))));
    assert!(net.stores[&back].get(&Key::NodePolicy(node(200))).is_some());
}

#[test]
fn what_lies_behind_a_gap_waits_for_what_is_missing() {
    let mut net = Net::new(1);
    let now = net.now();
    let store = net.stores.get_mut(&node(1)).unwrap();
    assert!(store.handle_push(node(3), vec![fact_of(1_000, 2, now)], now).is_empty());
    assert!(
        store.is_empty() && store.digest().is_empty(),
        "the second record must be dropped: it could never be replicated if the first one is lost"
    );
    net.settle(node(1));
    let asked =
        net.wires.iter().any(|(_, to, m)| *to == node(3) && matches!(m, Message::Ask { scope: Scope::All, .. }));
    assert!(asked);
}

/// A record that is missing from one log may be superseded by a record on a later page, so the
/// version vector must not advance before the last page.
#[test]
fn an_answer_of_several_pages_is_taken_whole_or_not_at_all() {
    let mut net = Net::new(3);
    let most = limits::MAX_DELTA_RECORDS;
    let (first, second) = (node(1), node(2));
    let now = net.now();
    net.stores.get_mut(&first).unwrap().write(policies(0..most), Term::ZERO, now);
    net.settle(first);
    net.wires.retain(|(_, to, _)| *to == second);
    net.deliver_all();
    // The second node supersedes half of the first node's writes.
    let now = net.now();
    net.stores.get_mut(&second).unwrap().write(policies(0..most / 2), Term::ZERO, now);
    net.stores.get_mut(&second).unwrap().write(policies(most..most * 2), Term::ZERO, now);
    net.settle(second);
    net.wires.clear();
    let read_pages = |net: &mut Net, pages: usize| {
        net.stores.get_mut(&node(3)).unwrap().ask(second, 7);
        net.settle(node(3));
        for _ in 0..pages {
            // Deliver the request, then the page.
            net.deliver(0);
            net.deliver(0);
        }
    };
    // Lose the second page twice. Nothing from the first page may be stored.
    for _ in 0..2 {
        read_pages(&mut net, 1);
        assert!(net.stores[&node(3)].is_empty() && net.stores[&node(3)].digest().is_empty());
        assert!(!net.stores[&second].peer_holds(node(3), first, 1));
        net.wires.clear();
    }
    read_pages(&mut net, 4);
    assert_eq!(net.stores[&node(3)].records, net.stores[&second].records);
    assert_eq!(net.stores[&node(3)].digest(), net.stores[&second].digest());
    net.deliver_all();
    let last = net.stores[&second].own_seq();
    assert!(net.stores[&second].peer_holds(node(3), second, last));
}

/// Regression test: a paged delta never completed if its sender wrote again before the last page
/// was delivered.
#[test]
fn a_long_answer_isnt_begun_anew_by_what_its_sender_says_meanwhile() {
    let mut net = Net::new(2);
    let (writer, reader) = (node(1), node(2));
    let now = net.now();
    net.stores.get_mut(&writer).unwrap().write(policies(0..limits::MAX_DELTA_RECORDS * 4), Term::ZERO, now);
    net.settle(writer);
    net.wires.clear();
    net.stores.get_mut(&reader).unwrap().ask(writer, 7);
    net.settle(reader);
    let mut answers = 0;
    while net.stores[&reader].is_empty() {
        let is_page = matches!(net.wires[0].2, Message::Delta { more: true, .. });
        net.deliver(0);
        if is_page {
            answers += 1;
            assert!(answers < 40, "the delta was restarted");
            net.write(writer, &answers.to_string());
            net.stores.get_mut(&writer).unwrap().compare(reader);
            net.settle(writer);
        }
    }
    net.exchange();
    net.assert_equal();
}

/// A duplicated or delayed page must neither disturb the current delta nor advance the version
/// vector.
#[test]
fn a_late_page_is_no_answer() {
    let mut net = Net::new(3);
    let most = limits::MAX_DELTA_RECORDS;
    let now = net.now();
    net.stores.get_mut(&node(1)).unwrap().write(policies(0..most * 2 + 5), Term::ZERO, now);
    net.settle(node(1));
    net.wires.clear();
    net.stores.get_mut(&node(3)).unwrap().ask(node(1), 7);
    net.settle(node(3));
    let mut late = Vec::new();
    for _ in 0..200 {
        let Some((from, to, message)) = net.wires.first().cloned() else { break };
        net.deliver(0);
        if let Message::Delta { more, .. } = message {
            late.push((from, to, message));
            // Deliver the previous page again.
            if let ([_, .., before, _], true) = (late.as_slice(), more) {
                net.wires.push(before.clone());
                net.deliver(net.wires.len() - 1);
            }
        }
    }
    assert_eq!(late.len(), 4, "no page may be requested twice");
    assert_eq!(net.stores[&node(3)].digest(), net.stores[&node(1)].digest());
    // Later pages have no effect on a node that lacks their base.
    net.disks.get_mut(&node(3)).unwrap().clear();
    net.restart(node(3));
    for page in &late[1..] {
        net.wires = vec![page.clone()];
        net.deliver(0);
        assert!(net.stores[&node(3)].is_empty() && net.stores[&node(3)].digest().is_empty());
    }
}

/// Regression test: a new node never received large configs, because each page exceeded the message
/// size limit.
#[test]
fn big_configs_travel_in_answers_that_fit_a_message() {
    let mut net = Net::new(2);
    let config = |n: u128| {
        let (id, kind) = (ObjectId::from_u128(n), ObjectKind::Config);
        let data = vec![7; limits::MAX_CONFIG_BYTES];
        let (created, updated) = (Wall(0), Wall(0));
        let (name, labels, spec_json) = (n.to_string(), BTreeMap::new(), String::new());
        (
            Key::Object(kind, id),
            Some(Value::Object(Object { id, kind, name, labels, spec_json, data, created, updated })),
        )
    };
    let now = net.now();
    net.stores.get_mut(&node(1)).unwrap().write((0..6).map(config).collect(), Term::ZERO, now);
    net.settle(node(1));
    net.wires.clear();
    net.stores.get_mut(&node(2)).unwrap().compare(node(1));
    net.settle(node(2));
    while let Some((_, _, message)) = net.wires.first() {
        assert!(codec::encode(message).len() <= limits::MAX_MESSAGE_BYTES);
        net.deliver(0);
    }
    net.assert_equal();
}

/// In a large cluster, each node forwards new records to other nodes, which can include their
/// author.
#[test]
fn who_passes_on_what_we_wrote_is_not_taken_to_hold_what_we_wrote_since() {
    let mut net = Net::new(2);
    let [author, voter] = [node(1), node(2)];
    net.stores.get_mut(&author).unwrap().remember(BTreeSet::from([voter]));
    net.write(author, "first");
    let first = net.stores[&author].own_seq();
    let passed_on = net.wires[0].2.clone();
    net.wires.clear();
    net.write(author, "second");
    net.wires.clear();
    net.wires.push((voter, author, passed_on));
    net.deliver(0);
    let store = &net.stores[&author];
    assert!(store.peer_holds(voter, author, first));
    assert!(!store.peer_holds(voter, author, store.own_seq()));
}

/// A correct node never gives two records the same number. If one does, the disk must store the
/// winning version.
#[test]
fn of_two_records_in_one_place_the_disk_gets_the_one_that_is_held() {
    let mut net = Net::new(2);
    let first = fact_of(1_000, 1, net.now());
    let buried = Record { value: None, ..fact_of(1_000, 1, net.now()) };
    let (base, upto) = (Digest::from([(first.place().0, 0)]), Digest::from([first.place()]));
    let records = vec![first, buried.clone()];
    net.wires.push((
        node(2),
        node(1),
        Message::Delta { nonce: 0, scope: Scope::All, base, records, upto, more: false },
    ));
    net.deliver_all();
    net.restart(node(1));
    assert_eq!(net.stores[&node(1)].record(&buried.key), Some(&buried));
}
