//! Test fixtures for the core's view types. The tests of `peer-api` include this file too.

#![allow(dead_code, reason = "each crate uses only some of the fixtures")]

use crate::Snapshot;
use peer_core::view::{
    ClusterView, NetworkStatusView, NetworkView, NodeView, ObjectView, RevisionView, ServiceView,
    StartTime, TaskView,
};
use peer_model::ids::{ClusterId, NodeId, ObjectId, ServiceId, TaskId};
use peer_model::networks::{Ipv4Net, NetworkSettings, NetworkSupport, NodeNetwork, Subnet};
use peer_model::nodes::{EngineState, Liveness, NodeDescription, NodeSpec};
use peer_model::record::{Hlc, RevisionId, Term};
use peer_model::secrets;
use peer_model::secrets::{Object, ObjectKind};
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::services::{Revision, Service};
use peer_model::spec::{
    ContainerSpec, Mode, Placement, Protocol, PublishMode, PublishedPort, Resources, RestartPolicy,
    ServiceSpec, TaskSpec, UpdateConfig,
};
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use peer_model::wire::version::VersionRange;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub const NOW: WallTime = WallTime(1_780_000_000_000);
pub const CLUSTER: ClusterId = ClusterId::from_u128(42);

/// Puts `n` in the high bits, so that shortened ids differ.
pub const fn node_id(n: u8) -> NodeId {
    NodeId::from_u128((n as u128) << 120)
}

/// Returns a live full node. Node 1 is the local node and the leader.
pub fn node(n: u8, hostname: &str) -> NodeView {
    let id = node_id(n);
    let description = NodeDescription {
        signing_key: peer_model::trust::PublicKey([7; 32]),
        encryption_key: None,
        standby_support: Default::default(),
        id,
        hostname: hostname.to_owned(),
        addr: format!("10.0.0.{n}:7717").parse().unwrap(),
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        nano_cpus: 2_000_000_000,
        memory_bytes: 8 << 30,
        agent_version: "0.1.0".to_owned(),
        protocol: VersionRange::CURRENT,
        engine_version: "28.2.2".to_owned(),
        engine_labels: BTreeMap::new(),
        engine: EngineState::Ready,
        has_live_restore: false,
        is_shutting_down: false,
        boot_id: 1,
        joined: NOW,
        blocked_ports: BTreeMap::new(),
        restrictions: BTreeMap::new(),
        problems: Vec::new(),
        network: NetworkSupport::Unavailable(String::new()),
    };
    NodeView {
        id,
        disk_pressure: None,
        description: Some(description),
        spec: NodeSpec::new(id),
        admission: None,
        name: String::new(),
        index: Hlc::new(NOW, 1),
        liveness: Liveness::Alive,
        awaits_contact: false,
        last_seen: None,
        is_self: n == 1,
        is_leader: n == 1,
        is_voter: true,
        role: peer_model::trust::Role::Full,
    }
}

pub fn spec_json(name: &str, replicas: u32, image: &str) -> String {
    format!(
        r#"{{"Name":"{name}","Labels":{{"tier":"front"}},"TaskTemplate":{{"ContainerSpec":{{"Image":"{image}","Init":false}},"ForceUpdate":0}},"Mode":{{"Replicated":{{"Replicas":{replicas}}}}},"EndpointSpec":{{"Mode":"vip","Ports":[{{"Protocol":"tcp","TargetPort":5000,"PublishMode":"ingress"}}]}}}}"#
    )
}

pub fn spec(name: &str, replicas: u32, image: &str) -> ServiceSpec {
    ServiceSpec {
        name: name.to_owned(),
        labels: BTreeMap::from([("tier".to_owned(), "front".to_owned())]),
        mode: Mode::Replicated(replicas),
        task: TaskSpec {
            container: ContainerSpec {
                image: image.to_owned(),
                ..ContainerSpec::default()
            },
            resources: Resources::default(),
            restart: RestartPolicy::default(),
            placement: Placement::default(),
            log_driver: None,
            force_update: 0,
        },
        update: UpdateConfig::default(),
        rollback: UpdateConfig::default(),
        ports: vec![port(0)],
        routes: Vec::new(),
        endpoint_mode: peer_model::spec::EndpointMode::Vip,
        canary: None,
        schedule: None,
        backup: None,
        pre_start: None,
    }
}

