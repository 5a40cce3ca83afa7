//! Inputs and outputs of the core. The agent and the simulator (the *drivers*) use the same
//! interface.
//!
//! The module holds only plain types. It re-exports the request errors and the ticket. Its only
//! other import from this crate is the kind of work.
//!
//! # Terms
//!
//! - A *generation* is one run of the agent.
//! - A node's *role* is *full* or *worker*. Every full node accepts commands and may become the
//!   leader. A worker only runs tasks. To *demote* a node is to make it a worker. Its *admission*
//!   is the record that makes it a member, and holds its role.
//! - The *cluster key* encrypts (*seals*) the secrets and private keys in records. Only full nodes
//!   have it.
//! - An operator *issues* a join token with a lifetime. A *standing* token is the one that Docker's
//!   API shows, which does not expire.
//! - A volume's *binding* is the record that names the node with its data. A *hold* on the binding
//!   keeps the volume's tasks stopped while the data is copied.
//! - The *data plane* of the published ports is the routing mesh, which applies the *route table*.
//!   The *router* connects the cluster networks, and applies the *network table*.
//! - To *deregister* a task is to remove it from those tables on every node. It then *drains*: it
//!   finishes its open connections before it is stopped.
//! - A *command* is a request that changes the cluster. The leader decides it, and it takes effect
//!   once it is *committed*: a majority of the voters has it in the command log. A *barrier* waits
//!   until this node has applied everything that was committed before.
//! - `Version.Index` is Docker's version of an object. Here it is the hybrid time of its last
//!   write.
//!
//! The [crate's documentation](crate#terms) defines the other terms.

mod batch;

pub use crate::request_error::{
    AdmissionError, CanaryError, EdgeError, QueueError, RepositoryError, RequestError, RunError,
};
pub use crate::ticket::{Fingerprint, InvalidTicket, Ticket};
use crate::work::WorkKind;
pub use batch::Batch;
pub use peer_api_types::{ErrorCode, ResourceKind, Warning, WarningCode};
use peer_crypto::{NodeSecrets, TokenSecret};
use peer_model::alerts::AlertRequest;
use peer_model::audit::Actor;
use peer_model::backups::RepositoryRequest;
use peer_model::engine::{EngineEvent, EngineOp, OpId};
use peer_model::https::edge::EdgeSettingsChange;
use peer_model::https::host::HostName;
use peer_model::https::{AcmeReport, AcmeSettingsChange, CertificateTable, UnsealedCertificate};
pub use peer_model::ids::PersistId;
use peer_model::ids::{ClusterId, CommandId, NodeId, ObjectId, ServiceId, TaskId, TokenId};
use peer_model::limits;
use peer_model::networks::{Attachments, NetworkSettings, NetworkSettingsChange, NetworkSupport};
use peer_model::nodes::Availability;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::record::{Hlc, Key, RevisionId, SwarmSettings, Value};
use peer_model::secrets::ObjectKind;
use peer_model::services::rebalance::{Moves, RebalancePolicy};
use peer_model::spec::OneOff;
use peer_model::time::WallTime;
use peer_model::trust::access::{ClientCertificate, UnsealedApiCa};
use peer_model::trust::{NodeKeys, PublicKey, Role, RosterEntry};
use peer_model::volumes::HoldPurpose;
use peer_model::wire::envelope::{RawKey, RawValue};
use peer_model::wire::message::MemberEntry;
use peer_model::wire::version::VersionRange;
use peer_network::Change;
pub use peer_network::NetworkEvent;
pub use peer_routing::MeshEvent;
use peer_routing::RouteTable;
pub use peer_store::RecordAllocator;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The configuration and persisted state from which an agent generation starts.
#[derive(Debug, Clone)]
pub struct Boot {
    /// The cluster that this node belongs to.
    pub cluster: ClusterId,
    /// This node's id.
    pub node: NodeId,
    /// The role with which this node joined. It applies until the node's admission has arrived.
    pub role: Role,
    /// The public half of this node's current signing key.
    pub signing_key: PublicKey,
    /// This node's encryption key, and secure randomness for this generation.
    pub secrets: NodeSecrets,
    /// A random id for this generation. It also seeds the core's random number generators.
    pub boot_id: u64,
    /// A text that changes with each boot of the machine, and when a copy replaces the data
    /// directory. `None` if the system cannot identify a boot.
    pub machine_boot: Option<String>,
    /// This node's hostname.
    pub hostname: String,
    /// The address at which other members reach this node.
    pub addr: SocketAddr,
    /// The version of the agent program.
    pub agent_version: String,
    /// The protocol versions that this node announces. An agent uses [`VersionRange::CURRENT`].
    pub protocol: VersionRange,
    /// Protocol intervals and timeouts.
    pub timing: Timing,
    /// Whether this node takes part in the cluster network. If it does not, the core emits no
    /// [`Effect::UpdateNetwork`] and no [`Effect::AwaitNetworkDrained`].
    pub network: NetworkSupport,
    /// All persisted keys and their values.
    pub durable: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Set only when the node starts for the first time.
    pub first_boot: Option<FirstBoot>,
    /// Allocates stored records. Use `Arc::new`, unless many cores in one process should share
    /// equal records.
    pub alloc_record: RecordAllocator,
}

