//! The reasons why the core rejects an operator's request.
//!
//! Most modules return these types, so this module imports only the ticket from this crate.
//!
//! An *object* is any resource of the API, except in variants with an `ObjectKind`, where it is a
//! secret or config.

mod admission;
mod canary;
mod deletion;
mod edge;
mod queue;
mod repository;
mod run;
mod stack;
mod standby;

pub use admission::AdmissionError;
pub use canary::CanaryError;
pub use deletion::DeletionError;
pub use edge::EdgeError;
pub use queue::QueueError;
pub use repository::RepositoryError;
pub use run::RunError;
pub use stack::StackError;
pub use standby::StandbyError;

use crate::state::ticket::Ticket;
use peer_api_types::{ErrorCode, ResourceKind, ResourceRef};
use peer_model::https::TlsError;
use peer_model::ids::{CommandId, PublicId};
use peer_model::limits;
use peer_model::secrets::{ObjectKind, ObjectMetaError};
use peer_model::spec::{PublishMode, SpecError};
use peer_model::volumes::{HoldPurpose, MAX_VOLUME_NAME_BYTES};
use peer_network::allocator::SubnetError;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

const PORTS_FIELD: &str = "EndpointSpec.Ports";

/// The reason why a request failed. Nothing was changed, unless the variant's documentation states
/// otherwise.
///
/// The command log stores refusals, so new variants must be added at the end.
///
/// The text is for the operator. Programs use the variant, or [`RequestError::code`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RequestError {
    /// The object, or a network that it refers to, does not exist.
    #[error("{} {} not found", .0.kind, .0.name)]
    NotFound(ResourceRef),
    /// The name is taken.
    #[error("{} {}{} already exists", .0.kind, name_prefix(&.0.kind), .0.name)]
    AlreadyExists(ResourceRef),
    /// The request was based on a stale version.
    #[error("update out of sequence")]
    OutOfSequence,

    /// A field of a service spec is invalid.
    #[error(transparent)]
    InvalidSpec(#[from] SpecError),
    /// The name or the labels of an object are invalid.
    #[error(transparent)]
    InvalidObject(#[from] ObjectMetaError),
    /// A network cannot get a subnet, or the network settings are invalid.
    #[error(transparent)]
    Subnet(#[from] SubnetError),
    /// A service spec refers to a secret or config that does not exist.
    #[error("{}: {} {name} ({id}) not found", references_field(*.kind), .kind.as_str())]
    ReferenceNotFound {
        /// The kind of the missing object.
        kind: ObjectKind,
        /// The name in the spec.
        name: String,
        /// The id in the spec.
        id: PublicId,
    },
    /// Another service publishes the port.
    #[error(
        "{PORTS_FIELD}: port '{port}' is already in use by service '{service}' ({id}) as {}",
        port_kind(*.mode)
    )]
    PortInUse {
        /// The published port.
        port: u16,
        /// The name of the other service.
        service: String,
        /// The id of the other service.
        id: PublicId,
        /// How the other service publishes the port.
        mode: PublishMode,
    },
    /// Every port that can be assigned automatically is taken.
    #[error("no free port left in 30000-32767")]
    NoFreePort,
    /// The service has no revision to roll back to.
    #[error("service {service} does not have a previous spec")]
    NoPreviousSpec {
        /// The name of the service.
        service: String,
    },
    /// A canary release cannot be promoted or aborted.
    #[error(transparent)]
    Canary(#[from] CanaryError),
    /// The update would rename a secret or config.
    #[error("Name: only updates to Labels are allowed")]
    ObjectRenamed,
    /// The object cannot be removed because services use it.
    #[error(
        "{} '{name}' is in use by the following {}: {}",
        .kind.as_str(),
        if .services.len() == 1 { "service" } else { "services" },
        .services.join(", ")
    )]
    ObjectInUse {
        /// The kind of the object.
        kind: ObjectKind,
        /// The name of the object.
        name: String,
        /// The names of the services.
        services: Vec<String>,
    },
    /// The pushed image cannot be removed because services use it.
    #[error(
        "image {name} is in use: update or remove these services first: {}",
        .services.join(", ")
    )]
    ImageInUse {
        /// The name of the image.
        name: String,
        /// The names of the services.
        services: Vec<String>,
    },
    /// The network cannot be removed because a standalone container uses it.
    #[error(
        "network '{network}' is in use by container {container} on node {hostname}: stop or \
         disconnect the container first"
    )]
    NetworkInUse {
        /// The name of the network.
        network: String,
        /// The name of one of the containers.
        container: String,
        /// The hostname of that container's node.
        hostname: String,
    },
    /// The content of a secret or config exceeds its limit.
    #[error("{} data must be at most {} bytes", .0.as_str(), .0.max_bytes())]
    DataTooLarge(ObjectKind),
    /// A client has the maximum number of valid certificates.
    #[error(
        "client {client} already has {} valid certificates: use another name, or run `peer cert \
         revoke {client}`",
        peer_model::trust::access::MAX_CLIENT_CERTIFICATES
    )]
    TooManyCertificates {
        /// The client's name.
        client: String,
    },
    /// The spec of a secret or config, which contains its labels, exceeds its limit.
    #[error("the {}'s labels are too large ({bytes} bytes)", .kind.as_str())]
    LabelsTooLarge {
        /// The kind of the object.
        kind: ObjectKind,
        /// The size of the spec.
        bytes: usize,
    },
    /// A record of the write exceeds [`limits::MAX_RECORD_BYTES`].
    #[error(
        "the object is too large: it takes {bytes} bytes including labels, and the limit is {}",
        limits::MAX_RECORD_BYTES
    )]
    RecordTooLarge {
        /// The encoded size of the record.
        bytes: usize,
    },
    /// Removing a node that is not down requires `force`.
    #[error(
        "node {hostname} is not down and can't be removed: run `peer leave` on it, stop its agent \
         first, or use --force"
    )]
    NodeNotDown {
        /// The node's hostname.
        hostname: String,
    },
    /// The cluster's only node can leave, but cannot be removed.
    #[error(
        "node {hostname} is the last node and can't be removed: to delete the cluster with all its \
         services and secrets, run `peer leave --force` on it"
    )]
    LastNode {
        /// The node's hostname.
        hostname: String,
    },
    /// The remaining nodes could not run the cluster, because no full node among them is up.
    #[error(
        "node {hostname} is the last full node that is up, and can't be removed while the cluster \
         has other nodes: start another full node, promote a worker with `peer node promote NODE`, \
         or remove the other nodes first"
    )]
    RemovesLastFullNode {
        /// The node's hostname.
        hostname: String,
    },
    /// The only full node cannot become a worker. The text is Swarm's.
    #[error("attempting to demote the last manager of the swarm")]
    DemotesLastFullNode,
    /// The remaining full nodes could not elect a leader after the demotion. The text is Swarm's.
    #[error("can't remove member from the raft: this would result in a loss of quorum")]
    DemotionLosesQuorum,
    /// This node is a worker, which can only leave or stop.
    #[error("this node is a worker and cannot change the cluster: run the command on a full node")]
    WorkerNode,
    /// The cluster already has an ingress network.
    #[error("the cluster already has an ingress network: remove it first")]
    IngressExists,
    /// The ingress network cannot be removed because a service publishes a port through it.
    #[error(
        "ingress network cannot be removed because service {id} depends on it: remove the ports of \
         {service} first"
    )]
    IngressInUse {
        /// The name of one of the services.
        service: String,
        /// The id of that service.
        id: PublicId,
    },
    /// A service publishes an ingress port, but the ingress network was removed.
    #[error(
        "service needs ingress network, but no ingress network is present: run `docker network \
         create -d overlay --ingress ingress`"
    )]
    NoIngress,
    /// Docker does not accept this name for a volume.
    #[error(
        "invalid volume name: expected at most {MAX_VOLUME_NAME_BYTES} letters, digits and _ . -"
    )]
    InvalidVolumeName,
    /// Another operation holds the volume.
    #[error(
        "volume {name} is being {} through node {hostname}: wait for that to finish",
        .purpose.participle()
    )]
    VolumeHeld {
        /// The volume's name.
        name: String,
        /// The other operation.
        purpose: HoldPurpose,
        /// The hostname of the node that coordinates it.
        hostname: String,
    },
    /// Some members do not support a feature that the request needs.
    #[error(
        "{feature} needs protocol version {since} on every node: upgrade peer on {}, or remove the \
         nodes that will not return",
        .nodes.join(", ")
    )]
    UpgradeRequired {
        /// The feature's name.
        feature: String,
        /// The protocol version that introduced it.
        since: u16,
        /// The hostnames of those members, sorted.
        nodes: Vec<String>,
    },
    /// A joining node does not support a feature that the cluster uses.
    #[error(transparent)]
    OutdatedAgent(#[from] peer_model::wire::version::OutdatedAgent),

    /// Removing the voter would leave the cluster without a quorum.
    #[error(
        "removing this node would leave only {alive} of {voters} voters alive, which is not a \
         majority: restart the voters that are down, or remove them first"
    )]
    QuorumAtRisk {
        /// The number of live voters that would remain.
        alive: usize,
        /// The number of voters that would remain.
        voters: usize,
    },
    /// The node is still a voter, because too few other nodes responded to take over its vote.
    #[error(
        "node {hostname} is a voter, and the other nodes did not take over its vote in time: check \
         `peer status`, and try again"
    )]
    VoterChangeTimedOut {
        /// The node's hostname.
        hostname: String,
    },
    /// This node is no longer a member.
    #[error("this node was removed from the cluster: use another node")]
    NodeRemoved,
    /// The cluster has refused this agent, because an older agent runs with the same identity.
    #[error(
        "the cluster has refused this agent, so it runs no tasks: its data directory is a copy of \
         that of the node at {active}, which is still running; to add this machine as a new node, \
         stop this agent, delete its data directory and start it with --join; to move that node \
         here, stop the agent at {active} and restart this one"
    )]
    DuplicateNode {
        /// The address of the agent that keeps the identity.
        active: SocketAddr,
    },
    /// A node cannot be admitted, or a token cannot be issued or revoked.
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    /// This node has joined but does not have the cluster's settings yet.
    #[error("the cluster's settings have not reached this node yet: try again")]
    SettingsMissing,
    /// This node has a service's record, but not yet the revision that the service runs.
    #[error("the spec of service {service} has not reached this node yet: try again")]
    RevisionNotReplicated {
        /// The service's name.
        service: String,
    },
    /// This node cannot seal a new value, or open a stored one.
    #[error(transparent)]
    KeyUnavailable(#[from] peer_crypto::SealError),
    /// An earlier disk write failed, and the disk has not recovered.
    #[error("this node cannot write to its disk ({reason}): fix the disk or use another node")]
    DiskFailing {
        /// The disk's error message.
        reason: String,
    },
    /// The agent's event loop, which runs the core, stopped before the core replied. The change may
    /// have been written.
    #[error("the agent is stopping")]
    Stopping,
    /// No leader with a quorum responded. The request was not sent, so it never takes effect.
    #[error("{}", no_quorum_text(.missing, *.voters))]
    NoQuorum {
        /// The hostnames of the voters that this node cannot reach, sorted.
        missing: Vec<String>,
        /// The size of the voter set.
        voters: usize,
    },
    /// The request was sent, but no decision arrived. The change may have taken effect, and may
    /// still do so.
    #[error(
        "outcome unknown: the cluster did not confirm the change in time, and it may still take \
         effect: check `peer status`, then repeat the request with the id {ticket}, which applies \
         it at most once"
    )]
    OutcomeUnknown {
        /// The ticket for a safe retry.
        ticket: Ticket,
    },
    /// The cluster has no quorum, and this node has stored the request. It may take effect later.
    #[error(
        "the cluster has no quorum: the request is queued as {command}: see `peer queue ls` for \
         its outcome"
    )]
    Queued {
        /// The id of the queued command.
        command: CommandId,
    },
    /// The request, or all records that it changes, exceed [`limits::MAX_ENTRY_BYTES`].
    #[error(
        "the change is too large: it takes {bytes} bytes, and the limit is {}: change fewer \
         objects at once",
        limits::MAX_ENTRY_BYTES
    )]
    ChangeTooLarge {
        /// The encoded size.
        bytes: usize,
    },
    /// The leader cannot decode the request, or it is not one that a leader decides.
    #[error("the leader does not support this request: upgrade peer on every node")]
    UnknownRequest,
    /// The start of the text of a refusal that was too large to store.
    #[error("{0}...")]
    Abridged(String),
    /// Another attempt with the same ticket was refused. See [`crate::state::io::Request::Withdraw`].
    #[error("another attempt with this request id was refused: repeat the request with a new id")]
    Withdrawn,
    /// The request cannot be queued, or cannot be removed from the queue.
    #[error(transparent)]
    Queue(#[from] QueueError),
    /// The ticket belongs to a request with another [`crate::state::io::Fingerprint`].
    #[error(
        "this request id was already used for a different request, so nothing was changed now: \
         see `peer audit` and `peer queue ls` for that request, and use a new id for a new one"
    )]
    RequestIdReused,
    /// The node that accepted the request has no admission in the leader's history.
    #[error(
        "this node cannot change the cluster, because a recovery has discarded its join: run \
         `peer leave --force` here, and join again"
    )]
    JoinDiscarded,
    /// A request about certificates is invalid or outdated.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The leader has other tasks than the node that planned a rebalancing.
    #[error("the tasks of {service} changed while its moves were planned: run the command again")]
    MovesOutdated {
        /// The service's name.
        service: String,
    },
    /// A route, a port or a setting conflicts with the rules of the edge.
    #[error(transparent)]
    Edge(#[from] EdgeError),
    /// A job cannot be triggered, or a command cannot be run.
    #[error(transparent)]
    Run(#[from] RunError),
    /// A repository is not in the state that the request needs.
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    /// A volume would be bound to a node that accepts no tasks.
    #[error(
        "node {hostname} is drained or paused, so volume {name} was not bound to it: choose \
         another node, or run `peer node update --availability active {hostname}`"
    )]
    DestinationInactive {
        /// The volume's name.
        name: String,
        /// The hostname of the destination.
        hostname: String,
    },
    /// A stack or its release is not in the state that the request needs.
    #[error(transparent)]
    Stack(#[from] StackError),
    /// A volume cannot be deleted, or is being deleted.
    #[error(transparent)]
    Deletion(#[from] DeletionError),
    /// A standby cannot be promoted.
    #[error(transparent)]
    Standby(#[from] StandbyError),
    /// The client's certificate does not permit the request.
    #[error("{}{reason}", .field.as_ref().map(|field| format!("{field}: ")).unwrap_or_default())]
    Forbidden {
        /// The JSON path of the field that is not permitted, if one is.
        field: Option<String>,
        /// What the client may not do, and what would permit it.
        reason: String,
    },
}

impl RequestError {
    /// Returns the error for a missing object. `name` is its name or id.
    pub fn not_found(kind: impl Into<ResourceKind>, name: impl ToString) -> Self {
        Self::NotFound(ResourceRef {
            kind: kind.into(),
            name: name.to_string(),
        })
    }

    /// Returns the error for a duplicate name.
    pub fn already_exists(kind: impl Into<ResourceKind>, name: &str) -> Self {
        Self::AlreadyExists(ResourceRef {
            kind: kind.into(),
            name: name.to_owned(),
        })
    }

    /// Returns the error for the field of a service spec at the JSON path `field`.
    pub fn invalid_field(field: &str, reason: impl Into<String>) -> Self {
        Self::InvalidSpec(SpecError::new(field, reason.into()))
    }

    /// Returns the error for a request that the client's certificate does not permit.
    pub fn forbidden(reason: String) -> Self {
        Self::Forbidden {
            field: None,
            reason,
        }
    }

    /// Like [`Self::forbidden`], for the field at the JSON path `field`.
    pub fn forbidden_field(field: &str, reason: impl Into<String>) -> Self {
        Self::Forbidden {
            field: Some(field.to_owned()),
            reason: reason.into(),
        }
    }

    /// Returns the error for a port that cannot be published.
    pub(crate) fn invalid_port(reason: String) -> Self {
        Self::invalid_field(PORTS_FIELD, reason)
    }

    /// Returns the code that the API sends for this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NotFound(_) => ErrorCode::NotFound,
            Self::Forbidden { .. } => ErrorCode::Forbidden,
            Self::AlreadyExists(_) => ErrorCode::AlreadyExists,
            Self::Admission(error) => error.code(),
            Self::OutOfSequence | Self::MovesOutdated { .. } => ErrorCode::OutOfSequence,
            Self::ReferenceNotFound { .. } => ErrorCode::ReferenceNotFound,
            Self::PortInUse { .. } => ErrorCode::PortInUse,
            Self::NoFreePort
            | Self::Canary(_)
            | Self::Repository(_)
            | Self::IngressExists
            | Self::Withdrawn
            | Self::RequestIdReused
            | Self::UpgradeRequired { .. }
            | Self::OutdatedAgent(_)
            | Self::UnknownRequest
            | Self::DestinationInactive { .. }
            | Self::Deletion(_)
            | Self::Standby(_)
            | Self::VolumeHeld { .. } => ErrorCode::Conflict,
            Self::Tls(TlsError::JobOutdated | TlsError::NotOrdered { .. }) => ErrorCode::Conflict,
            Self::Tls(_) => ErrorCode::InvalidArgument,
            Self::NoQuorum { .. } => ErrorCode::NoQuorum,
            Self::OutcomeUnknown { .. } => ErrorCode::OutcomeUnknown,
            Self::Queued { .. } => ErrorCode::Queued,
            Self::Queue(error) => error.code(),
            Self::Edge(error) => error.code(),
            Self::Run(error) => error.code(),
            Self::Stack(error) => error.code(),
            Self::ObjectRenamed => ErrorCode::ImmutableContent,
            Self::InvalidSpec(_)
            | Self::InvalidObject(_)
            | Self::Subnet(_)
            | Self::NoPreviousSpec { .. }
            | Self::ObjectInUse { .. }
            | Self::ImageInUse { .. }
            | Self::NetworkInUse { .. }
            | Self::DataTooLarge(_)
            | Self::TooManyCertificates { .. }
            | Self::LabelsTooLarge { .. }
            | Self::RecordTooLarge { .. }
            | Self::NodeNotDown { .. }
            | Self::LastNode { .. }
            | Self::RemovesLastFullNode { .. }
            | Self::DemotesLastFullNode
            | Self::DemotionLosesQuorum
            | Self::IngressInUse { .. }
            | Self::NoIngress
            | Self::InvalidVolumeName
            | Self::ChangeTooLarge { .. }
            | Self::Abridged(_) => ErrorCode::InvalidArgument,
            Self::QuorumAtRisk { .. }
            | Self::VoterChangeTimedOut { .. }
            | Self::NodeRemoved
            | Self::WorkerNode
            | Self::JoinDiscarded
            | Self::DuplicateNode { .. }
            | Self::SettingsMissing
            | Self::RevisionNotReplicated { .. }
            | Self::KeyUnavailable(_)
            | Self::DiskFailing { .. }
            | Self::Stopping => ErrorCode::Unavailable,
        }
    }

    /// Returns the JSON path of the invalid field. The error text starts with this path.
    pub fn field(&self) -> Option<&str> {
        match self {
            Self::InvalidSpec(error) => Some(&error.field),
            Self::InvalidObject(error) => error.field(),
            Self::Forbidden { field, .. } => field.as_deref(),
            Self::Subnet(SubnetError::Spec(error)) => Some(&error.field),
            Self::ReferenceNotFound { kind, .. } => Some(references_field(*kind)),
            Self::PortInUse { .. } => Some(PORTS_FIELD),
            Self::ObjectRenamed => Some("Name"),
            Self::Edge(
                EdgeError::RouteInUse { field, .. } | EdgeError::RedirectLoop { field, .. },
            ) => Some(field),
            Self::Edge(EdgeError::PortNeededByRoutes { .. }) => Some(PORTS_FIELD),
            _ => None,
        }
    }

    /// Returns the object that is missing or already exists.
    pub fn resource(&self) -> Option<&ResourceRef> {
        match self {
            Self::NotFound(resource) | Self::AlreadyExists(resource) => Some(resource),
            _ => None,
        }
    }
}

