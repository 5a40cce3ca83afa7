//! Queries for alerts and their [receivers](crate::features::alerts::commands).

use crate::features::trust::sealing::open_encoded;
use crate::machinery::query::Query;
use peer_model::alerts::{Alert, Incident, Receiver, ReceiverSettings, Webhook};
use peer_model::ids::ClusterId;
use peer_model::record::{Hlc, Key};
use std::collections::BTreeMap;

/// A receiver with its webhook in plaintext.
#[derive(Debug, Clone)]
pub struct ReceiverView {
    /// The settings.
    pub settings: ReceiverSettings,
    /// The URL and the secret.
    pub webhook: Webhook,
    /// The incidents that the leaders have recorded.
    pub incidents: Vec<Incident>,
    /// The version of that list, if there is one.
    pub version: Option<Hlc>,
}

/// What this node needs to decide which alerts it sends.
#[derive(Debug, Clone)]
pub struct AlertsView {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// This node's hostname.
    pub hostname: String,
    /// The receivers by name.
    pub receivers: BTreeMap<String, ReceiverView>,
    /// The active alerts that [a node sends by itself](Alert::is_local).
    pub local: Vec<Alert>,
    /// The other active alerts. `None` if this node cannot become the leader, or has no quorum and
    /// therefore a wrong view of the other nodes.
    pub shared: Option<Vec<Alert>>,
    /// True if this node is the leader, and has all committed entries.
    pub is_leader: bool,
    /// True if this node has the lowest id among the full nodes that it reaches.
    pub is_first_node: bool,
}

impl Query<'_> {
    /// Returns the receivers by name. A node without the cluster key, such as a worker, has none.
    pub fn receivers(&self) -> BTreeMap<String, ReceiverView> {
        let store = &self.cluster.store;
        let mut views = BTreeMap::new();

        for Receiver { settings, webhook } in store.receivers() {
            let name = &settings.name;
            let context = Receiver::seal_context(name);
            let Ok(webhook) = open_encoded(&context, webhook, self.cluster.keys.keyring()) else {
                continue;
            };

            let view = ReceiverView {
                settings: settings.clone(),
                webhook,
                incidents: store.incidents(name).to_vec(),
                version: store.index(&Key::Incidents(name.clone())),
            };
            views.insert(name.clone(), view);
        }

        views
    }

    /// Returns the input of this node's notifier, or `None` if the node has no receivers.
    pub fn alerts(&self) -> Option<AlertsView> {
        let cluster = self.cluster;
        let me = cluster.me();
        let receivers = self.receivers();
        if receivers.is_empty() {
            return None;
        }

        // Every voter follows the alerts, so that a change of the leader restarts no delay.
        let may_lead = cluster.lease.is_voter() && cluster.has_quorum();
        let leader = cluster.leader(self.now.mono).map(|(node, _)| node);

        // Any other node sends only its local alerts, which arise only if it has no leader or its
        // disk is failing.
        let conditions = if may_lead {
            self.conditions()
        } else if leader.is_none() || self.outbox.disk_error().is_some() {
            self.node_conditions()
        } else {
            Vec::new()
        };
        let (local, shared) = Alert::among(&conditions)
            .into_iter()
            .partition(Alert::is_local);

        Some(AlertsView {
            cluster: cluster.id,
            hostname: self.hostname(me),
            receivers,
            local,
            shared: may_lead.then_some(shared),
            is_leader: leader == Some(me) && cluster.log.is_leading(),
            is_first_node: cluster
                .members
                .reachable_full_nodes()
                .all(|node| node >= me),
        })
    }
}
