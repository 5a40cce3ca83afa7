//! Node and spec fixtures for scheduler and orchestrator tests.

use super::{NodeInfo, PlacementRequest, ReplacedTask, Scheduler};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::nodes::{EngineState, Liveness, NodeDescription, NodeSpec};
use peer_model::spec::{ServiceSpec, parse};
use peer_model::time::WallTime;
use peer_model::wire::version::VersionRange;
use std::collections::BTreeMap;

/// One gibibyte, in bytes.
pub const GIB: u64 = 1 << 30;

/// Returns the id of node `n`.
pub fn id(n: u128) -> NodeId {
    NodeId::from_u128(n)
}

/// Returns a ready linux/amd64 node with 4 CPUs and 8 GiB of memory.
pub fn node(n: u128) -> NodeInfo {
    NodeInfo {
        id: id(n),
        role: None,
        has_disk_pressure: false,
        description: NodeDescription {
            signing_key: peer_model::trust::PublicKey([7; 32]),
            encryption_key: None,
            standby_support: Default::default(),
            id: id(n),
            hostname: format!("n{n}"),
            addr: "10.0.0.1:7000".parse().unwrap(),
            os: "linux".into(),
            arch: "x86_64".into(),
            nano_cpus: 4_000_000_000,
            memory_bytes: 8 * GIB,
            agent_version: String::new(),
            protocol: VersionRange::CURRENT,
            engine_version: String::new(),
            engine_labels: BTreeMap::new(),
            engine: EngineState::Ready,
            has_live_restore: false,
            is_shutting_down: false,
            boot_id: 0,
            joined: WallTime(0),
            blocked_ports: BTreeMap::new(),
            restrictions: BTreeMap::new(),
            problems: Vec::new(),
            network: peer_model::networks::NetworkSupport::Unavailable(String::new()),
        },
        spec: NodeSpec::new(id(n)),
        liveness: Liveness::Alive,
    }
}

/// Returns nodes 1 to `count`, each modified by `customize`.
pub fn cluster(count: u128, customize: impl Fn(u128, &mut NodeInfo)) -> BTreeMap<NodeId, NodeInfo> {
    let build_node = |n| {
        let mut node = node(n);
        customize(n, &mut node);
        node
    };
    (1..=count).map(|n| (id(n), build_node(n))).collect()
}

/// Returns a spec with the given `TaskTemplate` fields and published ports.
pub fn spec_with(task: serde_json::Value, ports: serde_json::Value) -> ServiceSpec {
    let mut text =
        serde_json::json!({"Name": "web", "TaskTemplate": task, "EndpointSpec": {"Ports": ports}});
    text["TaskTemplate"]["ContainerSpec"]["Image"] = "nginx".into();
    parse(&text.to_string()).unwrap()
}

/// Returns a spec without constraints, reservations or ports.
pub fn spec() -> ServiceSpec {
    spec_with(serde_json::json!({}), serde_json::json!([]))
}

/// Returns the id of service `n`.
pub fn service(n: u128) -> ServiceId {
    ServiceId::from_u128(n)
}

static NO_FAILURES: BTreeMap<NodeId, u32> = BTreeMap::new();

/// Returns a request for a new task of a service that has no recent failures.
pub fn placement_request(service: ServiceId, spec: &ServiceSpec) -> PlacementRequest<'_> {
    PlacementRequest {
        service,
        spec,
        recent_failures: &NO_FAILURES,
        replaces: None,
    }
}

/// Marks `request` as replacing a task on `node`. `released_spec` is the replaced task's spec if
/// the update order is stop-first, and `None` otherwise.
pub fn replacing<'r>(
    request: PlacementRequest<'r>,
    node: NodeId,
    released_spec: Option<&'r ServiceSpec>,
) -> PlacementRequest<'r> {
    PlacementRequest {
        replaces: Some(ReplacedTask {
            node,
            released_spec,
        }),
        ..request
    }
}

/// Places `count` tasks one at a time and returns the number placed on each node.
pub fn place_tasks(
    scheduler: &mut Scheduler,
    request: &PlacementRequest<'_>,
    count: usize,
) -> BTreeMap<NodeId, u32> {
    let mut counts = BTreeMap::new();
    for _ in 0..count {
        let node = scheduler.select_node(request).unwrap();
        scheduler.reserve(node, request.service, request.spec);
        *counts.entry(node).or_default() += 1;
    }
    counts
}
