//! Golden bytes of the records, which are the same on the network and on the disk.

use super::{NODE, OTHER_NODE, OTHER_TASK, STAMP, TASK, hlc, id, voter_set, wall};
use peer_model::audit::{Actor, AuditEntry};
use peer_model::canary::traffic::{LatencyHistogram, TrafficCounts};
use peer_model::canary::{
    Canary, CanaryCommand, CanaryOutcome, CanaryPhase, CanaryReport, Sample, TrafficSummary,
    Verdict,
};
use peer_model::cluster_backup::FormerNode;
use peer_model::https::edge::EdgeSettings;
use peer_model::ids::{ObjectId, PublicId, ServiceId, TokenId};
use peer_model::images::pushed::{ImageVersion, PushedImage};
use peer_model::jobs::{
    JobRuns, PreStartRun, Run, RunCause, RunClient, RunOutcome, RunResult, StartGrant,
};
use peer_model::networks::{
    Attachments, NetworkSettings, NetworkSupport, NodeBlocks, NodeNetwork, StandaloneContainer,
    Subnet, VirtualIps,
};
use peer_model::nodes::disk::DiskSpace;
use peer_model::nodes::{Availability, EngineState, NodeDescription, NodeSpec};
use peer_model::record::{ClusterSettings, Key, Record, RevisionId, SwarmSettings, Value, WriteId};
use peer_model::secrets::{Object, ObjectKind};
use peer_model::services::progress::{Outcome, Progress, RolloutVerdict};
use peer_model::services::rebalance::{Rebalance, RebalancePolicy};
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::services::{Restriction, RestrictionId, Revision, Service};
use peer_model::spec::{Protocol, PublishMode, PublishedPort};
use peer_model::tasks::{DesiredState, PastAttempt, Slot, Task, TaskPhase, TaskStatus};
use peer_model::trust::access::{ApiCa, ApiClient, ClientCertificate, ClientRole};
use peer_model::trust::sealed::{ClusterKey, KeyGrant, KeyId, MetricsToken, Sealed};
use peer_model::trust::{Admission, JoinToken, NodeKeys, PublicKey, Role, TokenGenerations};
use peer_model::volumes::{HoldPurpose, VolumeBinding, VolumeHold};
use peer_model::wire::envelope::{KINDS, RawKey, RawValue};
use peer_model::wire::version::VersionRange;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

const SERVICE: ServiceId = ServiceId::from_u128(id(0xc1));
const OTHER_SERVICE: ServiceId = ServiceId::from_u128(id(0xc3));
const JOB: ServiceId = ServiceId::from_u128(id(0xc4));
const NETWORK: ObjectId = ObjectId::from_u128(id(0xd1));
const CONFIG: ObjectId = ObjectId::from_u128(id(0xd2));

/// Returns a record with a fixed stamp.
pub fn record(key: Key, value: Option<Value>) -> Record {
    Record {
        key,
        value,
        extension: None,
        stamp: STAMP,
        seq: 0x0102_0304_0000_0005,
    }
}

fn revision(offset_ms: u64) -> RevisionId {
    RevisionId {
        hlc: hlc(offset_ms),
        author: OTHER_NODE,
    }
}

fn labels() -> BTreeMap<String, String> {
    [("tier".into(), "front".into()), ("zone".into(), "é".into())].into()
}

fn ip(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 1, 2, host)
}

fn object(kind: ObjectKind, id: ObjectId) -> Object {
    Object {
        id,
        kind,
        name: "object".into(),
        labels: labels(),
        spec_json: r#"{"Name":"object"}"#.into(),
        data: vec![0, 1, 255],
        created: wall(10),
        updated: wall(11),
    }
}

fn actor() -> Actor {
    Actor {
        client: "alice".into(),
        source: "192.0.2.9".into(),
    }
}

