//! The operator requests of a plan.

use super::stack::StackCommand;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An operator request and its timing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PlannedOp {
    /// Time since the start of the run.
    pub at_ms: u64,
    /// The node that receives the request. If it is unresponsive, the next responsive node is used.
    pub node: usize,
    /// If set, the client sends the same request to another node after this delay, even if the
    /// first one succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// The request.
    #[serde(flatten)]
    pub op: Op,
}

/// An operator request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Op {
    /// Creates a service.
    Create {
        /// The service's name.
        service: String,
        /// The service's settings.
        spec: ServiceParams,
    },
    /// Reads the service's spec from the node, applies a change, and writes it back.
    Update {
        /// The service's name.
        service: String,
        /// The change to apply.
        change: Change,
    },
    /// Rolls a service back to its previous revision.
    Rollback {
        /// The service's name.
        service: String,
    },
    /// Ends the current step of a service's canary release.
    PromoteCanary {
        /// The service's name.
        service: String,
        /// Whether all remaining steps end too.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        full: bool,
    },
    /// Aborts a service's canary release.
    AbortCanary {
        /// The service's name.
        service: String,
    },
    /// Removes a service.
    RemoveService {
        /// The service's name.
        service: String,
    },
    /// Creates a job. [`Op::Update`] and [`Op::RemoveService`] apply to it too.
    CreateJob {
        /// The job's name.
        service: String,
        /// The job's settings.
        spec: JobParams,
    },
    /// Adds a run to a scheduled job.
    Trigger {
        /// The job's name.
        service: String,
    },
    /// Cancels the active run of a job, if the node has the record of one.
    CancelRun {
        /// The job's name.
        job: String,
    },
    /// Runs a one-off command with the settings of a service.
    RunCommand {
        /// The service's name.
        service: String,
        /// The command, as in [`JobParams::command`].
        command: String,
        /// How long the command may take.
        timeout_s: u64,
        /// If false, the command waits for [`Op::AttachCommand`].
        detached: bool,
    },
    /// Signals that the client of a command has attached. The client sends no further signal.
    AttachCommand {
        /// The name of the command's job, such as `web.run-1`.
        job: String,
    },
    /// Runs a command for a whole stack.
    Stack {
        /// The stack's name.
        stack: String,
        /// The command.
        command: StackCommand,
    },
    /// Sets a node's availability.
    Availability {
        /// Index of the node to change.
        target: usize,
        /// `active`, `pause` or `drain`.
        to: String,
    },
    /// Forcibly removes a node from the cluster.
    RemoveNode {
        /// Index of the node to remove.
        target: usize,
    },
    /// Adds a new machine. New machines get the indexes after the initial nodes, in the order in
    /// which they join.
    Join {
        /// The name of the token to try first. If it is refused, the machine uses the current
        /// standing token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<String>,
    },
    /// Joins with a token, but never starts an agent.
    AbandonedJoin {
        /// The token's name.
        token: String,
    },
    /// Issues a join token.
    CreateToken {
        /// A name for the token within the plan.
        token: String,
        /// Whether the token admits workers.
        worker: bool,
        /// How long the token is valid.
        lifetime_s: u64,
        /// How many nodes may join, or `None` for no limit.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        max_uses: Option<u32>,
    },
    /// Reads a standing token, as `docker swarm join-token` does.
    ReadToken {
        /// A name for the token within the plan.
        token: String,
        /// Whether the token admits workers.
        worker: bool,
    },
    /// Revokes an issued token.
    RevokeToken {
        /// The token's name.
        token: String,
    },
    /// Invalidates all tokens.
    RotateTokens,
    /// Makes every node replace its signing key.
    RotateNodeKeys,
    /// Replaces the cluster key.
    RotateClusterKey,
    /// Makes a worker a full node.
    Promote {
        /// Index of the node to change.
        target: usize,
    },
    /// Makes a full node a worker.
    Demote {
        /// Index of the node to change.
        target: usize,
    },
    /// Creates a secret. Its content is derived from its name.
    CreateSecret {
        /// The secret's name.
        secret: String,
    },
    /// Sets the ACME email address, so that the cluster orders certificates for its routes.
    EnableAcme {
        /// The behaviour of the CA.
        ca: CaParams,
    },
    /// Sets or removes the label `peer.tls=true`, with which a worker holds certificates.
    TlsLabel {
        /// Index of the node to change.
        target: usize,
        /// Whether the node has the label afterwards.
        is_set: bool,
    },
    /// Makes a worker request the data keys of all certificates and all tasks, including those of
    /// other nodes.
    RequestAllKeys {
        /// Index of the receiver.
        target: usize,
    },
    /// Creates a network.
    CreateNetwork {
        /// The network's name.
        network: String,
        /// The network's settings.
        #[serde(default)]
        spec: NetworkParams,
    },
    /// Removes a network.
    RemoveNetwork {
        /// The network's name.
        network: String,
    },
    /// Replaces the cluster's network settings.
    NetworkSettings {
        /// The only address pool, such as `10.192.0.0/10`.
        pool: String,
        /// The prefix length of an allocated subnet.
        subnet_prefix_len: u8,
        /// Whether the tunnel between nodes is encrypted.
        encrypted: bool,
    },
    /// Runs a standalone container on the node that receives the request.
    RunContainer {
        /// The container's name.
        container: String,
        /// The name of its network. The container waits until that network is attachable.
        network: String,
    },
    /// Removes a standalone container from the node that runs it.
    RemoveContainer {
        /// The container's name.
        container: String,
    },
    /// Moves a volume, as `peer volume move` does. The node that receives the request coordinates.
    MoveVolume {
        /// The volume's name.
        volume: String,
        /// Index of the destination.
        target: usize,
        /// How long the copy takes.
        copy_ms: u64,
    },
    /// Promotes the standby of a volume, as `peer volume failover --force` does. Without
    /// `peer.standby=auto`, the operator replaces a lost primary only while its machine is off.
    FailOverVolume {
        /// The volume's name.
        volume: String,
    },
    /// Deletes a volume's binding.
    ReleaseVolume {
        /// The volume's name.
        volume: String,
    },
    /// Evens out a service's tasks.
    Rebalance {
        /// The service's name.
        service: String,
    },
    /// Sets the cluster's rebalancing policy.
    RebalancePolicy {
        /// `off`, `spread` or `even`.
        to: String,
    },
    /// Writes or deletes a record of an unknown kind, through a node that runs the next release.
    WriteUnknown {
        /// The class of the record's kind.
        kind: UnknownKind,
        /// Identifies the record among those of its kind.
        id: u32,
        /// The protocol version that the value needs, or `None` to delete the record.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        version: Option<u16>,
    },
    /// Sends a message of an unknown type, from a node that runs the next release.
    SendUnknown {
        /// Index of the receiver.
        target: usize,
        /// The message's tag. No message of the current release may have it.
        tag: u32,
    },
}

