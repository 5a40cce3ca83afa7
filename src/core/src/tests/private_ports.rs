//! Tests of the reports about nodes that have not made a port private.

use super::cluster::{SEC, id};
use super::conditions::texts;
use super::*;
use peer_api_types::{ServiceProgress, VerdictState};
use peer_model::trust::Role::Full;

/// The service has no replicas, so that its tasks converge at once.
fn db_spec(labels: &str) -> String {
    format!(
        r#"{{"Name": "db", "Labels": {{{labels}}}, "Mode": {{"Replicated": {{"Replicas": 0}}}},
            "EndpointSpec": {{"Ports": [{{"PublishedPort": 5432, "TargetPort": 5432}}]}},
            "TaskTemplate": {{"ContainerSpec": {{"Image": "postgres"}}}}}}"#
    )
}

fn cluster_with_open_port() -> Cluster {
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    let request = Request::CreateService {
        spec_json: db_spec(""),
        auth: None,
    };
    cluster.request(0, request).unwrap();
    cluster.run(SEC);
    cluster
}

/// Returns the warnings in the reply.
fn make_private(cluster: &mut Cluster) -> Vec<io::Warning> {
    let request = Request::UpdateService {
        id: cluster.store(0).services().next().unwrap().id,
        version: None,
        spec_json: db_spec(r#""peer.port.5432": "listen=127.0.0.1""#),
        auth: None,
    };
    let warnings = cluster.request(0, request).unwrap().warnings;
    cluster.run(SEC);
    warnings
}

fn report_applied(cluster: &mut Cluster, node: usize, version: u64) {
    cluster.handle(node, Event::Mesh(MeshEvent::Applied { version }));
    cluster.run(SEC);
}

fn apply_latest_table(cluster: &mut Cluster, node: usize) {
    let version = cluster.cores[node].routes.version();
    report_applied(cluster, node, version);
}

fn progress(cluster: &Cluster) -> ServiceProgress {
    cluster.cores[1].query().services().remove(0).progress
}

fn condition(cluster: &Cluster) -> String {
    texts(&cluster.cores[1], ConditionKind::RestrictionPending).concat()
}

#[test]
fn node_that_is_down_is_reported_until_it_has_applied_the_restriction() {
    let expected = "port 5432/tcp is not private yet on node2,";
    let mut cluster = cluster_with_open_port();
    cluster.stopped.insert(2);
    cluster.run_until(|cluster| {
        let mut others = cluster.cores[..2].iter();
        others.all(|core| !core.cluster.members.is_reachable(id(2)))
    });

    let warnings = make_private(&mut cluster);
    assert!(warnings[0].message.ends_with(": node2"), "{warnings:?}");
    assert_eq!(progress(&cluster).rollout.state, VerdictState::InProgress);

    apply_latest_table(&mut cluster, 0);
    apply_latest_table(&mut cluster, 1);
    assert_eq!(progress(&cluster).rollout.state, VerdictState::Converged);
    assert!(progress(&cluster).warning.contains(expected));
    assert!(condition(&cluster).contains(expected));

    // The record alone closes nothing.
    cluster.restart(2);
    cluster.run_until(|cluster| !cluster.cores[2].routes.router_table().access.is_empty());
    assert!(progress(&cluster).warning.contains(expected));

    apply_latest_table(&mut cluster, 2);
    cluster.run_until(|cluster| progress(cluster).warning.is_empty());
    assert_eq!(condition(&cluster), "");
}

#[test]
fn live_node_that_applies_only_an_earlier_table_is_reported_after_a_wait() {
    let mut cluster = cluster_with_open_port();
    let open_version = cluster.cores[2].routes.version();
    assert!(make_private(&mut cluster).is_empty());

    apply_latest_table(&mut cluster, 0);
    apply_latest_table(&mut cluster, 1);
    report_applied(&mut cluster, 2, open_version);
    assert_eq!(progress(&cluster).rollout.state, VerdictState::InProgress);
    assert_eq!(condition(&cluster), "");

    cluster.run_until(|cluster| progress(cluster).rollout.state == VerdictState::Converged);
    assert!(progress(&cluster).warning.contains("on node2,"));
    assert!(condition(&cluster).contains("on node2,"));
}

#[test]
fn new_node_is_reported_only_after_a_wait() {
    let mut cluster = cluster_with_open_port();
    make_private(&mut cluster);
    for node in 0..3 {
        apply_latest_table(&mut cluster, node);
    }
    cluster.run(10 * SEC);

    cluster.join(Full);
    cluster.run_until(|cluster| progress(cluster).warning.contains("on node3,"));
    assert_eq!(condition(&cluster), "");

    cluster.run_until(|cluster| condition(cluster).contains("on node3,"));
}

#[test]
fn restart_keeps_the_applied_restrictions() {
    let mut cluster = cluster_with_open_port();
    make_private(&mut cluster);
    for node in 0..3 {
        apply_latest_table(&mut cluster, node);
    }

    // The data plane first applies an empty table.
    cluster.restart(2);
    report_applied(&mut cluster, 2, 0);

    let description = cluster.store(2).description(id(2)).unwrap();
    assert_eq!(description.private_ports.len(), 1);
}
