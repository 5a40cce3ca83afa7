//! Error responses and warnings, with machine-readable codes.
//!
//! The texts are for people and for Docker's clients. Programs match on the codes.

use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};

use crate::serde_support::{null_as_default, string_enum};

string_enum! {
    /// The reason why a request failed.
    pub enum ErrorCode {
        /// The request is invalid, and no more specific code applies.
        InvalidArgument = "invalid_argument",
        /// The `filters` parameter contains an unknown key.
        InvalidFilter = "invalid_filter",
        /// Another service already publishes the port.
        PortInUse = "port_in_use",
        /// The spec refers to a secret or config that does not exist.
        ReferenceNotFound = "reference_not_found",
        /// The update would change the content of a secret or config.
        ImmutableContent = "immutable_content",
        /// The object or path does not exist. [`ErrorBody::resource`] names a missing object.
        NotFound = "not_found",
        /// The name is taken. [`ErrorBody::resource`] names the existing object.
        AlreadyExists = "already_exists",
        /// The request conflicts with the current state in another way.
        Conflict = "conflict",
        /// The object changed after the client read it. Read it again and retry.
        OutOfSequence = "out_of_sequence",
        /// The operation is not permitted.
        Forbidden = "forbidden",
        /// The request needs a feature that peer does not have.
        Unsupported = "unsupported",
        /// The node is on standby: it is not a member of a cluster.
        Standby = "standby",
        /// The node is locked: its agent waits for the unlock key.
        Locked = "locked",
        /// No majority of the voters is reachable. The request changed nothing, and never will.
        NoQuorum = "no_quorum",
        /// The request may or may not take effect. Sending it again with
        /// [`ErrorBody::request_id`] is safe, and returns its result.
        OutcomeUnknown = "outcome_unknown",
        /// There is no quorum, and the node has stored the request to send it later.
        /// [`ErrorBody::request_id`] identifies it in the queue.
        Queued = "queued",
        /// The server cannot handle the request now.
        Unavailable = "unavailable",
        /// The server failed unexpectedly.
        Internal = "internal",
    }
}

impl ErrorCode {
    /// Returns the general code for an HTTP status, for errors that have no more specific code.
    pub fn from_status(status: u16) -> Self {
        match status {
            403 => Self::Forbidden,
            404 => Self::NotFound,
            409 => Self::Conflict,
            400..=499 => Self::InvalidArgument,
            501 => Self::Unsupported,
            502..=504 => Self::Unavailable,
            _ => Self::Internal,
        }
    }
}

string_enum! {
    /// The kind of object that an error refers to.
    pub enum ResourceKind {
        /// A service.
        Service = "service",
        /// A task.
        Task = "task",
        /// A node.
        Node = "node",
        /// A secret.
        Secret = "secret",
        /// A config.
        Config = "config",
        /// A network.
        Network = "network",
        /// An API client that has a certificate.
        Client = "client",
        /// A node-local volume.
        Volume = "volume",
        /// An image that was pushed to the cluster.
        Image = "image",
        /// A certificate for routes.
        Certificate = "certificate",
        /// A restic repository.
        Repository = "repository",
        /// A receiver of alerts.
        Receiver = "receiver",
    }
}

/// The object that an error refers to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ResourceRef {
    /// The kind of the object.
    pub kind: ResourceKind,
    /// The name or ID of the object, as the request spelled it.
    pub name: String,
}

/// The body of every error response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ErrorBody {
    /// The text that Docker's clients print. Some scripts match on Docker's exact wording.
    #[serde(rename = "message")]
    pub message: String,
    /// The reason. It is absent in errors that the server relays from the Docker Engine.
    #[serde(rename = "PeerCode", skip_serializing_if = "Option::is_none")]
    pub code: Option<ErrorCode>,
    /// The JSON path of the invalid field, such as `EndpointSpec.Ports[0].Protocol`. If it is set,
    /// [`Self::plain_message`] has the form `<field>: <reason>`.
    #[serde(rename = "PeerField", skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The object that is missing or already exists.
    #[serde(rename = "PeerResource", skip_serializing_if = "Option::is_none")]
    pub resource: Option<ResourceRef>,
    /// `message` without Docker's fixed prefix, such as `rpc error: code = ... desc = `. It is
    /// absent if `message` has no such prefix.
    #[serde(rename = "PeerDetail", skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// For [`ErrorCode::OutcomeUnknown`], the value of [`crate::REQUEST_ID_HEADER`] for a retry.
    /// For [`ErrorCode::Queued`], the ID of the queued request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
}

