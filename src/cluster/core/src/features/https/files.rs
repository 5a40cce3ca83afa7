//! The secrets and configs that the rules of routes need, which every node's proxy reads.
//!
//! A full node opens them with the cluster key. A worker requests their
//! [data keys](crate::features::trust::sealing).
//!
//! Invariant: a worker gets a key only for a route whose requests it can read anyway.

use super::key_holders::KeyAccess;
use crate::features::trust::key_requests::KeyRequests;
use crate::features::trust::sealing::{object_context, open_content};
use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use crate::state::outbox::Outbox;
use peer_crypto::{data_key_id, open_with};
use peer_model::ids::{NodeId, ObjectId, ServiceId};
use peer_model::limits::MAX_REQUESTED_CERTIFICATES;
use peer_model::record::Key;
use peer_model::secrets::{Object, ObjectKind};
use peer_model::spec::{PlainHttp, Route, RouteFile, ServiceSpec};
use peer_model::time::MonoTime;
use peer_model::trust::sealed::{DataKey, DataKeyId};
use peer_model::wire::message::Message;
use peer_routing::FileContent;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Keeps [`peer_routing::RouteTable::files`] current.
#[derive(Default)]
pub struct RouteFiles {
    /// The latest known spec of each service whose routes need a file.
    users: BTreeMap<ServiceId, Arc<ServiceSpec>>,
    is_dirty: bool,
    /// The content of the files in the table, by their data keys.
    opened: BTreeMap<DataKeyId, FileContent>,
    /// The objects that the table needs, but that this node cannot open.
    missing: BTreeMap<DataKeyId, (ObjectKind, ObjectId)>,
    /// The data keys for `missing` that have arrived since the last table.
    received: BTreeMap<DataKeyId, DataKey>,
    requests: KeyRequests,
}

impl RouteFiles {
    /// Returns when [`Self::step`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        (!self.missing.is_empty()).then(|| self.requests.deadline())
    }

    /// Marks the files as outdated if they depend on this record.
    pub fn record_changed(&mut self, key: &Key, cluster: &ClusterState) {
        if let Key::Service(id) | Key::Revision(id, _) = *key {
            return self.update_user(id, cluster);
        }
        if self.users.is_empty() {
            return;
        }

        self.is_dirty |= match key {
            Key::Object(..) | Key::EdgeSettings => true,
            Key::NodeSpec(node) | Key::Admission(node) => *node == cluster.me(),
            _ => cluster.keys.depends_on(key),
        };
    }

    fn update_user(&mut self, id: ServiceId, cluster: &ClusterState) {
        let spec = cluster.specs.current(id, &cluster.store);

        // The earlier routes are served until the spec arrives.
        if spec.is_none() && cluster.store.service(id).is_some() {
            return;
        }

        self.is_dirty |= self.users.remove(&id).is_some();
        if let Some(spec) = spec.filter(|spec| spec.route_files().next().is_some()) {
            self.users.insert(id, spec.clone());
            self.is_dirty = true;
        }
    }

    /// Takes the keys that this node is waiting for from a full node's response.
    pub fn add_data_keys(&mut self, keys: &[DataKey]) {
        for key in keys.iter().filter(|key| self.missing.contains_key(&key.id)) {
            self.received.insert(key.id, key.clone());
            self.is_dirty = true;
        }
    }

    /// Requests the missing keys if that is due. Returns the files if they may have changed.
    pub fn step(
        &mut self,
        cluster: &ClusterState,
        outbox: &mut Outbox,
        now: MonoTime,
    ) -> Option<BTreeMap<RouteFile, FileContent>> {
        let mut files = None;
        if std::mem::take(&mut self.is_dirty) {
            files = Some(self.open_all(cluster, now));
        }

        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.request_keys(cluster, outbox, now);
        }
        files
    }

    /// Opens the files of the routes that this node serves, and forgets all others.
    fn open_all(
        &mut self,
        cluster: &ClusterState,
        now: MonoTime,
    ) -> BTreeMap<RouteFile, FileContent> {
        let routes = self.users.values().flat_map(|spec| &spec.routes);
        let wanted = files_for(cluster.me(), routes, cluster);
        let was_missing = std::mem::take(&mut self.missing);

        let mut files = BTreeMap::new();
        let mut opened = BTreeMap::new();
        for (file, object) in wanted {
            // Empty content is stored without a key.
            let Ok(id) = data_key_id(&object.data) else {
                files.insert(file, FileContent(Arc::default()));
                continue;
            };

            if let Some(content) = self.open(id, object, cluster) {
                opened.insert(id, content.clone());
                files.insert(file, content);
                continue;
            }

            self.missing.insert(id, (object.kind, object.id));
            if !was_missing.contains_key(&id) {
                self.requests.restart(now);
            }
        }

        self.opened = opened;
        self.received.clear();
        files
    }

    fn open(&self, id: DataKeyId, object: &Object, cluster: &ClusterState) -> Option<FileContent> {
        if let Some(content) = self.opened.get(&id) {
            return Some(content.clone());
        }

        let content = match self.received.get(&id) {
            Some(key) => open_with(key, &object_context(object.kind, object.id), &object.data),
            None => open_content(object, cluster.keys.keyring()),
        };
        Some(FileContent(content.ok()?.into()))
    }

    fn request_keys(&mut self, cluster: &ClusterState, outbox: &mut Outbox, now: MonoTime) {
        let Some(node) = self.requests.next_recipient(cluster, now) else {
            return;
        };

        let missing = Vec::from_iter(self.missing.values().copied());
        for objects in missing.chunks(MAX_REQUESTED_CERTIFICATES) {
            let objects = objects.to_vec();
            cluster
                .members
                .send(node, &Message::RouteKeyRequest { objects }, outbox);
        }
    }
}