fn port(published: u16) -> PublishedPort {
    PublishedPort {
        name: String::new(),
        protocol: Protocol::Tcp,
        target: 5000,
        published,
        mode: PublishMode::Ingress,
    }
}

pub fn revision_id(count: u16) -> RevisionId {
    RevisionId {
        hlc: Hlc::new(NOW, count),
        author: node_id(1),
    }
}

pub fn object(kind: ObjectKind, spec_json: &str, data: &[u8]) -> ObjectView {
    let meta = secrets::parse_object_meta(spec_json).unwrap();
    let object = Object {
        id: ObjectId::from_name(CLUSTER, kind, &meta.name),
        kind,
        name: meta.name,
        labels: meta.labels,
        spec_json: spec_json.to_owned(),
        data: data.to_vec(),
        created: NOW,
        updated: NOW,
    };
    ObjectView {
        object,
        index: Hlc::new(NOW, 1),
    }
}

/// Returns a network with the subnet `10.200.N.0/24`.
pub fn network(spec_json: &str, n: u8) -> NetworkView {
    let ObjectView { object, index } = object(ObjectKind::Network, spec_json, b"");
    let prefix = Ipv4Net::new_assert([10, 200, n, 0].into(), 24);
    let subnet = Subnet {
        network: object.id,
        name: object.name.clone(),
        network_created: NOW,
        prefix,
        range: prefix,
        gateway: [10, 200, n, 1].into(),
        router: [10, 200, n, 254].into(),
        reserved: BTreeSet::new(),
        internal: false,
        attachable: false,
    };
    NetworkView {
        object,
        index,
        subnet: Some(subnet),
        subnet_error: None,
        blocks: BTreeMap::new(),
        is_ingress: false,
    }
}

