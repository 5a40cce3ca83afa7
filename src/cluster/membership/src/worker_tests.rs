//! Tests of clusters with workers.

use super::harness::{MS, SEC, Sim, addr, id};
use super::identity::{self, Header, Identity, Member as FocaMember};
use peer_model::nodes::Liveness;
use peer_model::wire::message::{MemberEntry, MemberState};

/// Returns a converged cluster whose first `full` nodes are full nodes.
fn cluster(count: usize, full: usize, seed: u64) -> Sim {
    let mut sim = Sim::joined(count, seed);
    sim.set_workers(full);
    sim.run(5 * SEC);
    sim
}

fn is_down_everywhere(sim: &Sim, failed: &[usize]) -> bool {
    let mut observers = (0..sim.nodes.len()).filter(|i| !failed.contains(i));
    observers.all(|i| {
        failed
            .iter()
            .all(|target| sim.liveness(i, *target) == Some(Liveness::Down))
    })
}

fn identity_of(sim: &Sim, i: usize) -> Identity {
    Identity::new(id(i), addr(i), sim.nodes[i].generation)
}

/// Delivers `lies` from the node `from` to the node `to`, as a table and as gossip with `message`.
fn send_lies(
    sim: &mut Sim,
    from: usize,
    to: usize,
    message: foca::Message<Identity>,
    lies: &[MemberEntry],
) {
    let header = Header {
        src: identity_of(sim, from),
        src_incarnation: 0,
        dst: identity_of(sim, to),
        message,
    };
    let updates: Vec<FocaMember> = lies.iter().map(identity::from_entry).collect();
    sim.with_node(to, |membership, now| {
        membership.handle_gossip(id(from), &identity::encode_packet(&header, &updates), now);
        membership.handle_members(id(from), lies.to_vec(), false, now);
    });
}

fn entry(i: usize, generation: u64, incarnation: u16, state: MemberState) -> MemberEntry {
    MemberEntry {
        node: id(i),
        addr: addr(i),
        generation,
        incarnation,
        state,
    }
}

#[test]
fn lies_of_worker_change_no_member() {
    let mut sim = cluster(6, 2, 1);
    let generations = |sim: &Sim| Vec::from_iter(sim.nodes.iter().map(|node| node.generation));
    let before = generations(&sim);
    for (to, victim) in [(0, 0), (0, 1), (0, 3), (2, 0), (2, 2), (2, 3)] {
        let generation = before[victim];
        for lie in [
            entry(victim, generation, 0, MemberState::Down),
            entry(victim, generation, u16::MAX, MemberState::Suspect),
            entry(victim, generation + 5, 0, MemberState::Down),
            MemberEntry {
                addr: addr(5),
                ..entry(victim, generation + 9, 0, MemberState::Alive)
            },
            entry(77, 1, 0, MemberState::Alive),
        ] {
            send_lies(&mut sim, 5, to, foca::Message::Gossip, &[lie]);
        }
        send_lies(&mut sim, 5, to, foca::Message::TurnUndead, &[]);
        sim.run(SEC);
    }
    sim.run(10 * SEC);
    assert!(sim.reports.is_empty() && sim.all_alive());
    assert_eq!(generations(&sim), before);
    for node in &sim.nodes {
        assert_eq!(node.membership.members().count(), 5);
        assert!((0..6).all(|i| {
            node.membership
                .member(id(i))
                .is_none_or(|member| member.addr == addr(i))
        }));
    }
}

#[test]
fn worker_cannot_keep_failed_member_alive() {
    let mut sim = cluster(5, 2, 2);
    sim.crash(3);
    let origin = identity_of(&sim, 3);
    let generation = sim.nodes[3].generation;
    for round in 1..=60 {
        for to in [0, 1, 2] {
            let answer = foca::Message::ForwardedAck {
                origin: origin.clone(),
                probe_number: 0,
            };
            send_lies(&mut sim, 4, to, answer, &[]);
            send_lies(
                &mut sim,
                4,
                to,
                foca::Message::Gossip,
                &[entry(3, generation, round, MemberState::Alive)],
            );
        }
        sim.run(100 * MS);
    }
    assert!(is_down_everywhere(&sim, &[3]));
}

#[test]
fn failure_is_detected_everywhere_within_seconds() {
    for (count, full, failed) in [
        (3, 1, 2),
        (12, 1, 7),
        (30, 3, 9),
        (30, 3, 1),
        (60, 1, 40),
        (60, 3, 41),
        (60, 3, 0),
    ] {
        let mut sim = cluster(count, full, 3);
        sim.crash(failed);
        assert!(
            sim.run_until(7 * SEC, |sim| is_down_everywhere(sim, &[failed])),
            "{count} {full} {failed}"
        );
        assert!(sim.reports.iter().all(|report| report.target == failed));
        sim.restart(failed);
        assert!(
            sim.run_until(10 * SEC, Sim::all_alive),
            "{count} {full} {failed} did not return"
        );
    }
}

#[test]
fn every_worker_is_a_dependent_of_two_full_neighbors() {
    let sim = cluster(50, 4, 4);
    for worker in 4..50 {
        let uplinks = Vec::from_iter(
            (0..4).filter(|i| sim.nodes[*i].membership.dependents().contains(&id(worker))),
        );
        assert_eq!(uplinks.len(), 2);
        assert!(
            uplinks
                .iter()
                .all(|uplink| sim.nodes[worker].membership.is_neighbor(id(*uplink)))
        );
    }
    assert!((0..4).all(|i| sim.nodes[i].membership.full_neighbors().len() >= 2));
}

#[test]
fn cluster_recovers_after_partition_or_restart_of_only_full_node() {
    for count in [6, 45] {
        let mut sim = cluster(count, 1, 5);
        sim.side[count / 2..].fill(1);
        sim.run(40 * SEC);
        assert!(
            (count / 2..count).all(|i| sim.liveness(0, i) == Some(Liveness::Down)),
            "{count}"
        );
        sim.side.fill(0);
        assert!(
            sim.run_until(30 * SEC, Sim::all_alive),
            "{count} nodes after the partition"
        );
        sim.reports.clear();
        sim.restart(0);
        assert!(
            sim.run_until(20 * SEC, Sim::all_alive),
            "{count} nodes after the restart"
        );
        assert!(sim.reports.iter().all(|report| report.to != Liveness::Down));
    }
}

#[test]
fn worker_withdraws_its_verdict_when_member_responds() {
    let mut sim = cluster(4, 1, 6);
    sim.cut = vec![(0, 3), (3, 0), (2, 3), (3, 2)];
    assert!(sim.run_until(20 * SEC, |sim| sim.liveness(3, 0) == Some(Liveness::Down)));
    sim.cut.clear();
    assert!(sim.run_until(15 * SEC, Sim::all_alive));
    assert_eq!(sim.nodes[0].rejoins, 0);
}

#[test]
fn worker_raises_generation_only_once_after_a_restart() {
    let mut sim = cluster(3, 1, 7);
    sim.restart(0);
    let generation = sim.nodes[0].generation;

    for lead in [5, 50] {
        let header = Header {
            src: identity_of(&sim, 2),
            src_incarnation: 0,
            dst: Identity::new(id(0), addr(0), generation + lead),
            message: foca::Message::Gossip,
        };
        sim.with_node(0, |membership, now| {
            membership.handle_gossip(id(2), &identity::encode_packet(&header, &[]), now);
        });
        sim.run(5 * SEC);

        assert_eq!(sim.nodes[0].generation, generation + 6);
        assert!(sim.all_alive());
    }
}
