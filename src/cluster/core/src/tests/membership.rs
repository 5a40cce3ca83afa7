//! Tests of voters and leaders that leave, are removed or are demoted.

use super::cluster::{SEC, id};
use super::*;
use peer_model::trust::Role::{Full, Worker};

fn remove(node: usize, force: bool) -> Request {
    Request::RemoveNode {
        id: id(node),
        force,
    }
}

/// Checks that exactly `voters` vote, and that the cluster commits a command.
#[track_caller]
fn assert_works_with(cluster: &mut Cluster, voters: &[usize]) {
    cluster.run(10 * SEC);
    assert_eq!(cluster.voters(), voters);
    cluster.request(voters[0], create_service("web")).unwrap();
    cluster.run_until(Cluster::has_converged);
}

#[test]
fn demoted_leader_hands_over_and_is_replaced() {
    for (count, voters) in [(2, &[1][..]), (4, &[1, 2, 3])] {
        for through in [0, 1] {
            let mut cluster = Cluster::new(&vec![Full; count]);

            let warnings = cluster
                .set_role(through, 0, Worker)
                .map(|receipt| receipt.warnings);

            assert_eq!(warnings, Ok(Vec::new()), "{count} nodes, through {through}");
            assert_works_with(&mut cluster, voters);
            assert!(cluster.cores[0].cluster.is_worker(id(0)));
        }
    }
}

#[test]
fn leader_that_leaves_or_is_removed_hands_over_first() {
    for (count, voters) in [(2, &[1][..]), (4, &[1, 2, 3])] {
        for (through, request) in [
            (0, Request::Leave),
            (0, remove(0, true)),
            (1, remove(0, true)),
        ] {
            let mut cluster = Cluster::new(&vec![Full; count]);

            let reply = cluster.request(through, request);

            assert!(reply.is_ok(), "{count} nodes, through {through}: {reply:?}");
            assert!(!cluster.voters().contains(&0));
            assert_works_with(&mut cluster, voters);
            assert!(cluster.cores[0].query().is_removed(id(0)));
        }
    }
}

/// Regression: both leaves succeeded at once, and the last node had no quorum.
#[test]
fn simultaneous_leaves_keep_the_quorum() {
    for (leaving, remaining) in [([1, 2], 0), ([0, 1], 2), ([2, 0], 1)] {
        let mut cluster = Cluster::new(&[Full; 3]);

        let replies = cluster.race(leaving.map(|i| (i, Request::Leave)));

        assert!(
            replies.iter().all(Result::is_ok),
            "{leaving:?}: {replies:?}"
        );
        assert_works_with(&mut cluster, &[remaining]);
    }
}

#[test]
fn two_nodes_that_remove_each_other_leave_one() {
    let mut cluster = Cluster::new(&[Full, Full]);

    let replies = cluster.race([(0, remove(1, true)), (1, remove(0, true))]);

    let winners = Vec::from_iter((0..2).filter(|i| replies[*i].is_ok()));
    assert_eq!(winners.len(), 1, "{replies:?}");
    assert_works_with(&mut cluster, &winners);
}

#[test]
fn running_voter_cannot_be_removed_while_another_is_down() {
    let mut cluster = Cluster::new(&[Full; 3]);
    cluster.stopped.insert(2);
    cluster.run(10 * SEC);

    let refusal = RequestError::QuorumAtRisk {
        alive: 1,
        voters: 2,
    };
    assert_eq!(cluster.request(0, remove(1, true)), Err(refusal));

    cluster.request(1, remove(2, false)).unwrap();
    assert_works_with(&mut cluster, &[0]);
}

#[test]
fn sole_voter_stays_if_its_successor_has_just_failed() {
    let mut cluster = Cluster::new(&[Full, Full]);
    cluster.stopped.insert(1);

    let reply = cluster.request(0, Request::Leave);

    assert!(reply.is_err(), "{reply:?}");
    assert_works_with(&mut cluster, &[0]);
    assert!(!cluster.cores[0].query().is_removed(id(0)));
}

/// Regression: the removal succeeded, and two survivors each made themselves the only voter.
#[test]
fn dead_sole_voter_cannot_be_removed_without_recovery() {
    let mut cluster = Cluster::new(&[Full, Full, Worker]);
    cluster.stopped.insert(0);
    cluster.run(10 * SEC);

    let reply = cluster.request(1, remove(0, true));
    assert!(
        matches!(reply, Err(RequestError::NoQuorum { .. })),
        "{reply:?}"
    );

    cluster.restart(1);
    cluster.run(20 * SEC);
    assert_eq!(cluster.leader(), None);
    assert_eq!(cluster.voters_on(1), [0]);
}

#[test]
fn leader_decides_whether_a_node_is_down() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker]);
    cluster.cut = vec![(2, 3), (3, 2)];
    cluster.run(10 * SEC);

    let reply = cluster.request(2, remove(3, false));

    assert!(
        matches!(reply, Err(RequestError::NodeNotDown { .. })),
        "{reply:?}"
    );
}

