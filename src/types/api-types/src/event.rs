//! Events: `/events`.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::{null_as_default, string_enum};
use crate::{Scope, StringMap};

/// One line of the event stream, from the cluster or from the node's engine.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Event {
    /// What happened, such as `create`. The values depend on the type.
    pub action: String,
    /// The object.
    pub actor: Actor,
    /// The type of the object.
    #[serde(rename = "Type")]
    pub kind: EventType,
    /// The image of the container. Only older engines set it.
    #[serde(rename = "from", skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The ID of the object. Only older engines set it.
    #[serde(rename = "id", skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Whether the cluster or the engine reported the event.
    #[serde(rename = "scope")]
    pub scope: Scope,
    /// The action. Only older engines set it.
    #[serde(rename = "status", skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,
    /// The time, in seconds since the Unix epoch.
    #[serde(rename = "time")]
    pub time: u64,
    /// The time, in nanoseconds since the Unix epoch.
    #[serde(rename = "timeNano")]
    pub time_nano: u64,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The object that an event is about.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Actor {
    /// Details, such as `name` or `state.new`.
    #[serde(deserialize_with = "null_as_default")]
    pub attributes: StringMap,
    /// The ID of the object.
    #[serde(rename = "ID")]
    pub id: String,
}

string_enum! {
    /// The type of the object that an event is about. Types that only an engine reports, such as
    /// `container`, are [`EventType::Other`].
    pub enum EventType {
        /// A node.
        Node = "node",
        /// A service.
        Service = "service",
        /// A task.
        Task = "task",
        /// An update or a rollback of a service.
        Rollout = "rollout",
        /// A run of a scheduled job, a pre-start hook or a one-off command.
        Run = "run",
        /// The leader lease or the voter set.
        Lease = "lease",
        /// A secret.
        Secret = "secret",
        /// A config.
        Config = "config",
        /// A network.
        Network = "network",
        /// An API client that has a certificate.
        Client = "client",
    }
}