/// Settings that apply only to a node's first start.
#[derive(Debug, Clone)]
pub struct FirstBoot {
    /// The member table from the join response, or `None` to create a new cluster.
    pub members: Option<Vec<MemberEntry>>,
    /// Further values that the founder writes with the new cluster's settings. Ignored when
    /// joining.
    pub initial_values: Vec<(Key, Value)>,
    /// The network settings of the new cluster, which must be valid. Ignored when joining.
    pub network_settings: NetworkSettings,
    /// The founder's initial availability. Ignored when joining.
    pub availability: Availability,
    /// The founder's initial labels. Ignored when joining.
    pub labels: BTreeMap<String, String>,
}

/// Intervals and timeouts of the protocols. The defaults suit a LAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The interval between probes of the failure detector.
    pub probe_period: Duration,
    /// How long a direct probe waits for an ack before indirect probes are sent.
    pub probe_rtt: Duration,
    /// How long a member stays suspect before it is marked down.
    pub suspect_to_down: Duration,
    /// How long a voter's grant of the lease lasts.
    pub lease_grant_duration: Duration,
    /// How long the leader relies on a grant. Must be shorter than the grant by the margin for
    /// clock drift.
    pub lease_hold_duration: Duration,
    /// How often the leader renews its lease. Renewals are most of the idle traffic. A longer
    /// interval also delays detecting a crashed voter.
    pub lease_renew_interval: Duration,
    /// The minimum time that a tombstone is kept, even if all nodes have received it.
    pub tombstone_retention: Duration,
    /// How long a node must have been ready before the leader moves tasks to it by itself.
    pub rebalance_delay: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        let peer_membership::Config {
            probe_period,
            probe_rtt,
            suspect_to_down,
        } = peer_membership::Config::default();
        Self {
            probe_period,
            probe_rtt,
            suspect_to_down,
            lease_grant_duration: Duration::from_millis(3_000),
            lease_hold_duration: Duration::from_millis(2_700),
            lease_renew_interval: Duration::from_millis(1_250),
            tombstone_retention: limits::TOMBSTONE_RETENTION,
            rebalance_delay: limits::REBALANCE_DELAY,
        }
    }
}