fn cluster_samples() -> Vec<(Key, Value)> {
    let token_generations = TokenGenerations {
        full: 3_010,
        worker: 3_011,
    };
    let cluster = ClusterSettings {
        created: wall(20),
        token_generations,
        node_key_generation: 3_012,
    };
    let swarm = SwarmSettings {
        spec_json: r#"{"Name":"default"}"#.into(),
        data_path_port: 4_790,
    };

    let hold = VolumeHold {
        node: OTHER_NODE,
        boot_id: 3_001,
        purpose: HoldPurpose::Import,
    };
    let volume = VolumeBinding {
        replication: None,
        name: "data".into(),
        node: NODE,
        hold: Some(hold),
        is_unused: true,
        since: wall(3_002),
        separate: Default::default(),
    };

    let version = |id: &str, size| ImageVersion {
        id: id.into(),
        size,
        os: "linux".into(),
        arch: "amd64".into(),
        pushed: wall(21),
        nodes: [NODE, OTHER_NODE].into(),
    };
    let current = version("sha256:02", 3_014);
    let previous = vec![version("sha256:01", 3_015)];
    let image = PushedImage {
        name: "app:1".into(),
        current,
        previous,
    };

    let edge = EdgeSettings {
        http_port: 8_080,
        https_port: 8_443,
        trusted_proxies: vec![
            "192.0.2.0/24".parse().unwrap(),
            "2001:db8::/32".parse().unwrap(),
        ],
        accept_proxy_protocol: true,
        access_log: false,
    };

    vec![
        (Key::Cluster, Value::Cluster(cluster)),
        (Key::EdgeSettings, Value::EdgeSettings(edge)),
        (Key::VoterSet, Value::VoterSet(voter_set())),
        (Key::SwarmSettings, Value::SwarmSettings(swarm)),
        (Key::TaskHistoryLimit, Value::TaskHistoryLimit(3_002)),
        (
            Key::RebalancePolicy,
            Value::RebalancePolicy(RebalancePolicy::Even),
        ),
        (
            Key::Object(ObjectKind::Config, CONFIG),
            Value::Object(object(ObjectKind::Config, CONFIG)),
        ),
        (Key::Volume("data".into()), Value::Volume(volume)),
        (Key::MinProtocol(3_013), Value::MinProtocol(())),
        (Key::PushedImage("app:1".into()), Value::PushedImage(image)),
    ]
}

fn node_samples() -> Vec<(Key, Value)> {
    let description = NodeDescription {
        standby_support: Default::default(),
        signing_key: PublicKey([7; 32]),
        encryption_key: Some(PublicKey([8; 32])),
        id: NODE,
        hostname: "node1".into(),
        addr: "192.0.2.1:7001".parse().unwrap(),
        os: "linux".into(),
        arch: "x86_64".into(),
        nano_cpus: 4_000_000_000,
        memory_bytes: 8_000_000_000,
        agent_version: "1.2.3".into(),
        protocol: VersionRange { min: 2, max: 300 },
        engine_version: "28.0.1".into(),
        engine_labels: labels(),
        engine: EngineState::Unreachable("timed out".into()),
        has_live_restore: true,
        is_shutting_down: false,
        boot_id: 3_003,
        joined: wall(30),
        blocked_ports: [(8_080, "in use".into())].into(),
        restrictions: [(SERVICE, RestrictionId(4_004))].into(),
        problems: vec![peer_model::problem::NodeProblem::error(
            peer_model::problem::ConditionKind::AddressLost,
            "the address is gone",
            "restore it",
        )],
        network: NetworkSupport::Available(NodeNetwork {
            public_key: std::array::from_fn(|index| 224 + index as u8),
            accepts_ingress: true,
            routes: vec!["192.0.2.0/24".parse().unwrap()],
        }),
    };

    let spec = NodeSpec {
        id: NODE,
        availability: Availability::Drain,
        labels: labels(),
        removed: true,
    };
    let removal = WriteId {
        hlc: hlc(31),
        author: NODE,
    };

    vec![
        (
            Key::NodeDescription(NODE),
            Value::NodeDescription(description),
        ),
        (Key::NodeSpec(NODE), Value::NodeSpec(spec)),
        (Key::NodeName(NODE), Value::NodeName("alias".into())),
        (
            Key::DiskPressure(NODE),
            Value::DiskPressure(DiskSpace {
                available_bytes: 3_020,
                total_bytes: 1 << 40,
            }),
        ),
        (
            Key::RemovedNodes(removal),
            Value::RemovedNodes([OTHER_NODE].into()),
        ),
    ]
}

