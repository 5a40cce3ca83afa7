//! The consequences of a changed record, including the removal of a node.
//!
//! Invariant: every changed record passes through [`Core::on_record_changed`], and so does every
//! stored record at startup. The components keep their caches current from these calls alone.
//!
//! Most components only note the change. A few records also need an immediate action, such as a
//! node's removal or its new role. `act_on_record` has those.

use crate::Core;
use crate::state::cluster::ClusterState;
use crate::state::disk;
use crate::state::io::Notice;
use crate::state::work::Change;
use peer_model::ids::NodeId;
use peer_model::ids::ServiceId;
use peer_model::record::{Key, Term, Value};
use peer_model::time::Now;

impl Core {
    /// Notifies all components that the record of `key` was written or deleted.
    pub(crate) fn on_record_changed(&mut self, key: Key, now: Now) {
        // The order matters. `migration` converts a service record of an older format, for which it
        // needs the parsed spec of a new revision. The components then read the converted service.
        if let Key::Revision(service, revision) = key {
            let ClusterState { store, specs, .. } = &mut self.cluster;
            specs.revision_changed(service, revision, store, &mut self.outbox);
        }
        if let Some(service) =
            crate::features::services::migration::refresh(&key, &mut self.cluster)
        {
            self.notify_components(Key::Service(service), now);
        }

        self.notify_components(key, now);
    }

    fn notify_components(&mut self, key: Key, now: Now) {
        if self.cluster.keys.depends_on(&key) {
            self.refresh_keys();
        }
        self.certificates.record_changed(&key, &self.cluster);
        self.route_files.record_changed(&key, &self.cluster);
        if let Key::Service(id) | Key::Revision(id, _) = key {
            self.update_auth_services(id);
        }

        let ClusterState { store, lease, .. } = &mut self.cluster;
        self.changes.record_changed(&key);
        self.status_ages.record_changed(&key, store, now.mono);
        self.leader.record_changed(&key);
        self.local.record_changed(&key, store);
        self.routes.record_changed(&key, store);
        self.roster.record_changed(&key);
        self.outbox.announce_change(Change::Record(&key));

        // A record from a higher term shows that there is a newer leader, so this node steps down.
        if let Some(record) = store.record(&key)
            && record.stamp.term != Term::ZERO
        {
            lease.observe_term(record.stamp.term, now.mono);
        }

        self.act_on_record(key, now);
    }

    /// Routes to the services that the `forward-auth` of a changed service names.
    fn update_auth_services(&mut self, user: ServiceId) {
        let ClusterState {
            id, store, specs, ..
        } = &mut self.cluster;

        for service in specs.update_auth_targets(user, *id, store) {
            self.local.record_changed(&Key::Service(service), store);
            self.routes.record_changed(&Key::Service(service), store);
        }
    }

    /// Carries out the immediate consequences of a changed record. Most kinds have none.
    fn act_on_record(&mut self, key: Key, now: Now) {
        let ClusterState {
            store,
            members,
            lease,
            ..
        } = &mut self.cluster;
        match key {
            // This node is the only writer of its description. Overwrite a stale or forged version.
            Key::NodeDescription(node) if node == members.me() => {
                self.description.write(store, now)
            }
            // The same holds for its attachments, which list its containers that are not tasks.
            // After the disk was restored, a record from an earlier run may arrive.
            Key::Attachments(node) if node == members.me() => {
                self.description.write_attachments(store, now)
            }
            Key::NodeSpec(node) if store.node_spec(node).removed => self.remove_node(node, now),
            // This list may be the only trace of these removals, as their own records get deleted.
            Key::RemovedNodes(_) => {
                if let Some(Value::RemovedNodes(nodes)) = store.get(&key).cloned() {
                    for node in nodes {
                        self.remove_node(node, now);
                    }
                }
            }
            // A node's admission is the record that holds its role.
            Key::Admission(node) => self.update_role(node, now),
            Key::VoterSet => self.cluster.learn_voter_set(now.mono),
            // The cluster has started to use a feature, which this agent may be too old for.
            Key::MinProtocol(version) => {
                if let Err(error) = self.description.get().protocol.check_minimum(version) {
                    self.outbox.warn(format!("stopping the agent: {error}"));
                    self.shutdown.stop(members, lease, now.mono);
                }
            }
            _ => {}
        }
    }

    /// Passes a node's role to all components, if it has changed.
    pub(crate) fn update_role(&mut self, node: NodeId, now: Now) {
        let has_changed = self.cluster.update_role(node, now.mono);
        if has_changed {
            // These two components treat a new role like a change of the node's spec.
            self.changes.record_changed(&Key::NodeSpec(node));
            self.leader.record_changed(&Key::NodeSpec(node));
            self.routes.node_changed(node, &self.cluster.store);
        }
    }

    /// Removes a node from all components. Does nothing if the node is already removed.
    fn remove_node(&mut self, node: NodeId, now: Now) {
        if node == self.cluster.me() {
            self.end_membership(now);
            return;
        }

        let is_newly_removed = self.cluster.remove_node(node, now.mono);
        if is_newly_removed {
            self.deregistrations.node_gone(node);
            self.routes.node_changed(node, &self.cluster.store);
        }
    }

    /// Makes this node leave the cluster, although no entry of its command log has removed it. A
    /// separate disk key keeps that state across a restart.
    pub(crate) fn end_membership_without_entry(&mut self, now: Now) {
        self.outbox
            .persist(vec![disk::put(disk::MEMBERSHIP_ENDED, &true)]);
        self.end_membership(now);
    }

    /// Stops all local containers and then the agent, after this node was removed. The cluster no
    /// longer routes to or manages these containers.
    pub(crate) fn end_membership(&mut self, now: Now) {
        let is_newly_removed = self.cluster.members.remove(self.cluster.me());
        if is_newly_removed {
            self.outbox.notice(Notice::Removed);
            self.cluster.lease.release(now.mono);
            self.local.remove_all(&self.cluster.store, now);
            self.shutdown.await_removal(now.mono);
        }
    }

    /// Updates the keyring from the records, and retries the tasks that wait for a key.
    pub(crate) fn refresh_keys(&mut self) {
        self.refresh_keyring();
        self.local.set_keyring(self.cluster.keys.keyring().clone());
        self.outbox.announce_change(Change::Keyring);
    }

    /// Updates only the keyring, which holds the cluster keys. Unlike `refresh_keys`, it notifies
    /// no other component.
    pub(super) fn refresh_keyring(&mut self) {
        let role = self.cluster.role(self.cluster.me());
        self.cluster.keys.refresh(&self.cluster.store, role);
    }
}
