//! Tests of the reports about nodes that have not restricted or removed a port.

use super::cluster::{SEC, id};
use super::conditions::texts;
use super::*;
use peer_api_types::{ServiceProgress, VerdictState};
use peer_model::trust::Role::Full;

const LOOPBACK: &str = r#""peer.port.5432": "listen=127.0.0.1""#;
const PENDING: &str = "is not confirmed on node2,";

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
        existing_volumes: Vec::new(),
    };
    cluster.request(0, request).unwrap();
    cluster.run(SEC);
    cluster
}

/// Returns a cluster whose nodes have all confirmed that the port is private.
fn cluster_with_private_port() -> Cluster {
    let mut cluster = cluster_with_open_port();
    make_private(&mut cluster);
    for node in 0..3 {
        apply_latest_table(&mut cluster, node);
    }

    assert_eq!(progress(&cluster).warning, "");
    cluster
}

fn service_id(cluster: &Cluster) -> ServiceId {
    cluster.store(0).services().next().unwrap().id
}

/// Returns the warnings in the reply.
fn update(cluster: &mut Cluster, spec_json: String) -> Vec<io::Warning> {
    let request = Request::UpdateService {
        id: service_id(cluster),
        version: None,
        spec_json,
        auth: None,
    };
    let warnings = cluster.request(0, request).unwrap().warnings;
    cluster.run(SEC);
    warnings
}

fn make_private(cluster: &mut Cluster) -> Vec<io::Warning> {
    update(cluster, db_spec(LOOPBACK))
}

fn remove_service(cluster: &mut Cluster) -> Vec<io::Warning> {
    let request = Request::RemoveService {
        id: service_id(cluster),
        created: None,
    };
    cluster.request(0, request).unwrap().warnings
}

fn stop_node2(cluster: &mut Cluster) {
    cluster.stopped.insert(2);
    cluster.run_until(|cluster| {
        let mut others = cluster.cores[..2].iter();
        others.all(|core| !core.cluster.members.is_reachable(id(2)))
    });
}

/// Lets the other nodes apply their tables, and checks that only the stopped node is reported.
#[track_caller]
fn assert_node2_is_pending(cluster: &mut Cluster) {
    apply_latest_table(cluster, 0);
    apply_latest_table(cluster, 1);

    assert_eq!(progress(cluster).rollout.state, VerdictState::Converged);
    assert!(progress(cluster).warning.contains(PENDING));
    assert!(condition(cluster).contains(PENDING));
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
    let mut cluster = cluster_with_open_port();
    stop_node2(&mut cluster);

    let warnings = make_private(&mut cluster);
    assert!(warnings[0].message.ends_with(": node2"), "{warnings:?}");
    assert_eq!(progress(&cluster).rollout.state, VerdictState::InProgress);

    assert_node2_is_pending(&mut cluster);

    // The record alone closes nothing.
    cluster.restart(2);
    cluster.run_until(|cluster| !cluster.cores[2].routes.router_table().access.is_empty());
    assert!(progress(&cluster).warning.contains(PENDING));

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
    let mut cluster = cluster_with_private_port();
    cluster.run(10 * SEC);

    cluster.join(Full);
    cluster.run_until(|cluster| progress(cluster).warning.contains("on node3,"));
    assert_eq!(condition(&cluster), "");

    cluster.run_until(|cluster| condition(cluster).contains("on node3,"));
}

#[test]
fn restart_keeps_the_applied_restrictions() {
    let mut cluster = cluster_with_private_port();

    // The data plane first applies an empty table.
    cluster.restart(2);
    report_applied(&mut cluster, 2, 0);

    let description = cluster.store(2).description(id(2)).unwrap();
    assert_eq!(description.restrictions.len(), 1);
}

#[test]
fn node_that_misses_a_change_of_a_private_port_is_reported() {
    let mut cluster = cluster_with_private_port();
    stop_node2(&mut cluster);

    let labels = r#""peer.port.5432": "listen=127.0.0.1,allow=127.0.0.1""#;
    let warnings = update(&mut cluster, db_spec(labels));

    assert!(warnings[0].message.ends_with(": node2"), "{warnings:?}");
    assert_node2_is_pending(&mut cluster);
}

#[test]
fn update_that_restricts_no_port_needs_no_confirmation() {
    let mut cluster = cluster_with_private_port();
    stop_node2(&mut cluster);

    let labels = format!(r#"{LOOPBACK}, "team": "storage""#);
    assert!(update(&mut cluster, db_spec(&labels)).is_empty());
    assert_eq!(progress(&cluster).warning, "");

    update(&mut cluster, db_spec(""));
    assert_eq!(progress(&cluster).warning, "");
}

#[test]
fn earlier_report_does_not_count_after_the_port_was_open() {
    let mut cluster = cluster_with_private_port();

    // The node may have installed a kernel rule, but it stops before it reports anything.
    update(&mut cluster, db_spec(""));
    stop_node2(&mut cluster);

    // A rollback even reuses the revision that the node has confirmed.
    let request = Request::RollbackService {
        id: service_id(&cluster),
        version: None,
        to: None,
    };
    cluster.request(0, request).unwrap();
    cluster.run(SEC);

    assert_node2_is_pending(&mut cluster);
}

#[test]
fn earlier_report_does_not_count_for_a_new_service_of_the_same_name() {
    let mut cluster = cluster_with_private_port();
    update(&mut cluster, db_spec(""));
    stop_node2(&mut cluster);
    remove_service(&mut cluster);

    let request = Request::CreateService {
        spec_json: db_spec(LOOPBACK),
        auth: None,
        existing_volumes: Vec::new(),
    };
    cluster.request(0, request).unwrap();
    cluster.run(SEC);

    assert_node2_is_pending(&mut cluster);
}

#[test]
fn node_that_misses_the_removal_of_a_port_is_reported() {
    let mut cluster = cluster_with_open_port();
    stop_node2(&mut cluster);

    let port = r#"{"PublishedPort": 5432, "TargetPort": 5432}"#;
    let warnings = update(&mut cluster, db_spec("").replace(port, ""));

    assert!(warnings[0].message.ends_with(": node2"), "{warnings:?}");
    assert_node2_is_pending(&mut cluster);
}

#[test]
fn warning_and_condition_name_every_port_of_the_restriction() {
    const PORTS: &str = "ports 5432/tcp, 6432/tcp may still be open";
    let mut cluster = cluster_with_open_port();
    stop_node2(&mut cluster);

    // The update removes one port, and adds a private one.
    let spec = db_spec(LOOPBACK).replace("5432", "6432");
    let warnings = update(&mut cluster, spec.clone());
    assert!(warnings[0].message.starts_with(PORTS), "{warnings:?}");

    // An update that restricts nothing keeps the names.
    update(&mut cluster, spec);
    assert_node2_is_pending(&mut cluster);
    assert!(condition(&cluster).contains(PORTS));
}

#[test]
fn removal_of_a_service_warns_about_its_port_on_a_stopped_node() {
    let mut cluster = cluster_with_open_port();
    stop_node2(&mut cluster);

    let warnings = remove_service(&mut cluster);

    assert!(warnings[0].message.starts_with("port 5432/tcp may still"));
    assert!(warnings[0].message.ends_with(": node2"), "{warnings:?}");
}