pub fn ingress() -> NetworkView {
    NetworkView {
        is_ingress: true,
        ..network(r#"{"Name":"ingress"}"#, 0)
    }
}

/// Makes a node take part in the cluster network.
pub fn with_router(mut node: NodeView) -> NodeView {
    let network = NodeNetwork {
        public_key: [0; 32],
        accepts_ingress: true,
        routes: Vec::new(),
    };
    node.description.as_mut().unwrap().network = NetworkSupport::Available(network);
    node
}

pub fn service(name: &str, replicas: u32) -> ServiceView {
    ServiceView {
        service: Service {
            id: ServiceId::from_name(CLUSTER, name),
            name: name.to_owned(),
            created: NOW,
            updated: NOW,
            current: revision_id(1),
            previous: None,
            before_last_write: None,
            restored_run: None,
            restriction: None,
            blocked_revisions: Vec::new(),
            rejection: None,
            owner: None,
            pre_start: None,
            rolled_back: false,
            retired_ports: Vec::new(),
            ports: vec![port(30000)],
        },
        index: Hlc::new(NOW, 1),
        spec_json: spec_json(name, replicas, "greeter:1"),
        spec: Arc::new(spec(name, replicas, "greeter:1")),
        previous: None,
        rollback_json: None,
        rollout: None,
        progress: Default::default(),
        running: replicas,
        desired: replicas,
        completed: 0,
        current_run: None,
        port_conflicts: BTreeMap::new(),
        virtual_ips: Default::default(),
        remaining_moves: 0,
        awaited_step: None,
        canary: None,
    }
}

pub fn rollout(view: &ServiceView, state: RolloutState) -> Rollout {
    Rollout {
        service: view.service.id,
        from: Some(revision_id(0)),
        to: view.service.current,
        state,
        started: NOW,
        completed: (!state.is_active()).then_some(WallTime(NOW.0 + 1000)),
        message: String::new(),
        total: 2,
        failed: BTreeSet::new(),
        canary: None,
        reason: Default::default(),
    }
}

/// Returns the revisions 1 and 2. The second is current, and has replaced the first.
pub fn revisions(view: &ServiceView) -> Vec<RevisionView> {
    let revision = |number: u16, image: &str| RevisionView {
        revision: Revision {
            service: view.service.id,
            service_public_id: view.service.public_id(),
            id: revision_id(number),
            spec_json: spec_json(&view.service.name, 2, image),
            env: None,
            registry_auth: Some(peer_model::trust::sealed::Sealed(b"c2VjcmV0".to_vec())),
            author: None,
            created: NOW,
        },
        current: number == 2,
        rolled_back_from: false,
        verdict: peer_model::services::progress::RolloutVerdict::Converged,
        fallback: number == 1,
        replaced: number == 1,
        canary: None,
    };
    vec![revision(1, "greeter:1"), revision(2, "greeter:2")]
}

/// Returns a running task of `service`.
pub fn task(service: &ServiceView, slot: u32, id: u8, node: NodeId) -> TaskView {
    let id = TaskId::from_u128(u128::from(id) << 119 | u128::from(slot));
    let mut status = TaskStatus::new(id, node, NOW);
    status.phase = TaskPhase::Running;
    status.container_id = Some("76ef44724c03".to_owned());
    status.pid = Some(16905);
    TaskView {
        service_id: service.service.public_id(),
        task: Task {
            id,
            service: service.service.id,
            slot: Slot::Replica(slot),
            node: Some(node),
            revision: service.service.current,
            desired: DesiredState::Running,
            created: NOW,
            updated: NOW,
            replaces: None,
            in_rollout: false,
            is_provisional: false,
            is_canary: false,
            is_evicted: false,
            run: None,
            message: String::new(),
            addresses: Default::default(),
            reason: Default::default(),
        },
        index: Hlc::new(NOW, 2),
        status: Some(status),
        service_name: service.service.name.clone(),
        spec_json: Some(service.spec_json.as_str().into()),
        spec: Some(service.spec.clone()),
        up_to_date: true,
        stale_reason: None,
        is_lost: false,
    }
}

/// Returns a cluster with three nodes, two services and three tasks.
pub fn snapshot() -> Snapshot {
    let web = service("web", 2);
    let db = service("db", 1);
    let tasks = vec![
        task(&web, 1, 10, node_id(1)),
        task(&web, 2, 20, node_id(2)),
        task(&db, 1, 30, node_id(3)),
    ];
    let nodes = vec![node(1, "node1"), node(2, "node2"), node(3, "node3")];
    let cluster = ClusterView {
        trust_root: "-----BEGIN CERTIFICATE-----\n".to_owned(),
        id: CLUSTER,
        node: node_id(1),
        created: NOW,
        key_generation: 1,
        index: Hlc::new(NOW, 0),
        voters: nodes.iter().map(|node| node.id).collect(),
        swarm_settings: None,
        autolock: peer_core::Autolock::Unset,
        voter_set_epoch: 0,
        leader: Some((
            node_id(1),
            Term {
                round: 7,
                node: node_id(1),
            },
        )),
        leader_since: Some(StartTime {
            at: NOW,
            is_exact: true,
        }),
        has_quorum: true,
        role: peer_model::trust::Role::Full,
        task_history: peer_model::limits::DEFAULT_TASK_HISTORY,
        rebalance_policy: Default::default(),
        records: 17,
        tombstones: 0,
        unknown_records: 0,
        disk_error: None,
        rejected_records: 0,
    };
    let network_status = NetworkStatusView {
        ingress: ObjectId::ingress(CLUSTER),
        settings: NetworkSettings::default(),
        support: NetworkSupport::Unavailable(String::new()),
        unreachable: Vec::new(),
        failure: None,
    };
    let networks = vec![ingress()];
    Snapshot {
        services: vec![web, db],
        log: peer_core::view::LogStatus {
            applied_index: 12,
            last_index: 13,
            epoch: 0,
            discarded: Vec::new(),
        },
        tasks,
        nodes,
        networks,
        volumes: Vec::new(),
        cluster,
        network_status,
        queue: Vec::new(),
        conditions: Vec::new(),
    }
}