fn rollout() -> Rollout {
    Rollout {
        service: SERVICE,
        from: Some(revision(43)),
        to: revision(44),
        state: RolloutState::RollbackPaused,
        started: wall(46),
        completed: Some(wall(47)),
        message: "paused".into(),
        total: 3_004,
        failed: [TASK, OTHER_TASK].into(),
        canary: None,
        reason: Default::default(),
    }
}

pub fn service_samples() -> Vec<(Key, Value)> {
    let service = Service {
        id: SERVICE,
        name: "web".into(),
        created: wall(40),
        updated: wall(41),
        current: revision(44),
        previous: Some(revision(43)),
        before_last_write: Some(revision(42)),
        restored_run: Some(peer_model::services::RestoredRun {
            revision: revision(42),
            completed: [peer_model::services::JobSlot::Replica(1)].into(),
            failed: [peer_model::services::JobSlot::Host("one".into())].into(),
        }),
        restriction: Some(Restriction {
            id: RestrictionId(4_004),
            ports: vec![(Protocol::Udp, 5_353)],
        }),
        owner: Some(OTHER_SERVICE),
        pre_start: Some(PreStartRun {
            job: JOB,
            number: 4_005,
        }),
        blocked_revisions: vec![peer_model::services::BlockedRevision {
            revision: revision(41),
            hook: PreStartRun {
                job: JOB,
                number: 4_006,
            },
        }],
        rolled_back: true,
        rejection: None,
        retired_ports: Vec::new(),
        ports: vec![PublishedPort {
            name: "dns".into(),
            protocol: Protocol::Sctp,
            target: 53,
            published: 5_353,
            mode: PublishMode::Host,
        }],
    };

    let current = Revision {
        service: SERVICE,
        service_public_id: PublicId::from_u128(id(0xc2)),
        id: revision(44),
        spec_json: r#"{"Name":"web"}"#.into(),
        env: Some(Sealed(b"env".to_vec())),
        registry_auth: Some(Sealed(b"credentials".to_vec())),
        created: wall(45),
        author: Some(actor()),
    };
    let rebalance = Rebalance {
        service: SERVICE,
        moves: [(TASK, NODE)].into(),
        is_automatic: true,
    };
    let outcome = Outcome {
        revision: revision(43),
        verdict: RolloutVerdict::Paused("paused".into()),
        was_reverted: true,
    };
    let progress = Progress {
        service: SERVICE,
        revision: revision(44),
        updated: wall(45),
        rollout: RolloutVerdict::RolledBack("crashed".into()),
        tasks: RolloutVerdict::Converged,
        slots: 3,
        is_complete: true,
        warning: "skipped".into(),
        rollback_cause: Some("crashed".into()),
        outcomes: vec![outcome],
    };

    vec![
        (Key::Progress(SERVICE), Value::Progress(Box::new(progress))),
        (Key::Service(SERVICE), Value::Service(service)),
        (
            Key::Revision(SERVICE, revision(44)),
            Value::Revision(current),
        ),
        (Key::Rollout(SERVICE), Value::Rollout(rollout())),
        (Key::Rebalance(SERVICE), Value::Rebalance(rebalance)),
    ]
}