/// Returns the text of [`RequestError::NoQuorum`], with the ways out.
fn no_quorum_text(missing: &[String], voters: usize) -> String {
    if missing.is_empty() {
        return "no quorum: nothing was changed, because no leader responded in time: try again or \
            use another node, and run `peer doctor` if it persists"
            .to_owned();
    }

    if let ([voter], 1) = (missing, voters) {
        return format!(
            "no quorum: nothing was changed, because this node cannot reach the only voter \
             ({voter}): start or reconnect it; if it will never return, run `peer cluster recover` \
             on one surviving node"
        );
    }

    format!(
        "no quorum: nothing was changed, because this node cannot reach {} of {voters} voters ({}): \
         start or reconnect them, or use a node that reaches them; if they will never return, run \
         `peer cluster recover` on one surviving node",
        missing.len(),
        missing.join(", ")
    )
}

/// Returns the text before the name in an "already exists" error. Docker adds this text only for
/// networks.
fn name_prefix(kind: &ResourceKind) -> &'static str {
    if *kind == ResourceKind::Network {
        "with name "
    } else {
        ""
    }
}

fn references_field(kind: ObjectKind) -> &'static str {
    match kind {
        ObjectKind::Config => "TaskTemplate.ContainerSpec.Configs",
        _ => "TaskTemplate.ContainerSpec.Secrets",
    }
}

fn port_kind(mode: PublishMode) -> &'static str {
    match mode {
        PublishMode::Ingress => "an ingress port",
        PublishMode::Host => "a host-published port",
    }
}
