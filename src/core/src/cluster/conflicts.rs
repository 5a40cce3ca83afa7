//! Conflicts: pending writes of this node that lost to another write.
//!
//! The client of such a write has already received a success, so the node reports the conflict in
//! its log and its status. The list is not persisted.

use super::StoreExt;
use crate::io::Notice;
use crate::outbox::Outbox;
use peer_model::lineage::WriteId;
use peer_model::record::{Key, Record, Value};
use peer_model::spec;
use peer_model::time::MonoTime;
use peer_store::Store;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the status shows a conflict, unless the operator changes the object again.
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum number of conflicts in the status. The log has all of them.
const MAX_CONFLICTS: usize = 64;

/// The latest conflict of each object.
#[derive(Default)]
pub struct Conflicts {
    by_key: BTreeMap<Key, Conflict>,
}

struct Conflict {
    write: WriteId,
    object: String,
    reported_at: MonoTime,
}

impl Conflicts {
    /// Reports that `write` has lost. `record` is any version of the affected object.
    pub fn report(
        &mut self,
        record: &Record,
        write: WriteId,
        store: &Store,
        outbox: &mut Outbox,
        now: MonoTime,
    ) {
        let object = describe(record, store);
        outbox.notice(Notice::WriteConflict {
            index: write.hlc,
            message: message(&object, write),
        });
        self.by_key
            .retain(|_, conflict| now.since(conflict.reported_at) < RETENTION);
        let is_latest = self
            .by_key
            .get(&record.key)
            .map_or(self.by_key.len() < MAX_CONFLICTS, |old| old.write < write);
        if is_latest {
            self.by_key.insert(
                record.key.clone(),
                Conflict {
                    write,
                    object,
                    reported_at: now,
                },
            );
        }
    }

    /// Withdraws the conflict of an object whose new version `record` contains the write after all,
    /// or a later write through this node.
    ///
    /// Only a committed version is final. The leader may have confirmed this node's write before it
    /// received the proposal that replaced the write here.
    pub fn record_changed(&mut self, record: &Record, outbox: &mut Outbox) {
        let Some(Conflict { write, object, .. }) = self.by_key.get(&record.key) else {
            return;
        };
        if record.lineage.includes(*write) {
            outbox.warn(format!(
                "the conflict is resolved: the pending change to {object} was applied after all"
            ));
        }
        if record
            .lineage
            .writes()
            .iter()
            .any(|other| other.author == write.author && other.hlc >= write.hlc)
        {
            self.by_key.remove(&record.key);
        }
    }

    /// Returns a message for the operator about each recent conflict.
    pub fn messages(&self, now: MonoTime) -> Vec<String> {
        let recent = self
            .by_key
            .values()
            .filter(|conflict| now.since(conflict.reported_at) < RETENTION);
        recent
            .map(|conflict| message(&conflict.object, conflict.write))
            .collect()
    }
}

fn message(object: &str, write: WriteId) -> String {
    format!(
        "conflict: the pending change to {object} from {} was discarded, because another change of the same version took effect: check the current state, and repeat the change if it is still needed",
        write.hlc.wall().rfc3339()
    )
}

/// Names the object of a record. A tombstone has no name, so other records are used too.
pub fn describe(record: &Record, store: &Store) -> String {
    match (
        &record.key,
        record.value.as_ref().or_else(|| store.get(&record.key)),
    ) {
        (_, Some(Value::Service(service))) => format!("service {}", service.name),
        (_, Some(Value::Object(object))) => format!("{} {}", object.kind.as_str(), object.name),
        (Key::Service(id), _) => {
            let spec = store
                .revisions(*id)
                .last()
                .and_then(|revision| spec::parse(&revision.spec_json).ok());
            format!(
                "service {}",
                spec.map_or_else(|| id.to_string(), |spec| spec.name)
            )
        }
        (Key::Object(kind, id), _) => format!("{} {id}", kind.as_str()),
        (Key::SwarmSettings, _) => "the cluster's settings".to_owned(),
        (Key::IngressNetwork, _) => "the ingress network".to_owned(),
        (Key::NodeName(node), _) => format!("the name of node {}", store.hostname(*node)),
        (Key::NodeSpec(node), _) => format!("node {}", store.hostname(*node)),
        (Key::Cluster, _) => "the join token".to_owned(),
        (Key::TaskHistoryLimit, _) => "the task history limit".to_owned(),
        (Key::NetworkSettings, _) => "the network settings".to_owned(),
        (Key::MetricsToken, _) => "the metrics token".to_owned(),
        (Key::KeyRotation, _) => "the rotation of the cluster key".to_owned(),
        (Key::Volume(name), _) => format!("volume {name}"),
        (Key::Rebalance(id), _) => {
            format!(
                "the rebalancing of service {}",
                store
                    .service(*id)
                    .map_or_else(|| id.to_string(), |s| s.name.clone())
            )
        }
        (Key::CanaryCommand(id), _) => {
            let name = store
                .service(*id)
                .map_or_else(|| id.to_string(), |service| service.name.clone());
            format!("the canary release of service {name}")
        }
        (Key::ApiClient(name), _) => format!("the certificates of client {name}"),
        (Key::PushedImage(name), _) => format!("image {name}"),
        (Key::ApiCa, _) => "the CA of the API".to_owned(),
        (Key::RebalancePolicy, _) => "the rebalancing policy".to_owned(),
        (Key::UnlockKey, _) => "the unlock key".to_owned(),
        (Key::MinProtocol(_), _) => "the minimum protocol version".to_owned(),
        (Key::Unknown(_), _) => "an object of a later release".to_owned(),
        _ => "the cluster".to_owned(),
    }
}