fn canary_samples() -> Vec<(Key, Value)> {
    let counts = |first: u64| TrafficCounts {
        requests: first,
        errors: first + 1,
        latency: LatencyHistogram(std::array::from_fn(|bucket| bucket as u64)),
        connections: first + 2,
        failed_connections: first + 3,
        client_errors: first + 4,
        unfinished: first + 5,
    };
    let summary = |total| TrafficSummary {
        total,
        failed: total + 1,
        median_us: Some(total + 2),
        p95_us: None,
    };
    let sample = Sample {
        at: wall(49),
        interval_ms: 3_030,
        percent: 10,
        stable: summary(3_031),
        canary: summary(3_034),
    };

    let report = CanaryReport {
        service: SERVICE,
        canary: revision(44),
        step: 2,
        outcome: Some(CanaryOutcome::RolledBack),
        verdict: Verdict::Slower,
        summary: "slower".into(),
        stable_counts: counts(3_040),
        canary_counts: counts(3_050),
        analyzed_percents: [10].into(),
        samples: vec![sample],
    };
    let command = CanaryCommand {
        service: SERVICE,
        canary: revision(44),
        promoted_steps: 2,
        abort: true,
    };

    vec![
        (Key::CanaryCommand(SERVICE), Value::CanaryCommand(command)),
        (
            Key::CanaryReport(SERVICE, revision(44)),
            Value::CanaryReport(Box::new(report)),
        ),
    ]
}

fn run_samples() -> Vec<(Key, Value)> {
    let grant = StartGrant {
        slot: Slot::Replica(3_060),
        task: TASK,
        node: NODE,
    };
    let client = RunClient {
        is_attached: true,
        signals: 3_061,
    };
    let result = RunResult {
        outcome: RunOutcome::TimedOut,
        finished: wall(83),
        exit_code: Some(-143),
        message: "timed out".into(),
    };

    let run = Run {
        number: 3_062,
        revision: revision(44),
        cause: RunCause::PreStart { step: 2, steps: 3 },
        scheduled: wall(80),
        activated: Some(wall(81)),
        started: Some(wall(82)),
        timeout: Duration::from_millis(3_063),
        grants: vec![grant],
        client: Some(client),
        is_cancelling: true,
        result: Some(result),
        further_instants: 3_064,
    };
    let runs = JobRuns {
        owner: SERVICE,
        job: JOB,
        scheduled_until: wall(84),
        gaps: vec![peer_model::jobs::ScheduleGap {
            after: wall(85),
            before: wall(86),
        }],
        runs: vec![run],
    };

    vec![(Key::JobRuns(SERVICE, JOB), Value::JobRuns(Box::new(runs)))]
}

pub fn task_samples() -> Vec<(Key, Value)> {
    let task = Task {
        id: TASK,
        service: SERVICE,
        slot: Slot::Replica(3_005),
        node: Some(NODE),
        revision: revision(44),
        desired: DesiredState::Shutdown,
        created: wall(50),
        updated: wall(51),
        replaces: Some(OTHER_TASK),
        in_rollout: true,
        is_provisional: false,
        is_canary: false,
        is_evicted: false,
        message: "replaced".into(),
        addresses: [(NETWORK, ip(50))].into(),
        run: Some(4_006),
        reason: Default::default(),
    };

    let status = TaskStatus {
        task: TASK,
        node: NODE,
        attempt: 3_007,
        phase: TaskPhase::Failed,
        since: wall(53),
        message: "finished".into(),
        error: "exit status".into(),
        exit_code: Some(-137),
        container_id: Some("second".into()),
        pid: Some(3_008),
        past_attempts: vec![PastAttempt {
            attempt: 3_006,
            phase: TaskPhase::Rejected,
            since: wall(52),
            error: "no such image".into(),
            exit_code: Some(125),
            container_id: Some("first".into()),
            end_reason: Default::default(),
        }],
        retry_at: Some(wall(54)),
        will_not_restart: true,
        open_ports: Some([80, 443].into()),
        open_route_targets: [8_080].into(),
        closed_ports: [8_443].into(),
        chosen_ports: vec![30_001, 30_000],
        outage_restarts: 1,
        is_paused: true,
        has_lost_process: false,
        anonymous_volumes: Vec::new(),
        end_reason: Default::default(),
    };

    vec![
        (Key::Task(TASK), Value::Task(task)),
        (Key::TaskStatus(TASK), Value::TaskStatus(status)),
    ]
}

