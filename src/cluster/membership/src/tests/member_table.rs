//! Synchronization of member tables, their limits, and invalid input.

use super::*;

#[test]
fn push_pull_sends_only_differing_buckets() {
    let mut sim = Sim::joined(60, 1);
    let before = sim.bytes;
    sim.run(20 * SEC);
    let bytes_per_node = (sim.bytes - before) / (60 * 20);
    println!("{bytes_per_node} bytes per node per second when idle");
    assert!(bytes_per_node < 400);
    // An update that is not gossiped still reaches all nodes, at the cost of a few buckets.
    let update = FocaMember::new(Identity::new(id(7), addr(7), 1), 3, foca::State::Alive);
    drop(
        sim.nodes[3]
            .membership
            .swim
            .apply_without_gossip(vec![update]),
    );
    let before = sim.bytes;
    let has_update = |sim: &Sim, n: usize| {
        n == 7
            || sim.nodes[n]
                .membership
                .swim
                .find(id(7))
                .unwrap()
                .incarnation()
                == 3
    };
    assert!(sim.run_until(60 * SEC, |sim| (0..60).all(|n| has_update(sim, n))));
    println!(
        "the update reached all nodes in {} bytes",
        sim.bytes - before
    );
}

/// Regression test: after a large partition healed, every table exchange raised hundreds of
/// suspicions, each with messages to the suspect and its confirmers.
#[test]
fn table_with_many_down_entries_raises_few_suspicions() {
    let now = MonoTime(1_000_000);
    let mut membership = Membership::new(id(0), addr(0), 1, timing(), 1, now);
    membership.handle_members(id(1), member_entries(100), false, now);
    assert_eq!(membership.live_count(), 99);
    let down_entries = |count| {
        member_entries(100)
            .into_iter()
            .skip(2)
            .take(count)
            .map(|e| MemberEntry {
                state: MemberState::Down,
                ..e
            })
    };
    let suspects = |membership: &Membership| {
        membership
            .members()
            .filter(|member| member.liveness == Liveness::Suspect)
            .map(|member| member.node)
            .collect()
    };
    membership.handle_members(id(1), down_entries(60).collect(), false, now);
    let first: BTreeSet<NodeId> = suspects(&membership);
    assert_eq!(first.len(), 8);
    // The next message selects other members, so that none is skipped forever.
    membership.handle_members(id(1), down_entries(60).collect(), false, now);
    let both: BTreeSet<NodeId> = suspects(&membership);
    assert!(
        both.len() > first.len() && both.is_superset(&first),
        "{} and then {}",
        first.len(),
        both.len()
    );
}

#[test]
fn member_lookup_works_after_foca_shuffles_list() {
    let me = Identity::new(id(0), addr(0), 1);
    let mut swim = FocaAdapter::new(me, 1);
    for n in 1..200 {
        drop(swim.apply_without_gossip(vec![FocaMember::alive(Identity::new(id(n), addr(n), 1))]));
        if n == 50 {
            // foca swaps each later member with a random one, which makes the cache stale.
            swim.rebuild_positions();
        }
    }
    assert!((1..200).all(|n| swim.find(id(n)).unwrap().id().node == id(n)));
    assert!(swim.find(id(200)).is_none());
    let requested: Vec<NodeId> = (150..260).map(id).collect();
    let found: Vec<NodeId> = swim
        .find_all(&requested)
        .map(|member| member.id().node)
        .collect();
    let listed: Vec<NodeId> = swim
        .members()
        .map(|member| member.id().node)
        .filter(|node| requested.contains(node))
        .collect();
    assert_eq!(
        (found.len(), &found),
        (50, &listed),
        "in the order of foca's list"
    );
}

#[test]
fn spoofed_and_malformed_packets_are_rejected() {
    let mut sim = Sim::joined(3, 1);
    let packet = {
        let membership = &mut sim.nodes[1].membership;
        membership
            .swim
            .announce(Identity::new(id(0), addr(0), 1))
            .sends
            .remove(0)
            .1
    };
    let now = sim.now;
    let victim = &mut sim.nodes[0].membership;
    let before = victim.rejected();
    victim.handle_gossip(id(2), &packet, now);
    assert_eq!(victim.rejected(), before + 1);
    victim.handle_gossip(id(2), b"", now);
    victim.handle_gossip(id(2), &[0xff; 1_100], now);
    assert_eq!(victim.rejected(), before + 3);
    assert!(victim.poll_output().is_none());
}

#[test]
fn full_table_evicts_down_members_for_live_ones() {
    let now = MonoTime(1_000_000);
    let mut membership = Membership::new(id(0), addr(0), 1, timing(), 1, now);
    membership.restore(member_entries(2 * MAX_MEMBERS), now);
    assert_eq!(membership.members().count(), MAX_MEMBERS - 1);
    let first_new_index = 3 * MAX_MEMBERS;
    let new_members = |range: std::ops::Range<usize>, state| -> Vec<MemberEntry> {
        range
            .map(|i| MemberEntry {
                node: id(i),
                addr: addr(i),
                generation: 1,
                incarnation: 0,
                state,
            })
            .collect()
    };
    membership.handle_members(
        id(1),
        new_members(first_new_index..first_new_index + 100, MemberState::Down),
        false,
        now,
    );
    assert!(
        membership.member(id(first_new_index)).is_some()
            && membership.member(id(first_new_index + 99)).is_none()
    );
    membership.handle_members(
        id(1),
        new_members(
            first_new_index + 100..first_new_index + 150,
            MemberState::Alive,
        ),
        false,
        now,
    );
    assert_eq!(
        (membership.members().count(), membership.live_count()),
        (MAX_MEMBERS, 50)
    );
    assert!(membership.snapshot().len() <= MAX_MEMBERS);
    assert!(membership.rejected() > 0);
}

#[test]
fn table_of_thousand_members_is_merged_in_one_message() {
    let now = MonoTime(1_000_000);
    let mut membership = Membership::new(id(0), addr(0), 1, timing(), 1, now);
    membership.handle_members(id(1), member_entries(1_000), false, now);
    assert_eq!(membership.live_count(), 999);
}