/// Returns the files of those `routes` whose requests `node` can read, each with its object.
fn files_for<'a>(
    node: NodeId,
    routes: impl Iterator<Item = &'a Route>,
    cluster: &ClusterState,
) -> BTreeMap<RouteFile, &Object> {
    // Without the keys of certificates, a worker reads only plain HTTP. A trusted proxy may use
    // that for every route.
    let has_keys = KeyAccess::of(node, cluster) != KeyAccess::None;
    let reads_all = has_keys || !cluster.store.edge_settings().trusted_proxies.is_empty();
    let readable = routes.filter(|route| reads_all || route.http == PlainHttp::Allow);

    let resolver = Resolver::new(cluster.id, &cluster.store);
    let files = BTreeSet::from_iter(readable.flat_map(|route| route.rules.files()));
    files
        .into_iter()
        .filter_map(|file| Some((file.clone(), resolver.route_file(&file)?)))
        .collect()
}

/// Returns the data keys of those `objects` that `node` may open. Only this node's own records
/// decide that.
pub fn data_keys_for(
    node: NodeId,
    objects: &[(ObjectKind, ObjectId)],
    cluster: &ClusterState,
) -> Vec<DataKey> {
    // Without its admission record, a node's role is unknown, and would default to a full node.
    if cluster.store.admission(node).is_none() || cluster.members.is_removed(node) {
        return Vec::new();
    }

    let requested = BTreeSet::from_iter(objects.iter().take(MAX_REQUESTED_CERTIFICATES));
    let routes = cluster
        .specs
        .all_routes(&cluster.store)
        .map(|(_, route)| route);
    let keyring = cluster.keys.keyring();

    let mut keys = Vec::new();
    for object in files_for(node, routes, cluster).into_values() {
        if requested.contains(&(object.kind, object.id)) {
            let context = object_context(object.kind, object.id);
            keys.extend(keyring.data_key(&context, &object.data));
        }
    }
    keys
}