#[test]
fn node_without_quorum_can_only_abandon_the_cluster() {
    let mut cluster = Cluster::new(&[Full; 3]);
    cluster.isolate(&[2]);
    cluster.run(10 * SEC);

    cluster.request(2, Request::Abandon).unwrap();
    cluster.run_until(|cluster| cluster.stopped.contains(&2));
    cluster.restart(2);

    assert!(cluster.cores[2].query().is_removed(id(2)));
    assert!(!cluster.cores[0].query().is_removed(id(2)));
}

#[test]
fn concurrent_demotions_keep_one_full_node() {
    let demote = |node| Request::UpdateNode {
        id: id(node),
        version: None,
        availability: None,
        labels: None,
        name: None,
        role: Some(Worker),
    };

    for requests in [[(0, 0), (1, 1)], [(0, 1), (1, 0)]] {
        let mut cluster = Cluster::new(&[Full, Full]);

        let replies = cluster.race(requests.map(|(through, node)| (through, demote(node))));

        assert_eq!(replies.iter().flatten().count(), 1, "{replies:?}");
        let full = Vec::from_iter((0..2).filter(|i| !cluster.cores[*i].cluster.is_worker(id(*i))));
        assert_works_with(&mut cluster, &full);
    }
}

#[test]
fn stranded_worker_reports_it_and_follows_only_a_vouched_seed() {
    let is_reported = |cluster: &Cluster, i: usize| {
        let conditions = cluster.cores[i].query().conditions();
        let kind = peer_model::problem::ConditionKind::NoFullNode;
        conditions.iter().any(|condition| condition.kind == kind)
    };
    let seed = |is_vouched| Event::SeedFound {
        node: id(1),
        addr: "10.0.0.2:7373".parse().unwrap(),
        is_vouched,
    };

    let mut cluster = Cluster::new(&[Full, Worker, Worker]);
    cluster.stopped.insert(2);
    cluster.set_role(0, 1, Full).unwrap();
    cluster.run(5 * SEC);
    cluster.request(1, remove(0, true)).unwrap();
    cluster.stopped.insert(0);
    cluster.restart(2);
    cluster.run_until(|cluster| is_reported(cluster, 2));

    cluster.handle(2, seed(false));
    cluster.run(10 * SEC);
    assert!(cluster.cores[2].cluster.is_worker(id(1)));

    cluster.handle(2, seed(true));
    cluster.run_until(|cluster| !is_reported(cluster, 2) && cluster.has_converged());
    assert!(!cluster.cores[2].cluster.is_worker(id(1)));
    assert_eq!(cluster.cores[2].cluster.vouched_node, None);
}

#[test]
fn removed_voter_is_out_of_the_voter_set_before_the_leader_crashes() {
    let mut cluster = Cluster::new(&[Full; 4]);
    let removed = cluster.voters()[1];

    cluster.request(0, remove(removed, true)).unwrap();
    cluster.stopped.extend([0, removed]);

    cluster.run_until(|cluster| cluster.leader().is_some());
    let leader = cluster.leader().unwrap();
    cluster.request(leader, create_service("web")).unwrap();
}

#[test]
fn renamed_node_names_the_services_that_are_pinned_to_its_old_name() {
    let mut cluster = Cluster::new(&[Full]);
    let pinned = r#""Placement": {"Constraints": ["node.hostname==node0"]}, "ContainerSpec""#;
    let create = Request::CreateService {
        spec_json: SPEC.replace(r#""ContainerSpec""#, pinned),
        auth: None,
        existing_volumes: Vec::new(),
    };
    cluster.request(0, create).unwrap();

    let boot = Boot {
        hostname: "renamed".into(),
        ..cluster.boot_config(0)
    };
    cluster.cores[0] = Core::boot(boot, cluster.now()).unwrap();
    cluster.handle(0, Event::Wake);

    assert_eq!(cluster.cores[0].query().hostname(id(0)), "renamed");
    let expected = "the old name: web; to keep the old name, start with --hostname node0";
    assert!(cluster.warnings.iter().any(|text| text.ends_with(expected)));
}

#[test]
fn removal_with_version_fails_after_reactivation() {
    let mut cluster = Cluster::new(&[Full; 4]);
    let set_availability = |cluster: &mut Cluster, availability| {
        let request = Request::UpdateNode {
            id: id(0),
            version: None,
            availability: Some(availability),
            labels: None,
            name: None,
            role: None,
        };
        cluster.request(1, request).unwrap().index
    };

    let drained = set_availability(&mut cluster, Availability::Drain);
    let active = set_availability(&mut cluster, Availability::Active);
    let reply = cluster.request(0, Request::remove_unchanged_node(id(0), drained, true));
    assert_eq!(reply, Err(RequestError::OutOfSequence));

    // The node is the leader, so it must leave the voter set first.
    let removal = Request::remove_unchanged_node(id(0), active, true);
    cluster.request(0, removal).unwrap();
    cluster.run_until(|cluster| cluster.leader().is_some_and(|leader| leader != 0));
    assert_eq!(cluster.voters(), [1, 2, 3]);
    assert!(cluster.cores[1].query().is_removed(id(0)));
}