/// Matches a reply to its request. The driver chooses the id, never a client. `u64::MAX` is
/// reserved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// An input to the core.
#[derive(Debug)]
pub enum Event {
    /// A message arrived from a member.
    Message {
        /// The sender, authenticated by the connection.
        from: NodeId,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// A connection to or from a member was lost.
    LinkLost {
        /// The member at the other end.
        node: NodeId,
    },
    /// A member's machine is up but its agent is not running: the machine has reported that the
    /// agent's port is closed. Its containers may still be running.
    AgentStopped {
        /// The member whose agent is stopped.
        node: NodeId,
    },
    /// This node was removed from the cluster, and a member has sent the record of that removal. It
    /// cannot arrive by replication, because the member refuses this node. See [`Effect::Ban`].
    RemovalRecord {
        /// The sender, authenticated by the connection.
        from: NodeId,
        /// The encoded record.
        bytes: Vec<u8>,
    },
    /// The time returned by [`super::Core::deadline`] has been reached.
    Wake,
    /// An [`Effect::Persist`] is durable.
    Persisted(PersistId),
    /// An [`Effect::Persist`] failed. The core will retry the write.
    PersistFailed {
        /// The write that failed.
        id: PersistId,
        /// The error message.
        reason: String,
    },
    /// A report from the container engine.
    Engine(EngineEvent),
    /// A report from the data plane.
    Mesh(MeshEvent),
    /// A report from this node's router.
    Network(NetworkEvent),
    /// This node's standalone containers on cluster networks. Replaces the previous report.
    Attachments(Attachments),
    /// A measurement of the engine's file system, or `None` if it cannot be measured.
    DiskSpace(Option<peer_model::nodes::disk::DiskSpace>),
    /// This node's current problems of one kind. Replaces the previous report of that kind.
    Problems {
        /// The kind of all `problems`.
        kind: ConditionKind,
        /// The problems. An empty list clears the kind.
        problems: Vec<NodeProblem>,
    },
    /// A member has responded at the address that an operator has given with `--join`.
    SeedFound {
        /// The member, authenticated by the connection.
        node: NodeId,
        /// Its address.
        addr: SocketAddr,
        /// True if the operator vouches that the member is a full node. A worker that reaches no
        /// full node then accepts the command log from it, which contains the missed promotions.
        is_vouched: bool,
    },
    /// The machine is shutting down. The core moves or stops this node's tasks, and then shuts down
    /// as after [`Request::Stop`].
    MachineShutdown,
    /// Other members must reach this node at a new address.
    AddressChanged(SocketAddr),
    /// This node has saved a new signing key, and uses it for new connections.
    SigningKeyChanged(PublicKey),
    /// This node has saved a new encryption key. The entropy is not used.
    EncryptionKeyChanged(NodeSecrets),
    /// This node's router has a new WireGuard key, with this public half.
    WireGuardKeyChanged([u8; 32]),
    /// An operator's request. The core responds with one [`Effect::Reply`].
    Request {
        /// The id that the reply will carry.
        id: RequestId,
        /// The requested operation.
        request: Request,
        /// How the request is handled.
        options: RequestOptions,
    },
}

/// The parts of an [`Event::Request`] that all operations share.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestOptions {
    /// The client that the audit log names. Without one, the request gets no entry.
    pub actor: Option<Actor>,
    /// The client's id for the command. Without one, the core generates it.
    pub ticket: Option<Ticket>,
    /// Identifies the client's request. Without one, any request with the ticket is a retry.
    pub fingerprint: Option<Fingerprint>,
    /// True if the command is stored for later if the cluster has no quorum.
    pub queue: bool,
}

