//! Alerts, and the webhooks that receive them.
//!
//! An *alert* is a condition that needs an operator. There is no other source of alerts, so they
//! always agree with `peer status`. An *incident* is one period in which an alert is active. A
//! *receiver* gets one message when an incident is *firing*, and one when it is *resolved*.

use crate::https::SecretText;
use crate::record::Hlc;
use crate::time::WallTime;
use crate::trust::sealed::Sealed;
use peer_api_types::{Condition, ConditionKind, ReceiverType, Severity, Subject};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The name of the alert for a cluster that has no leader.
pub const NO_QUORUM: &str = "PeerNoQuorum";
/// The name of the alert for an agent that cannot write to its disk.
pub const DISK_FAILING: &str = "PeerDiskFailing";
/// The name of the alert for a node that does not respond.
pub const NODE_DOWN: &str = "PeerNodeDown";

/// The warnings that are alerts. The others are advice, or describe work that ends by itself.
const ALERTING_WARNINGS: [ConditionKind; 12] = [
    ConditionKind::NoLeader,
    ConditionKind::DataDiskLow,
    ConditionKind::OutOfMemory,
    ConditionKind::RolledBack,
    ConditionKind::ReleaseIncomplete,
    ConditionKind::RunsMissed,
    ConditionKind::CertificateExpiring,
    ConditionKind::CertificateOrderFailed,
    ConditionKind::BackupCleanupFailed,
    ConditionKind::StandbyPromoted,
    ConditionKind::StandbyCopyKept,
    ConditionKind::AlertsUndelivered,
];

/// Identifies an alert.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AlertKey {
    /// The alert's name, such as `PeerNodeDown`.
    pub name: String,
    /// What it is about.
    pub subject: Subject,
}

/// A condition that needs an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    /// The name and the subject.
    pub key: AlertKey,
    /// The text of the condition, with its cause and the next step.
    pub message: String,
}

impl Alert {
    /// Returns the alerts among `conditions`, in the same order. Each key appears once.
    pub fn among(conditions: &[Condition]) -> Vec<Self> {
        let mut keys = BTreeSet::new();
        let mut alerts = Vec::new();

        for condition in conditions {
            let is_error = condition.severity == Severity::Error;
            if !is_error && !ALERTING_WARNINGS.contains(&condition.kind) {
                continue;
            }

            let key = AlertKey {
                name: alert_name(&condition.kind),
                subject: condition.subject.clone(),
            };
            let is_new = keys.insert(key.clone());
            if is_new {
                let message = condition.to_string();
                alerts.push(Self { key, message });
            }
        }

        alerts
    }

    /// Returns true if the alert prevents its own record in the command log. The node that has it
    /// then sends it, instead of the leader.
    pub fn is_local(&self) -> bool {
        [NO_QUORUM, DISK_FAILING].contains(&self.key.name.as_str())
    }
}

/// Returns the name of a kind's alert. Kinds between which one incident can alternate share a name.
fn alert_name(kind: &ConditionKind) -> String {
    let kind = match kind {
        ConditionKind::QuorumLost | ConditionKind::NoLeader => return NO_QUORUM.to_owned(),
        ConditionKind::CertificateOrderFailed => return "PeerCertificateOrderFailing".to_owned(),
        ConditionKind::CrashLoop => &ConditionKind::ReplicasMissing,
        ConditionKind::DataDiskLow => &ConditionKind::DiskPressure,
        ConditionKind::RunFailed => &ConditionKind::JobFailed,
        ConditionKind::VolumeMissing => &ConditionKind::VolumeUnavailable,
        ConditionKind::CertificateExpired => &ConditionKind::CertificateExpiring,
        other => other,
    };

    let mut name = "Peer".to_owned();
    for word in kind.as_str().split('-') {
        let mut letters = word.chars();
        name.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        name.extend(letters);
    }
    name
}

/// A webhook that an operator has added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    /// Everything that may be shown.
    pub settings: ReceiverSettings,
    /// The encoded [`Webhook`], sealed with [`Self::seal_context`].
    pub webhook: Sealed,
}

impl Receiver {
    /// Returns the context in which the webhook of the receiver `name` is sealed.
    pub fn seal_context(name: &str) -> Vec<u8> {
        format!("receiver {name}").into_bytes()
    }
}

/// The settings of a [`Receiver`] that are not secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceiverSettings {
    /// The receiver's name.
    pub name: String,
    /// The format of its messages.
    pub format: ReceiverType,
    /// How long an alert must be active before it fires.
    pub delay: Duration,
    /// The interval of the messages that show that the cluster has a leader.
    pub heartbeat: Option<Duration>,
}

/// The secret part of a [`Receiver`]. The URL of a webhook is usually its credential too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Webhook {
    /// The URL to which the messages are posted.
    pub url: SecretText,
    /// The key of the HMAC with which the messages are signed.
    pub secret: Option<SecretText>,
}

/// One period in which an alert is active, until a receiver has got both of its messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// The id in every message about this incident.
    pub id: String,
    /// The alert, as it was when the incident fired.
    pub alert: Alert,
    /// When the alert became active.
    pub since: WallTime,
    /// True once the receiver has accepted the firing message.
    pub is_sent: bool,
    /// True if the alert has ended.
    pub is_resolved: bool,
}

/// A request about receivers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlertRequest {
    /// Adds a receiver.
    Add {
        /// Its settings.
        settings: ReceiverSettings,
        /// Its webhook, in plaintext. The core seals it.
        webhook: Webhook,
    },
    /// Removes the receiver with this name, and its incidents.
    Remove(String),
    /// Replaces the incidents of a receiver.
    Record {
        /// The receiver's name.
        receiver: String,
        /// The version of the list on which the new one is based, or `None` if there was none.
        version: Option<Hlc>,
        /// The new list.
        incidents: Vec<Incident>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_listed_warnings_become_one_alert_for_each_key() {
        let web = || Subject::service("web");
        let conditions = [
            Condition::error(ConditionKind::NodeDown, Subject::node("a"), "", ""),
            Condition::error(ConditionKind::DiskFailing, Subject::node("b"), "", ""),
            Condition::error(ConditionKind::CrashLoop, web(), "", ""),
            Condition::error(ConditionKind::ReplicasMissing, web(), "", ""),
            Condition::warning(ConditionKind::QuorumAtRisk, Subject::cluster(), "", ""),
            Condition::warning(ConditionKind::RolledBack, web(), "", ""),
        ];

        let alerts = Alert::among(&conditions);

        let names: Vec<&str> = alerts.iter().map(|alert| alert.key.name.as_str()).collect();
        assert_eq!(
            names,
            [
                NODE_DOWN,
                DISK_FAILING,
                "PeerReplicasMissing",
                "PeerRolledBack"
            ]
        );
    }
}