impl Op {
    /// Returns whether the operation adds a machine.
    pub fn is_join(&self) -> bool {
        matches!(self, Op::Join { .. })
    }
}

/// A kind of record that only the next release can read, named after its writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnknownKind {
    /// The leader orders the writes.
    Operator,
    /// The record belongs to the node that receives the request.
    Node,
    /// The record is immutable, so a plan must write each id only once.
    Any,
}

/// The behaviour of the simulated certificate authority during the fault phase.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CaParams {
    /// The lifetime of a certificate.
    pub lifetime_s: u64,
    /// The duration of a request. A random eighth at most is added. An order takes three requests.
    pub latency_ms: u64,
    /// Probability in permille that a request of an order fails.
    pub failure_permille: u32,
}

/// The settings of a network.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkParams {
    /// The subnet, such as `10.9.0.0/28`. With `None`, the leader allocates one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
    /// Whether the network gives no access to the outside.
    pub internal: bool,
    /// Whether standalone containers may attach.
    pub attachable: bool,
}

/// A service's attachment to a network.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkAttachment {
    /// The network's name.
    pub network: String,
    /// Further DNS names of the service on that network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

/// The settings from which the simulator builds the spec of a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobParams {
    /// Number of tasks of a run, which all run at once, or `None` for a global job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u64>,
    /// `exit CODE MS` exits with that code after that many milliseconds. Any other command runs
    /// until it is stopped.
    pub command: String,
    /// Whether the restart condition is `on-failure` instead of `none`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarts: bool,
    /// The job's labels, such as `peer.schedule`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// The settings from which the simulator builds a service spec.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceParams {
    /// The image name. A suffix such as `-bad` selects a faulty behaviour.
    pub image: String,
    /// Number of replicas, or `None` for a global service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u64>,
    /// Port published on the routing mesh, or 0 for none.
    pub port: u16,
    /// A second port on the routing mesh, with another target, or 0 for none.
    #[serde(default, skip_serializing_if = "is_no_port")]
    pub second_port: u16,
    /// A preview port with the same target as `port`, or 0 for none.
    #[serde(default, skip_serializing_if = "is_no_port")]
    pub preview_port: u16,
    /// Whether `port` is an HTTP port, whose errors and latency are analyzed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub http: bool,
    /// Whether the service has an HTTP route with the same target as `port`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_route: bool,
    /// The steps of the service's canary releases, such as `10:30s,50:manual`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<String>,
    /// The number of requests that a timed step of a canary release waits for.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub min_requests: u64,
    /// Whether the container has a health check.
    pub health_check: bool,
    /// Whether updates and rollbacks use start-first instead of stop-first.
    pub start_first: bool,
    /// Number of tasks updated at once, or 0 for all.
    pub parallelism: u64,
    /// The update's failure action: `pause`, `continue` or `rollback`.
    pub on_failure: String,
    /// How long an updated task is monitored for failure.
    pub monitor_ms: u64,
    /// Delay before a failed task restarts.
    pub restart_delay_ms: u64,
    /// Whether the restart condition is `none` instead of `any`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub never_restarts: bool,
    /// CPU reservation of each task. A simulated machine has four CPUs.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub reserve_milli_cpus: u64,
    /// Port published in host mode, or 0 for none.
    #[serde(default, skip_serializing_if = "is_no_port")]
    pub host_port: u16,
    /// Hostname of a node that a placement constraint excludes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub excluded_node: Option<String>,
    /// If not 0, the service is at-most-once: a task stops after this long without contact with the
    /// leader.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub stop_after_disconnect_s: u64,
    /// Omits `UpdateConfig` and `RollbackConfig` from the spec, so that the defaults replace the
    /// update settings above.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub omit_update_config: bool,
    /// Whether the service's names resolve to its tasks instead of a virtual IP.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dns_round_robin: bool,
    /// The name of a node-local volume that the tasks write to. It may contain templates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// How the service declares that volume.
    #[serde(default, skip_serializing_if = "VolumeKind::is_named")]
    pub volume_kind: VolumeKind,
    /// The service's networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<NetworkAttachment>,
    /// Further labels of the service, such as `peer.pre-start`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// The way in which a service declares its data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeKind {
    /// It mounts a named volume.
    #[default]
    Named,
    /// It mounts the host directory of that name below `/srv`.
    Directory,
    /// It mounts an anonymous volume at the path of that name.
    Anonymous,
    /// Its image declares a volume at the path of that name.
    Image,
}