fn network_samples() -> Vec<(Key, Value)> {
    let settings = NetworkSettings {
        address_pools: vec!["10.1.0.0/16".parse().unwrap()],
        subnet_prefix_len: 22,
        encrypted: true,
        direct_ports: false,
    };

    let subnet = Subnet {
        network: NETWORK,
        name: "back".into(),
        network_created: wall(60),
        prefix: "10.1.0.0/22".parse().unwrap(),
        range: "10.1.2.0/24".parse().unwrap(),
        gateway: ip(1),
        router: ip(2),
        reserved: [ip(3), ip(4)].into(),
        internal: true,
        attachable: false,
    };

    let virtual_ips = VirtualIps {
        service: SERVICE,
        addresses: [(NETWORK, ip(5))].into(),
    };
    let blocks = NodeBlocks {
        node: NODE,
        blocks: [(NETWORK, Some("10.1.2.32/27".parse().unwrap()))].into(),
    };
    let container = StandaloneContainer {
        name: "debug".into(),
        networks: [(NETWORK, (ip(33), vec!["shell".into()]))].into(),
        forwards_dns: true,
        has_own_dns: false,
    };
    let attachments = Attachments {
        networks: [NETWORK].into(),
        starting: [NETWORK].into(),
        containers: vec![container],
    };

    vec![
        (Key::NetworkSettings, Value::NetworkSettings(settings)),
        (
            Key::IngressNetwork,
            Value::IngressNetwork(Some(object(ObjectKind::Network, NETWORK))),
        ),
        (Key::Subnet(NETWORK), Value::Subnet(subnet)),
        (Key::VirtualIps(SERVICE), Value::VirtualIps(virtual_ips)),
        (Key::NodeBlocks(NODE), Value::NodeBlocks(blocks)),
        (Key::Attachments(NODE), Value::Attachments(attachments)),
    ]
}

fn trust_samples() -> Vec<(Key, Value)> {
    let admission = Admission {
        node: NODE,
        role: Role::Worker,
        has_changed_role: true,
        keys: NodeKeys {
            signing: PublicKey([1; 32]),
            encryption: PublicKey([2; 32]),
        },
        hostname: "node1".into(),
        admitted_by: OTHER_NODE,
        token: Some(TokenId::from_u128(id(0xe1))),
        source: Some(ip(70).into()),
        admitted: wall(70),
    };

    let token = JoinToken {
        public_key: PublicKey([3; 32]),
        server_key: Sealed(b"server key".to_vec()),
        role: Role::Worker,
        generation: 3_014,
        created: wall(71),
        expires: wall(72),
        max_uses: Some(3_015),
        used_by: [NODE].into(),
        is_revoked: true,
    };

    let certificate = ClientCertificate {
        fingerprint: [4; 32],
        role: ClientRole::Admin,
        expires: wall(73),
    };
    let client = ApiClient {
        name: "alice".into(),
        certificates: vec![certificate],
        created: wall(74),
        updated: wall(75),
        restricted: Vec::new(),
    };
    let ca = ApiCa {
        cert_pem: "new".into(),
        cross_signed_pem: vec!["crossed".into()],
        key: Sealed(b"key".to_vec()),
    };

    let entry = AuditEntry {
        id: WriteId {
            hlc: hlc(76),
            author: NODE,
        },
        time: wall(78),
        hostname: "node1".into(),
        actor: actor(),
        action: "service.update".into(),
        object: "web".into(),
        revision: Some(3_016),
        stack: None,
    };

    let former = FormerNode {
        hostname: "node0".into(),
        was_worker: true,
        name: "alias".into(),
        availability: Availability::Drain,
        labels: labels(),
        is_settled: false,
    };

    vec![
        (Key::Admission(NODE), Value::Admission(admission)),
        (Key::JoinToken(token.id()), Value::JoinToken(token)),
        (Key::ApiClient("alice".into()), Value::ApiClient(client)),
        (Key::ApiCa, Value::ApiCa(ca)),
        (Key::ApiPort, Value::ApiPort(6_004)),
        super::https::maintenance_sample(),
        (
            Key::AccessAudit(entry.id),
            Value::AccessAudit(entry.clone()),
        ),
        (Key::Audit(entry.id), Value::Audit(entry)),
        (Key::FormerNode(NODE), Value::FormerNode(former)),
    ]
}