impl ErrorBody {
    /// Creates an error that refers to no field and no object.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            code: Some(code),
            ..Self::default()
        }
    }

    /// Creates an error about one field. The message is `<field>: <reason>`.
    pub fn for_field(code: ErrorCode, field: &str, reason: &str) -> Self {
        Self {
            field: Some(field.to_owned()),
            ..Self::new(code, format!("{field}: {reason}"))
        }
    }

    /// Adds the object that the error refers to.
    pub fn with_resource(self, kind: ResourceKind, name: impl Into<String>) -> Self {
        Self {
            resource: Some(ResourceRef {
                kind,
                name: name.into(),
            }),
            ..self
        }
    }

    /// Returns whether the error has this code.
    pub fn is(&self, code: ErrorCode) -> bool {
        self.code == Some(code)
    }

    /// Returns the message without Docker's fixed prefix.
    pub fn plain_message(&self) -> &str {
        self.detail.as_deref().unwrap_or(&self.message)
    }

    /// Returns the JSON path and the reason, if the error is about one field.
    pub fn field_and_reason(&self) -> Option<(&str, &str)> {
        field_and_reason(self.field.as_deref(), self.plain_message())
    }
}

string_enum! {
    /// The subject of a warning.
    pub enum WarningCode {
        /// A field or option of the request is ignored, or has a different effect than in Swarm.
        NoEffect = "no_effect",
        /// Some nodes do not take part in the cluster network, so their networks are local.
        NetworksAreLocal = "networks_are_local",
        /// The requested subnet is inside a node's route.
        SubnetOverlap = "subnet_overlap",
        /// An object of a removed stack remains, because something else uses it.
        InUse = "in_use",
        /// A published port routes to another service.
        PortConflict = "port_conflict",
        /// A job keeps the old version of a renewed secret or config.
        JobNotUpdated = "job_not_updated",
        /// `peer cluster recover` changed nothing, because the cluster has a quorum.
        NothingToRecover = "nothing_to_recover",
        /// A revoked client's processes may still run in a task.
        ProcessesRemain = "processes_remain",
        /// No more specific code applies.
        General = "general",
    }
}

/// One warning about a request that succeeded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Warning {
    /// The subject of the warning.
    pub code: WarningCode,
    /// The same text as in Docker's `Warnings`.
    pub message: String,
    /// The JSON path of the field. If it is set, `message` has the form `<field>: <reason>`.
    pub field: Option<String>,
}

/// JSON omits an absent `Field`. Nodes also exchange warnings in a binary format, which has no
/// field names and so cannot omit anything.
impl Serialize for Warning {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let has_field = self.field.is_some() || !serializer.is_human_readable();

        let mut warning = serializer.serialize_struct("Warning", 2 + usize::from(has_field))?;
        warning.serialize_field("Code", &self.code)?;
        warning.serialize_field("Message", &self.message)?;
        if has_field {
            warning.serialize_field("Field", &self.field)?;
        }
        warning.end()
    }
}

impl Warning {
    /// Creates a warning that refers to no field.
    pub fn new(code: WarningCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            field: None,
        }
    }

    /// Creates a warning about one field. The message is `<field>: <reason>`.
    pub fn for_field(code: WarningCode, field: &str, reason: &str) -> Self {
        Self {
            code,
            message: format!("{field}: {reason}"),
            field: Some(field.to_owned()),
        }
    }

    /// Returns the JSON path and the reason, if the warning is about one field.
    pub fn field_and_reason(&self) -> Option<(&str, &str)> {
        field_and_reason(self.field.as_deref(), &self.message)
    }
}

/// The warnings of a response, both as Docker's texts and with codes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Warnings {
    /// The texts, for Docker's clients.
    #[serde(rename = "Warnings")]
    pub messages: Option<Vec<String>>,
    /// The same warnings with their codes, in the same order.
    #[serde(
        rename = "PeerWarnings",
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub coded: Vec<Warning>,
}

impl Warnings {
    /// Creates the warnings of a Docker endpoint, where an empty list is `null`.
    pub fn new(coded: Vec<Warning>) -> Self {
        if coded.is_empty() {
            Self::default()
        } else {
            Self::never_null(coded)
        }
    }

    /// Creates the warnings of a `/peer` endpoint that returns an empty list as `[]`.
    pub fn never_null(coded: Vec<Warning>) -> Self {
        let messages = coded
            .iter()
            .map(|warning| warning.message.clone())
            .collect();

        Self {
            messages: Some(messages),
            coded,
        }
    }

    /// Returns all warnings. If the server sent no codes, each text gets [`WarningCode::General`].
    pub fn to_vec(&self) -> Vec<Warning> {
        if !self.coded.is_empty() {
            return self.coded.clone();
        }

        self.messages
            .iter()
            .flatten()
            .map(|message| Warning::new(WarningCode::General, message))
            .collect()
    }
}

/// Returns `field`, and `message` without its `<field>: ` prefix.
fn field_and_reason<'a>(field: Option<&'a str>, message: &'a str) -> Option<(&'a str, &'a str)> {
    let field = field?;
    let reason = message
        .strip_prefix(field)
        .and_then(|rest| rest.strip_prefix(": "));

    Some((field, reason.unwrap_or(message)))
}
