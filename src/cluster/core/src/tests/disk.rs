//! Tests of persistence and of slow or failing disks.

use super::cluster::{SEC, id};
use super::*;
use peer_model::problem::NodeProblem;
use peer_model::trust::Role::{Full, Worker};
use serde_json::json;

#[test]
fn write_is_acknowledged_only_when_durable() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    assert!(
        node.core.query().services().is_empty(),
        "nothing is visible before the commit"
    );
    assert!(
        !node.unfinished_writes.is_empty() && node.replies.is_empty(),
        "no reply is sent before the write is durable"
    );
    node.complete_writes();
    let [(RequestId(1), Ok(receipt))] = &node.replies[..] else {
        panic!("{:?}", node.replies)
    };
    assert_eq!(receipt.warnings, []);
    // The reply contains the id of the created service.
    assert_eq!(
        receipt.id,
        node.core.query().services()[0]
            .service
            .public_id()
            .to_string()
    );
}

#[test]
fn command_on_slow_disk_has_unknown_outcome_and_applies_later() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);

    node.advance(limits::COMMIT_TIMEOUT - Duration::from_millis(1));
    assert_eq!(node.replies, []);
    node.advance(Duration::from_millis(1));
    let [(_, Err(RequestError::OutcomeUnknown { ticket }))] = node.replies[..] else {
        panic!("{:?}", node.replies)
    };

    node.auto_persist = true;
    node.complete_writes();
    (0..100).for_each(|_| node.advance(Duration::from_millis(100)));
    assert_eq!(node.core.query().services().len(), 1);
    assert!(matches!(
        node.core.query().command_reply(ticket.command),
        Some(Ok(_))
    ));
}

#[test]
fn failing_disk_refuses_new_command_but_not_a_retry() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    for (id, _) in std::mem::take(&mut node.unfinished_writes) {
        let reason = "no space left".into();
        node.handle(Event::PersistFailed { id, reason });
    }

    let refusal = node.request(create_service("other"));
    assert!(
        matches!(refusal, Err(RequestError::DiskFailing { .. })),
        "{refusal:?}"
    );

    let ticket = Ticket {
        command: CommandId::from_u128(1),
        since: Some(1),
    };
    node.handle(Event::Request {
        id: RequestId(2),
        request: create_service("other"),
        options: RequestOptions {
            ticket: Some(ticket),
            ..RequestOptions::default()
        },
    });
    assert_eq!(
        node.replies,
        [(RequestId(2), Err(RequestError::OutcomeUnknown { ticket }))]
    );
}

#[test]
fn failed_disk_write_is_retried_before_reply() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    let failed_writes = std::mem::take(&mut node.unfinished_writes);
    for (id, _) in &failed_writes {
        node.handle(Event::PersistFailed {
            id: *id,
            reason: "no space left".into(),
        });
    }
    assert!(
        node.warnings.iter().any(|w| w.contains("no space left")),
        "{:?}",
        node.warnings
    );
    assert_eq!(
        node.core.query().cluster().disk_error.as_deref(),
        Some("no space left")
    );
    assert!(node.replies.is_empty(), "{:?}", node.replies);
    node.advance(Duration::from_millis(1_100));
    let retried: Vec<&Vec<u8>> = node
        .unfinished_writes
        .iter()
        .flat_map(|(_, keys)| keys)
        .collect();
    for key in failed_writes.iter().flat_map(|(_, keys)| keys) {
        assert!(retried.contains(&key), "every failed key is written again");
    }
    node.complete_writes();
    assert!(
        matches!(&node.replies[..], [(RequestId(1), Ok(_))]),
        "{:?}",
        node.replies
    );
    assert_eq!(node.core.query().cluster().disk_error, None);
}

/// Regression: the first start used two writes, and a power failure lost the write with the join
/// secret.
#[test]
fn first_boot_is_persisted_atomically() {
    let (mut core, _) = SingleNode::first_boot();
    let first = std::iter::from_fn(|| core.poll_effect()).find_map(|effect| match effect {
        Effect::Persist { writes, .. } => Some(writes),
        _ => None,
    });
    let disk: BTreeMap<Vec<u8>, Vec<u8>> = first
        .unwrap()
        .into_iter()
        .filter_map(|(k, v)| Some((k, v?)))
        .collect();
    assert!(
        disk.contains_key(crate::state::disk::LEASE)
            && disk.contains_key(crate::state::disk::GENERATION)
    );
    assert!(disk.record(&Key::Cluster).is_some() && disk.record(&Key::NodeSpec(ME)).is_some());
}

/// Creates a service or a job whose spec has this `mode` and these `labels`.
fn create(
    cluster: &mut Cluster,
    name: &str,
    mode: serde_json::Value,
    labels: serde_json::Value,
) -> ServiceId {
    let spec = json!({
        "Name": name,
        "Labels": labels,
        "Mode": mode,
        "TaskTemplate": { "ContainerSpec": { "Image": "app" } },
    });
    let request = Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };
    cluster.request(0, request).unwrap();
    ServiceId::from_name(cluster.cores[0].cluster.id, name)
}

fn replicas(count: u32) -> serde_json::Value {
    json!({ "Replicated": { "Replicas": count } })
}

#[test]
fn tasks_of_node_with_failing_disk_run_elsewhere_until_it_recovers() {
    for role in [Full, Worker] {
        let mut cluster = Cluster::new(&[Full, Full, Full, role]);
        let mut engines = Engines::new(&cluster);
        cluster.full_disks.insert(3);

        let web = create(&mut cluster, "web", replicas(8), json!({}));
        engines.run(&mut cluster, 15 * SEC);

        let running = engines.nodes.iter().map(|engine| engine.running_count());
        assert_eq!(running.sum::<usize>(), 8);
        let verdict = &cluster.store(0).progress(web).unwrap().rollout;
        assert_eq!(
            *verdict,
            peer_model::services::progress::RolloutVerdict::Converged
        );

        cluster.full_disks.clear();
        engines.run(&mut cluster, 10 * SEC);
        assert_eq!(engines.nodes[3].running_count(), 0);

        create(&mut cluster, "api", replicas(4), json!({}));
        engines.run(&mut cluster, 3 * SEC);
        assert_eq!(engines.nodes[3].running_count(), 1);
    }
}

#[test]
fn run_that_was_assigned_to_failing_disk_starts_elsewhere() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker]);
    let mut engines = Engines::new(&cluster);
    let mode = json!({ "ReplicatedJob": { "MaxConcurrent": 4, "TotalCompletions": 4 } });
    let job = create(
        &mut cluster,
        "job",
        mode,
        json!({ "peer.schedule": "0 3 1 1 *" }),
    );
    engines.run(&mut cluster, SEC);

    cluster.full_disks.insert(3);
    cluster.request(0, Request::TriggerJob { id: job }).unwrap();
    engines.run(&mut cluster, 10 * SEC);

    let running = engines.nodes.iter().map(|engine| engine.running_count());
    assert_eq!(running.sum::<usize>(), 4);
}

#[test]
fn node_with_nearly_full_data_directory_gets_no_tasks() {
    let mut cluster = Cluster::new(&[Full, Full]);
    let kind = ConditionKind::DataDiskLow;
    let problems = vec![NodeProblem::warning(kind.clone(), "", "")];
    cluster.handle(1, Event::Problems { kind, problems });

    create(&mut cluster, "web", replicas(4), json!({}));
    cluster.run(SEC);

    assert_eq!(cluster.store(0).tasks_on(id(0)).count(), 4);
}