/// An output of the core, which the driver must carry out.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Sends a message to a member. Delivery is best effort and at most once.
    Send {
        /// The recipient.
        to: NodeId,
        /// The recipient's last known address.
        addr: SocketAddr,
        /// True if order does not matter, so the message may be sent as a datagram if it is small
        /// enough.
        datagram: bool,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// Writes to disk atomically and durably. The driver reports [`Event::Persisted`] or
    /// [`Event::PersistFailed`], in order of id.
    ///
    /// After a write fails, every later write must fail too until a write has `is_retry` set, even
    /// if the disk has recovered.
    Persist {
        /// The id to report.
        id: PersistId,
        /// The keys to set (`Some`) or delete (`None`).
        writes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
        /// True if this write repeats a failed one. A retry also contains all writes issued since
        /// the failure.
        is_retry: bool,
    },
    /// Runs an operation on the container engine.
    Engine {
        /// The id under which the result is reported.
        op: OpId,
        /// The operation to run.
        operation: EngineOp,
    },
    /// Installs a route table in the data plane, which then reports [`MeshEvent::Applied`]. The
    /// router's counterpart is [`Effect::UpdateNetwork`].
    UpdateRoutes {
        /// Increases with each table of this generation.
        version: u64,
        /// The complete table.
        table: Arc<RouteTable>,
    },
    /// Replaces the certificates that the data plane serves. The first table of a generation
    /// precedes the first [`Effect::UpdateRoutes`].
    UpdateCertificates(Arc<CertificateTable>),
    /// Reports that the [work](crate::work) of this kind may have changed. The driver reads the
    /// current work with a query.
    WorkChanged(WorkKind),
    /// Requests a [`MeshEvent::Drained`] as soon as a task has no open connections through this
    /// node's published ports. The router's counterpart is [`Effect::AwaitNetworkDrained`].
    AwaitMeshDrained {
        /// The task to drain.
        task: TaskId,
        /// True if all nodes have confirmed that they route no new connections to the task.
        /// Otherwise a slow node may still open some.
        deregistered_everywhere: bool,
    },
    /// Changes the router's network table. The router then reports [`NetworkEvent::Applied`].
    ///
    /// The changes of a generation apply in order to an empty table. The first effect thus contains
    /// a whole table, which replaces the table of the previous generation.
    UpdateNetwork {
        /// Increases with each update of this generation.
        version: u64,
        /// The changes.
        changes: Vec<Change>,
    },
    /// Requests a [`NetworkEvent::Drained`] as soon as a local task has no active connections
    /// through the router.
    AwaitNetworkDrained {
        /// The task to drain.
        task: TaskId,
        /// The task's addresses, except on the ingress network.
        addresses: Vec<Ipv4Addr>,
    },
    /// Responds to an [`Event::Request`].
    Reply {
        /// The id of the request.
        id: RequestId,
        /// The result.
        reply: Reply,
    },
    /// Closes the connections to these nodes and rejects all future ones, in addition to the nodes
    /// of earlier bans. Each node comes with its encoded removal record, which the driver sends to
    /// that node when the node connects.
    Ban(BTreeMap<NodeId, Vec<u8>>),
    /// Adds or replaces entries of the transport's list of members, which may include this node.
    /// The effects of one generation build the list from empty. Only a ban ends a membership.
    Roster(BTreeMap<NodeId, RosterEntry>),
    /// Reports something to the operator.
    Notice(Notice),
    /// The graceful shutdown is complete, and the agent can exit.
    Stopped,
}

/// An occurrence that the driver should log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// A member became reachable.
    NodeUp(NodeId),
    /// A member was marked down.
    NodeDown(NodeId),
    /// This node became the leader.
    LeaseAcquired {
        /// The election round. A term consists of this number and the leader's id.
        term: u64,
    },
    /// This node is no longer the leader.
    LeaseLost {
        /// The election round of the term that ended.
        term: u64,
    },
    /// The voter set changed.
    VoterSetChanged {
        /// The new voters.
        voters: Vec<NodeId>,
    },
    /// A local task's phase, attempt or error changed.
    TaskStatus {
        /// The task.
        task: TaskId,
        /// Docker's name for the task's state.
        phase: &'static str,
        /// The error message, or an empty string.
        error: String,
    },
    /// This node, as the leader, changed the state of a rollout.
    RolloutState {
        /// The service being updated.
        service: ServiceId,
        /// Docker's name for the new state, or the name of a canary release's event.
        state: &'static str,
        /// The rollout's status message.
        message: String,
    },
    /// This node, as the leader, started to rebalance a service by itself.
    RebalanceStarted {
        /// The service whose tasks are moved.
        service: ServiceId,
        /// The number of tasks to move.
        moves: usize,
    },
    /// This node was removed from the cluster.
    Removed,
    /// This node has replaced some of its records with the leader's.
    RecordsDiscarded {
        /// The number of replaced or deleted records.
        count: usize,
        /// Why the node could not keep them.
        reason: DiscardReason,
    },
    /// A problem, described for the operator.
    Warning(String),
    /// News for the operator that needs no action, such as the end of a problem.
    Info(String),
}

/// The reasons for which a node gives up records that it has stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiscardReason {
    /// The node is a worker, and no full node has the records.
    NotReplicated,
    /// The node last ran more than a day ago, so the records may have been deleted since.
    OutdatedDisk,
}

impl DiscardReason {
    /// Returns the reason as a clause for the operator.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotReplicated => "no full node has them",
            Self::OutdatedDisk => "this node last ran more than a day ago",
        }
    }
}

