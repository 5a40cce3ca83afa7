//! The first records of a new cluster, which its *founder*, the first node, writes.
//!
//! A cluster that is restored from a backup is a new cluster too. Its records arrive as
//! [`FirstBoot::initial_values`].

use crate::Core;
use crate::state::cluster::ClusterState;
use crate::state::entries;
use crate::state::io::{Boot, FirstBoot};
use crate::state::outbox::Writes;
use peer_model::audit::{Actor, AuditEntry};
use peer_model::nodes::NodeSpec;
use peer_model::record::{ClusterSettings, Key, Term, Value, WriteId};
use peer_model::time::Now;
use peer_model::trust::{Admission, NodeKeys, Role};
use std::collections::BTreeMap;

impl Core {
    /// Commits the first entry of a new cluster, and returns its disk writes.
    pub(super) fn found_cluster(&mut self, boot: &Boot, first_boot: FirstBoot, now: Now) -> Writes {
        let index = first_index(&first_boot, now);
        let is_restored = is_restored(&first_boot);
        let mut values = self.initial_values(boot, first_boot, now);
        if is_restored {
            let entry = self.restore_audit_entry(boot, now);
            values.insert(Key::Audit(entry.id), Value::Audit(entry));
        }

        let changes = values
            .into_iter()
            .map(|(key, value)| (key, Some(value)))
            .collect();
        let stamp = entries::next_stamp(Term::ZERO, &mut self.cluster, now);

        let ClusterState { store, log, .. } = &mut self.cluster;
        log.found(index, entries::encode_changes(changes, stamp, index));

        let mut all_writes = Writes::new();
        while let Some(output) = log.poll_output() {
            if let peer_command_log::Output::Apply { entry, writes } = output {
                all_writes.extend(writes);
                all_writes.extend(store.apply_ordered(entries::decode_changes(&entry)));
            }
        }

        // `start_components` reports every record as changed.
        while store.poll_output().is_some() {}
        all_writes
    }

    /// Returns the entry that explains why a restored cluster has objects, but no audit log.
    fn restore_audit_entry(&mut self, boot: &Boot, now: Now) -> AuditEntry {
        AuditEntry {
            id: WriteId {
                hlc: self.cluster.store.next_version(now),
                author: boot.node,
            },
            time: now.wall,
            hostname: boot.hostname.clone(),
            actor: Actor::agent(),
            action: "cluster.restore".to_owned(),
            object: String::new(),
            revision: None,
            stack: None,
        }
    }

    /// Returns the first records of a new cluster. The initial values in `first_boot` are in
    /// plaintext, and take precedence over the default settings.
    fn initial_values(
        &mut self,
        boot: &Boot,
        first_boot: FirstBoot,
        now: Now,
    ) -> BTreeMap<Key, Value> {
        let first_key = self
            .cluster
            .keys
            .create_first_key(&first_boot.initial_values);
        let mut values = BTreeMap::from_iter(first_key);
        values.insert(Key::Cluster, Value::Cluster(ClusterSettings::new(now.wall)));
        values.insert(
            Key::NetworkSettings,
            Value::NetworkSettings(first_boot.network_settings),
        );

        for (key, value) in first_boot.initial_values {
            match self.cluster.keys.seal_value(value) {
                Ok(sealed) => {
                    values.insert(key, sealed);
                }
                Err(error) => self
                    .outbox
                    .warn(format!("skipped the initial record {key:?}: {error}")),
            }
        }

        let spec = NodeSpec {
            availability: first_boot.availability,
            labels: first_boot.labels,
            ..NodeSpec::new(boot.node)
        };
        let admission = founder_admission(boot, now);
        values.insert(Key::NodeSpec(boot.node), Value::NodeSpec(spec));
        values.insert(Key::Admission(boot.node), Value::Admission(admission));
        values
    }
}

/// Returns the record that makes the founder a member. That node admits itself.
fn founder_admission(boot: &Boot, now: Now) -> Admission {
    Admission {
        node: boot.node,
        role: Role::Full,
        has_changed_role: false,
        keys: NodeKeys {
            signing: boot.signing_key,
            encryption: peer_crypto::encryption_public_key(&boot.secrets.encryption_key),
        },
        hostname: boot.hostname.clone(),
        admitted_by: boot.node,
        token: None,
        source: None,
        admitted: now.wall,
    }
}

/// Returns the index of a new cluster's first entry.
///
/// A restored cluster lacks the replies of the original one. It starts at the time in milliseconds,
/// far above that cluster's indexes, so that a retry of an old command is not decided again.
fn first_index(first_boot: &FirstBoot, now: Now) -> u64 {
    if is_restored(first_boot) {
        now.wall.0.max(1)
    } else {
        1
    }
}

/// Returns true if the new cluster comes from a backup, which lists the nodes of the original one.
fn is_restored(first_boot: &FirstBoot) -> bool {
    let mut keys = first_boot.initial_values.iter().map(|(key, _)| key);
    keys.any(|key| matches!(key, Key::FormerNode(_)))
}
