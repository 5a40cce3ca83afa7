//! The operations that an operator can request, and their results.
//!
//! The [crate's documentation](crate#terms) defines the terms.

use super::{Batch, RequestError, Warning};
use peer_crypto::TokenSecret;
use peer_model::alerts::AlertRequest;
use peer_model::backups::RepositoryRequest;
use peer_model::deletion::DeletionRequest;
use peer_model::https::edge::EdgeSettingsChange;
use peer_model::https::host::HostName;
use peer_model::https::{AcmeReport, AcmeSettingsChange, UnsealedCertificate};
use peer_model::ids::{CommandId, NodeId, ObjectId, ServiceId, TokenId};
use peer_model::networks::NetworkSettingsChange;
use peer_model::nodes::Availability;
use peer_model::record::{Hlc, RevisionId, SwarmSettings};
use peer_model::secrets::ObjectKind;
use peer_model::services::rebalance::{Moves, RebalancePolicy};
use peer_model::spec::OneOff;
use peer_model::stacks::StackRequest;
use peer_model::time::WallTime;
use peer_model::trust::access::{ClientCertificate, Credential, UnsealedApiCa};
use peer_model::trust::{NodeKeys, PublicKey, Role};
use peer_model::volumes::HoldPurpose;
use peer_model::wire::envelope::{RawKey, RawValue};
use peer_model::wire::version::VersionRange;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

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
        /// The release, as its [`crate::machinery::cluster_events::change_id`]. `None` selects the one in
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
        /// The release, as its [`crate::machinery::cluster_events::change_id`]. `None` selects the one in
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
    /// Changes a stack as a whole.
    Stack(Box<StackRequest>),
    /// Starts or confirms the deletion of data.
    Deletion(DeletionRequest),
    /// Changes the primary or the standby of volumes, all together.
    UpdateStandby {
        /// The name of each volume, and the version of its binding.
        volumes: Vec<(String, Hlc)>,
        /// The change.
        change: peer_model::volumes::standby::StandbyChange,
    },
    /// Like [`Self::AddClientCertificate`], for any grant.
    AddCredential {
        /// The client's name.
        name: String,
        /// The certificate to accept, and its rights.
        credential: Box<Credential>,
    },
    /// Makes every node serve the TCP API on this port, or on none.
    SetApiPort(Option<u16>),
    /// Makes every node respond to the requests for a host with 503.
    BeginMaintenance {
        /// The host of a route.
        host: HostName,
        /// The text of the response, or empty for the default.
        message: String,
        /// The clients that still reach the routes.
        allow: Vec<peer_model::https::edge::IpNet>,
    },
    /// Ends the maintenance of a host.
    EndMaintenance(HostName),
    /// Like [`Self::UpdateService`], for a spec that is the first to use some existing volumes.
    UpdateServiceWithVolumes {
        /// The service to update.
        id: ServiceId,
        /// See [`Self::UpdateService`].
        version: Option<Hlc>,
        /// Docker's `ServiceSpec` as JSON.
        spec_json: String,
        /// New registry credentials. `None` keeps the current ones.
        auth: Option<String>,
        /// See [`Self::CreateService`].
        existing_volumes: Vec<(String, NodeId)>,
    },
}

impl From<StackRequest> for Request {
    fn from(request: StackRequest) -> Self {
        Self::Stack(Box::new(request))
    }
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
    ///
    /// [`limits::READ_BARRIER_TIMEOUT`]: peer_model::limits::READ_BARRIER_TIMEOUT
    Read,
    /// Precedes a command. Waits for [`limits::COMMIT_TIMEOUT`], which covers an election.
    ///
    /// [`limits::COMMIT_TIMEOUT`]: peer_model::limits::COMMIT_TIMEOUT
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
///   [`crate::features::view::VolumeView::index`] equals the token, which shows that the hold is in effect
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
    #[serde(rename = "Release")]
    Unbind,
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