impl VolumeKind {
    fn is_named(&self) -> bool {
        *self == Self::Named
    }

    /// Returns the name of the binding for the data that `service` calls `name`.
    pub fn volume_name(self, service: &str, name: &str) -> String {
        match self {
            Self::Named => name.to_owned(),
            Self::Directory => format!("host-directory.srv.{name}"),
            Self::Anonymous | Self::Image => format!("{service}.anonymous.{name}"),
        }
    }
}

impl ServiceParams {
    /// Returns the settings of a replicated service without special requirements.
    pub fn plain(replicas: u64, port: u16) -> Self {
        Self {
            image: "app:1".to_owned(),
            replicas: Some(replicas),
            port,
            health_check: false,
            start_first: false,
            parallelism: 1,
            on_failure: "pause".to_owned(),
            monitor_ms: 500,
            restart_delay_ms: 1_000,
            never_restarts: false,
            reserve_milli_cpus: 0,
            second_port: 0,
            preview_port: 0,
            http: false,
            has_route: false,
            canary: None,
            min_requests: 0,
            host_port: 0,
            excluded_node: None,
            stop_after_disconnect_s: 0,
            omit_update_config: false,
            dns_round_robin: false,
            volume: None,
            volume_kind: VolumeKind::Named,
            networks: Vec::new(),
            labels: BTreeMap::new(),
        }
    }
}

fn is_zero(n: &u64) -> bool {
    *n == 0
}

fn is_no_port(n: &u16) -> bool {
    *n == 0
}

/// A change to a service's spec.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Change {
    /// Sets the image.
    Image(String),
    /// Sets the image and the canary policy, like
    /// `peer service update --canary STEPS --image IMAGE`.
    Release {
        /// The image name.
        image: String,
        /// The steps, or `off`.
        steps: String,
    },
    /// Sets the image and the pre-start hook.
    ImageAndHook {
        /// The image name.
        image: String,
        /// The hook's steps.
        steps: String,
    },
    /// Sets the image, and the number under which the first port is published.
    ImageAndPort {
        /// The image name.
        image: String,
        /// The published port.
        port: u16,
    },
    /// Sets the number of replicas. Does not apply to a global service.
    Replicas(u64),
    /// Replaces all tasks, like `docker service update --force`.
    Force,
    /// Replaces the service's networks.
    Networks(Vec<NetworkAttachment>),
    /// Sets an environment variable to this value.
    Env(String),
    /// Mounts the secret with this name instead of any other. Does not apply if it does not exist.
    Secret(String),
    /// Sets a label of the service.
    Label {
        /// The label's key.
        key: String,
        /// The label's value.
        value: String,
    },
    /// Removes the label of the service that has this key.
    RemoveLabel(String),
    /// Mounts a further named volume. Does not apply if the service has none, or has this one.
    AddVolume(String),
}