/// An operation requested by an operator. The core validates its contents.
///
/// Requests are forwarded to the leader in the encoding of [`peer_model::wire::codec`], so new
/// variants must be added at the end, and existing ones never change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Creates a service.
    CreateService {
        /// Docker's `ServiceSpec` as JSON.
        spec_json: String,
        /// Registry credentials for pulling the image.
        auth: Option<String>,
        /// Volumes of the service, each with the node that already has its data. The same write
        /// binds those that are not bound yet.
        existing_volumes: Vec<(String, NodeId)>,
    },
    /// Replaces a service's spec.
    UpdateService {
        /// The service to update.
        id: ServiceId,
        /// The `Version.Index` that the client read. A stale version is rejected. `None` skips the
        /// check.
        version: Option<Hlc>,
        /// Docker's `ServiceSpec` as JSON.
        spec_json: String,
        /// New registry credentials. `None` keeps the current ones.
        auth: Option<String>,
    },
    /// Returns a service to an earlier revision.
    RollbackService {
        /// The service to roll back.
        id: ServiceId,
        /// The expected `Version.Index`. `None` skips the check.
        version: Option<Hlc>,
        /// The target revision. `None` selects the previous one.
        to: Option<RevisionId>,
    },
    /// Ends a step of a service's canary release. Repeating it for the same step has no effect.
    PromoteCanary {
        /// The service.
        id: ServiceId,
        /// The release, as its [`crate::cluster_events::change_id`]. `None` selects the one in
        /// progress.
        change: Option<String>,
        /// The index of the step to end. `None` selects the current step.
        step: Option<u8>,
        /// If true, all later steps end too.
        full: bool,
    },
    /// Takes all traffic from a service's canary release and rolls it back.
    AbortCanary {
        /// The service.
        id: ServiceId,
        /// The release, as its [`crate::cluster_events::change_id`]. `None` selects the one in
        /// progress.
        change: Option<String>,
    },
    /// Removes a service and its tasks.
    RemoveService {
        /// The service to remove.
        id: ServiceId,
        /// The service's creation time, if the request must not remove a later service of the same
        /// name, which has the same `id`.
        created: Option<WallTime>,
    },
    /// Changes a node's availability, labels, name or role.
    UpdateNode {
        /// The node to update.
        id: NodeId,
        /// The expected `Version.Index`. `None` skips the check.
        version: Option<Hlc>,
        /// The new availability. `None` keeps the current one.
        availability: Option<Availability>,
        /// The complete new set of labels. `None` keeps the current ones.
        labels: Option<BTreeMap<String, String>>,
        /// The new name in Docker's spec. `None` keeps the current one.
        name: Option<String>,
        /// The new role. `None` keeps the current one.
        role: Option<Role>,
    },
    /// Creates a secret, config or network.
    CreateObject {
        /// The type of the object.
        kind: ObjectKind,
        /// Docker's spec as JSON, without `Data`.
        spec_json: String,
        /// The content of a secret or config, in plaintext. The core encrypts it.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Changes an object's labels. The name must stay the same.
    UpdateObject {
        /// The type of the object.
        kind: ObjectKind,
        /// The object to update.
        id: ObjectId,
        /// The expected `Version.Index`. `None` skips the check.
        version: Option<Hlc>,
        /// Docker's spec as JSON, without `Data`.
        spec_json: String,
    },
    /// Creates a secret or config and substitutes it for older ones in every service that uses
    /// them. The new object and the services' new revisions are written atomically. The old objects
    /// are kept for rollbacks.
    RotateObject {
        /// The type of the object.
        kind: ObjectKind,
        /// The objects to replace.
        old: BTreeSet<ObjectId>,
        /// Docker's spec of the new object as JSON, without `Data`.
        spec_json: String,
        /// The content of a secret or config, in plaintext. The core encrypts it.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Removes an object. Fails while a service uses it.
    RemoveObject {
        /// The type of the object.
        kind: ObjectKind,
        /// The object to remove.
        id: ObjectId,
        /// The object's creation time, if the request must not remove a later object of the same
        /// name, which has the same `id`.
        created: Option<WallTime>,
    },
    /// Removes a node from the cluster permanently. Fails for the last node.
    RemoveNode {
        /// The node to remove.
        id: NodeId,
        /// Allows removing a node that is not down.
        force: bool,
    },
    /// Removes this node from the cluster permanently. If it is the last node, the cluster ends.
    Leave,
    /// Issues a join token. The receipt has the token's id.
    CreateToken {
        /// A new random secret.
        secret: TokenSecret,
        /// The role of the nodes that join with the token.
        role: Role,
        /// How long the token is valid, from 1 s to [`peer_model::trust::MAX_TOKEN_LIFETIME`].
        lifetime: Duration,
        /// How many nodes may join, from 1 to [`peer_model::trust::MAX_TOKEN_USES`]. `None` is
        /// unlimited.
        max_uses: Option<u32>,
    },
    /// Invalidates one issued token.
    RevokeToken {
        /// The token's id.
        id: TokenId,
    },
    /// Invalidates all issued and standing tokens.
    RotateTokens,
    /// Adds a node to the list of members. It also counts the use of a token that has a limit. It
    /// may be repeated until the node has started.
    Admit(Box<Candidate>),
    /// Makes every node replace its signing key.
    RotateNodeKeys,
    /// Replaces the cluster key.
    RotateClusterKey,
    /// Replaces the metrics token, which invalidates the old token.
    RotateMetricsToken,
    /// Replaces the settings of Docker's `/swarm` in one write.
    UpdateSwarm {
        /// The expected `Version.Index` of the cluster. `None` skips the check.
        version: Option<Hlc>,
        /// The settings to store.
        settings: SwarmSettings,
        /// How many finished tasks each slot keeps. Values above
        /// [`peer_model::limits::MAX_TASK_HISTORY`] mean that maximum.
        task_history: usize,
        /// The roles whose join tokens become invalid.
        rotate_tokens: BTreeSet<Role>,
    },
    /// Creates the ingress network. Fails unless the previous one was removed.
    CreateIngress {
        /// Docker's spec as JSON.
        spec_json: String,
    },
    /// Removes the ingress network. Fails while a service publishes a port through it.
    RemoveIngress,
    /// Changes some of the cluster's network settings.
    SetNetworkSettings(NetworkSettingsChange),
    /// Changes the bindings of volumes in one write.
    UpdateVolumes {
        /// The names of the volumes, and the expected `Version.Index` of their bindings. `None`
        /// means that there is no binding. The receipt is for the first volume.
        volumes: Vec<(String, Option<Hlc>)>,
        /// The change.
        change: VolumeChange,
    },
    /// Starts a rebalancing. The leader drops the moves that are no longer possible.
    Rebalance {
        /// The service to rebalance.
        id: ServiceId,
        /// The moves from [`crate::Query::rebalance_plan`].
        moves: Moves,
    },
    /// Sets when the leader rebalances services by itself.
    SetRebalancePolicy(RebalancePolicy),
    /// Points an image name to a version that nodes of the cluster have.
    PushImage {
        /// The normalized name and tag.
        name: String,
        /// The pushed image.
        version: peer_model::images::pushed::ImageVersion,
    },
    /// Removes the pushed image with this normalized name and tag.
    RemoveImage(String),
    /// Turns autolock on with this key, replaces the key, or turns autolock off.
    SetUnlockKey(Option<peer_crypto::UnlockKey>),
    /// Lets a client use the TCP API with one more certificate.
    AddClientCertificate {
        /// The client's name.
        name: String,
        /// The certificate to accept.
        certificate: ClientCertificate,
    },
    /// Revokes all certificates of a client.
    RevokeClient {
        /// The client's name.
        name: String,
    },
    /// Creates or replaces the API's certificate authority.
    SetApiCa {
        /// The certificate of the current CA, as PEM. The request fails if it is another one.
        replaces: Option<String>,
        /// The new CA, with its private key in plaintext. The core seals the key.
        ca: UnsealedApiCa,
    },
    /// Writes a record whose kind this build cannot read. The API never sends this request. It lets
    /// the simulator and the tests act as a later release.
    WriteUnknown {
        /// The key. Its kind must be unknown, and must not be in the range of the kinds that only
        /// the leader writes. See [`peer_model::wire::envelope::Writer`].
        key: RawKey,
        /// The value, or `None` to delete the record.
        value: Option<RawValue>,
    },
    /// Records in the audit log that the client makes a backup. It needs no quorum.
    RecordBackup,
    /// Records in the audit log that the client accesses a task's container. It needs no
    /// quorum.
    RecordContainerAccess {
        /// The kind of access.
        access: ContainerAccess,
        /// The name of the task's slot, such as `web.1`.
        slot: String,
        /// The program of an exec or the path of a copy. Empty for other accesses.
        detail: String,
    },
    /// Makes this node the only voter, with the most up-to-date log of the reachable nodes. Used
    /// when a majority of the voters is permanently lost. Changes nothing if there is a quorum.
    Recover,
    /// Shuts down gracefully, as on SIGTERM: releases the lease and notifies the other members.
    /// Containers keep running.
    Stop,
    /// Ends this node's membership without a quorum: stops its containers, and then the agent. The
    /// cluster still lists the node.
    Abandon,
    /// Waits until this node has applied every change that was committed before the request.
    Barrier(BarrierKind),
    /// Makes several changes of the cluster's keys, tokens or settings, or starts several
    /// rebalancings. Either all of them take effect or none. The receipt is that of the last part.
    Batch(Batch),
    /// Changes nothing, and fails with [`RequestError::Withdrawn`]. It uses up its ticket, so an
    /// earlier attempt cannot take effect later. If one already has, the reply is that attempt's.
    Withdraw,
    /// Changes some of the settings with which the cluster orders certificates.
    UpdateAcmeSettings(AcmeSettingsChange),
    /// Adds a certificate for routes, or replaces the one with this name.
    AddCertificate {
        /// The certificate's name.
        name: String,
        /// The certificate, with its key in plaintext. The core seals the key.
        certificate: Box<UnsealedCertificate>,
    },
    /// Removes the added certificate with this name, or else the one that was issued for this host.
    RemoveCertificate(String),
    /// Orders a host's certificate now. It ends the backoff, but not a wait that the CA has
    /// requested. Fails if the cluster does not order for the host.
    RenewCertificate(HostName),
    /// Records the progress or the result of a job in [`crate::Query::acme_jobs`]. A report that no
    /// longer matters fails with [`peer_model::https::TlsError::JobOutdated`].
    ReportAcme(Box<AcmeReport>),
    /// Cancels a request in this node's queue, or deletes its outcome. It needs no quorum.
    RemoveQueued(CommandId),
    /// Changes some settings of the edge, which serves the HTTP routes.
    UpdateEdgeSettings(EdgeSettingsChange),
    /// Adds a run to a scheduled job. The receipt's id is the number of the run.
    TriggerJob {
        /// The job.
        id: ServiceId,
    },
    /// Runs a one-off command in a new job, which the service owns. The receipt is that job's.
    RunCommand {
        /// The service whose settings the command uses.
        id: ServiceId,
        /// How the command's task differs from those of the service.
        command: Box<OneOff>,
        /// How long the command may take.
        timeout: Duration,
        /// If false, the command depends on the [`RunSignal`]s of its client.
        is_detached: bool,
    },
    /// Passes a signal from the client of a command. It has no effect once the run has ended.
    SignalRun {
        /// The command's job.
        id: ServiceId,
        /// The signal.
        signal: RunSignal,
    },
    /// Stops the active run of a scheduled job, a pre-start hook or a command.
    CancelRun {
        /// The job.
        id: ServiceId,
        /// The number of the run, so that a late request does not stop the next one.
        number: u64,
    },
    /// Changes a restic repository or its operations.
    Repository(Box<RepositoryRequest>),
    /// Changes a receiver of alerts or its incidents.
    Alert(Box<AlertRequest>),
    /// Records in the audit log that the client reads a backup of this volume. It needs no quorum.
    RecordSnapshotRead(String),
}

impl From<RepositoryRequest> for Request {
    fn from(request: RepositoryRequest) -> Self {
        Self::Repository(Box::new(request))
    }
}

impl From<AlertRequest> for Request {
    fn from(request: AlertRequest) -> Self {
        Self::Alert(Box::new(request))
    }
}

impl Request {
    /// Returns the request that carries out all `parts` together.
    pub fn batch(parts: Vec<Request>) -> Self {
        match <[Request; 1]>::try_from(parts) {
            Ok([only]) => only,
            Err(parts) => Self::Batch(Batch::new(&parts)),
        }
    }
}

/// A message from the client of a one-off command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunSignal {
    /// The client is still there.
    KeepAlive,
    /// The client has attached to the container, which may now start.
    Start,
}

