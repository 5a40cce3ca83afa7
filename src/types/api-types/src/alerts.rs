//! Alerts and their receivers: `/peer/alerts`, `/peer/receivers` and the body of a JSON webhook.

use serde::{Deserialize, Serialize};

use crate::serde_support::string_enum;

/// The body of `PUT /peer/receivers/NAME`. It has no `Debug`, because it holds credentials.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReceiverSpec {
    /// The URL of the webhook.
    #[serde(rename = "URL")]
    pub url: String,
    /// The format. By default, the URL's host selects it.
    #[serde(rename = "Type")]
    pub format: Option<ReceiverType>,
    /// The key with which the messages are signed.
    pub secret: Option<String>,
    /// How long an alert must be active before it fires, in nanoseconds. The default is a minute.
    #[serde(rename = "For")]
    pub delay: Option<u64>,
    /// The interval of heartbeats in nanoseconds. By default, there are none.
    pub heartbeat: Option<u64>,
}

string_enum! {
    /// The format of a receiver's messages.
    pub enum ReceiverType {
        /// An [`AlertMessage`].
        Json = "json",
        /// An incoming webhook of Slack or Mattermost.
        Slack = "slack",
        /// A webhook of Discord.
        Discord = "discord",
        /// A topic of ntfy.
        Ntfy = "ntfy",
    }
}

/// One entry in the response of `GET /peer/receivers`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReceiverStatus {
    /// The name.
    pub name: String,
    /// The format.
    #[serde(rename = "Type")]
    pub format: ReceiverType,
    /// How long an alert must be active before it fires, in nanoseconds.
    #[serde(rename = "For")]
    pub delay: u64,
    /// The interval of heartbeats in nanoseconds.
    pub heartbeat: Option<u64>,
    /// The reason why messages are not being delivered, or `""`.
    pub error: String,
}

/// The body of a JSON webhook, and the response of `GET /peer/alerts`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AlertMessage {
    /// The cluster's id.
    pub cluster: String,
    /// The alerts. A heartbeat has none.
    pub alerts: Vec<AlertStatus>,
}

/// The state of one alert.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AlertStatus {
    /// Identifies the incident. All messages about it have the same id.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name, such as `PeerNodeDown`.
    pub name: String,
    /// What it is about, such as `node node2` or `cluster`.
    pub subject: String,
    /// The state.
    pub state: AlertState,
    /// When it became active, in RFC 3339.
    pub since: String,
    /// The cause and the next step.
    pub message: String,
}

string_enum! {
    /// The state of an [`AlertStatus`].
    pub enum AlertState {
        /// The alert is active, and the leader has no incident for it. It has no id and no time.
        Active = "active",
        /// The alert has been active for long enough.
        Firing = "firing",
        /// The alert has ended.
        Resolved = "resolved",
    }
}