fn key_samples() -> Vec<(Key, Value)> {
    let id = KeyId(0x0102_0304_0506_0708);
    let key = ClusterKey {
        id,
        generation: 3_017,
        grants: [(NODE, KeyGrant(b"first grant".to_vec()))].into(),
        older_ids: [KeyId(3_018)].into(),
        older_keys: Sealed(b"older keys".to_vec()),
    };
    let metrics_token = MetricsToken {
        hash: [5; 32],
        token: Sealed(b"token".to_vec()),
    };

    vec![
        (Key::ClusterKey(id), Value::ClusterKey(key)),
        (
            Key::KeyGrant(id, NODE),
            Value::KeyGrant(KeyGrant(b"later grant".to_vec())),
        ),
        (Key::CurrentKey, Value::CurrentKey(id)),
        (Key::MetricsToken, Value::MetricsToken(metrics_token)),
        (
            Key::UnlockKey,
            Value::UnlockKey(Some(Sealed(b"unlock key".to_vec()))),
        ),
    ]
}

#[test]
fn every_record_kind_matches_golden_bytes() {
    let samples = [
        cluster_samples(),
        node_samples(),
        service_samples(),
        canary_samples(),
        run_samples(),
        task_samples(),
        network_samples(),
        trust_samples(),
        key_samples(),
        super::https::samples(),
        super::cluster_backup::samples(),
        super::deletion::samples(),
        super::stacks::samples(),
    ]
    .concat();

    peer_golden::check("records.txt", |golden| {
        for (kind, name) in KINDS {
            let sample = samples.iter().find(|(key, _)| key.kind() == *kind).cloned();
            let (key, value) = sample
                .unwrap_or_else(|| panic!("the kind {name} has no sample: add one to this test"));
            golden.value(name, &record(key, Some(value)));
        }

        let canary = Canary {
            id: revision(42),
            step: 1,
            phase: CanaryPhase::Aborted,
            percent: 10,
            slots: [5, 3_021].into(),
            since: wall(48),
            outcome: Some(CanaryOutcome::RolledBack),
        };
        let with_canary = Value::Rollout(Rollout {
            canary: Some(canary),
            ..rollout()
        });
        golden.value(
            "Rollout-with-canary",
            &record(Key::Rollout(SERVICE), Some(with_canary)),
        );

        for (name, record) in super::reasons::extended_records(&samples) {
            golden.value(name, &record);
        }
        for (name, record) in super::standby::extended_records(&samples) {
            golden.value(name, &record);
        }
        for (name, record) in super::stacks::extended_records(&samples) {
            golden.value(name, &record);
        }
        for (name, record) in super::credentials::extended_records(&samples) {
            golden.value(name, &record);
        }
    });
}

#[test]
fn every_form_of_envelope_matches_golden_bytes() {
    let known = record(Key::TaskHistoryLimit, Some(Value::TaskHistoryLimit(3_009)));
    let later_value = Box::new(RawValue {
        version: 60_000,
        bytes: vec![4, 5, 255],
    });
    let unknown_key = Key::Unknown(Box::new(RawKey {
        kind: 255,
        bytes: vec![1, 2, 3],
    }));

    peer_golden::check("envelopes.txt", |golden| {
        golden.value("tombstone", &record(Key::Task(TASK), None));
        golden.value(
            "extended-value",
            &Record {
                extension: Some(later_value.clone()),
                ..known
            },
        );
        golden.value(
            "unknown-kind",
            &record(unknown_key, Some(Value::Unknown(later_value))),
        );
    });
}