/// The purpose of a [`Request::Barrier`], which determines how long it waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BarrierKind {
    /// Precedes a read. Waits for [`limits::READ_BARRIER_TIMEOUT`], and only if a leader is known.
    Read,
    /// Precedes a command. Waits for [`limits::COMMIT_TIMEOUT`], which covers an election.
    Write,
}

/// A node that requests to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The node's id.
    pub node: NodeId,
    /// The node's public keys.
    pub keys: NodeKeys,
    /// The public key of the token, whose secret the node has proven to have.
    pub token: PublicKey,
    /// The node's hostname.
    pub hostname: String,
    /// The address from which the node connected.
    pub source: IpAddr,
    /// The protocol versions that the node supports.
    pub protocol: VersionRange,
    /// The node's initial availability.
    pub availability: Availability,
    /// The node's initial labels. Those of a worker are ignored, because labels attract tasks.
    pub labels: BTreeMap<String, String>,
}

/// A kind of access to a task's container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ContainerAccess {
    /// Reads its configuration, its processes or the attributes of a file.
    Inspect,
    /// Reads its logs.
    Logs,
    /// Reads its files.
    CopyOut,
    /// Writes its files.
    CopyIn,
    /// Runs a command in it.
    Exec,
    /// Connects to the standard streams of its main process.
    Attach,
    /// Connects to one of its TCP ports.
    PortForward,
}

impl ContainerAccess {
    /// All kinds of access.
    pub const ALL: [Self; 7] = [
        Self::Inspect,
        Self::Logs,
        Self::CopyOut,
        Self::CopyIn,
        Self::Exec,
        Self::Attach,
        Self::PortForward,
    ];

    /// Returns the action in the audit log.
    pub fn action(self) -> &'static str {
        match self {
            Self::Inspect => "container.inspect",
            Self::Logs => "container.logs",
            Self::CopyOut => "container.copy-out",
            Self::CopyIn => "container.copy-in",
            Self::Exec => "container.exec",
            Self::Attach => "container.attach",
            Self::PortForward => "container.port-forward",
        }
    }

    /// Returns true for the reads that monitoring tools repeat, and for forwarded connections. The
    /// API omits a recent repetition of such an access from the audit log.
    pub fn is_polled(self) -> bool {
        matches!(self, Self::Inspect | Self::Logs | Self::PortForward)
    }
}

/// A change of a volume's binding.
///
/// Moving a volume to another node takes three steps:
///
/// - `Hold` stops the volume's tasks. The `Version.Index` in its receipt is the fencing token for
///   the other two steps.
/// - The two nodes copy the data. Before it touches the volume, each must check that its own
///   [`crate::view::VolumeView::index`] equals the token, which shows that the hold is in effect
///   there. The source must also wait until that view lists no task, so that nothing writes to the
///   volume.
/// - `Bind` names the new node, with the token as the expected version. It fails if the hold has
///   ended meanwhile, because the copy may then be outdated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeChange {
    /// Stops the volume's tasks until the hold ends. The leader ends it if this agent stops, is
    /// demoted or becomes unreachable. Fails if the volume is already held.
    ///
    /// [`HoldPurpose::PreCopy`] stops no task and permits no `Bind`. The same agent can replace it
    /// with [`HoldPurpose::Move`].
    Hold(HoldPurpose),
    /// Ends the hold. The binding still names the same node, where the tasks start again.
    Resume,
    /// Ends the hold and names the node that has the data now, or creates a binding. Fails for an
    /// existing binding that is not held.
    Bind(NodeId),
    /// Deletes the whole binding, as `peer volume release` does, so that the volume's task may
    /// start empty on any node. To end only a hold, use `Resume`.
    Release,
}

/// The result of a [`Request`].
pub type Reply = Result<WriteReceipt, RequestError>;

/// The result of a request that took effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteReceipt {
    /// The id of the object that was created or changed.
    pub id: String,
    /// The object's new `Version.Index`.
    pub index: Hlc,
    /// If the object is a service, the number of the revision that the request selected.
    pub revision: Option<u16>,
    /// Warnings for the operator.
    pub warnings: Vec<Warning>,
}
