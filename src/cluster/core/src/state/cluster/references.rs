//! Resolution of a spec's references to secrets, configs and networks.
//!
//! A spec's objects exist when its revision is committed, and every node applies the entries in
//! order. If a node has a revision but not one of its objects, that object was therefore removed.

use peer_api_types::VERSION_OF_LABEL;
use peer_model::ids::{ClusterId, NodeId, ObjectId};
use peer_model::networks::{Ipv4Net, OverlayAttachment, is_node_local};
use peer_model::record::{Key, Value};
use peer_model::secrets::{
    FileContent, FileRef, NetworkRef, Object, ObjectKind, ResolvedFile, ResolvedNetwork,
    secret_driver,
};
use peer_model::spec::{RouteFile, ServiceSpec};
use peer_model::stacks::ROTATED_LABEL;
use peer_model::tasks::Task;
use peer_store::Store;
use std::net::Ipv4Addr;

/// Looks up the objects that specs refer to.
#[derive(Clone, Copy)]
pub struct Resolver<'a> {
    cluster: ClusterId,
    store: &'a Store,
}

impl<'a> Resolver<'a> {
    /// Creates a resolver. The cluster's id is needed to derive an object's id from its name.
    pub fn new(cluster: ClusterId, store: &'a Store) -> Self {
        Self { cluster, store }
    }

    /// Resolves a task's files and networks. `service` is the name of its service. Returns `None`
    /// until the addresses of its networks have arrived.
    pub fn resolve(
        &self,
        task: &Task,
        spec: &ServiceSpec,
        service: &str,
    ) -> Option<(Vec<ResolvedFile>, Vec<ResolvedNetwork>)> {
        let container = &spec.task.container;
        let files = container
            .files
            .iter()
            .map(|file| self.resolve_file(file))
            .collect();
        let mut networks = container
            .networks
            .iter()
            .map(|network| self.resolve_network(network, task, service))
            .collect::<Option<Vec<_>>>()?;

        // On an overlay network, the engine's aliases would hide the cluster's DNS answers.
        let has_overlay = networks.iter().any(|network| network.overlay.is_some());

        // The task of a pre-start hook or a one-off command gets no aliases. Only those tasks and
        // the tasks of scheduled jobs have a `run`, so a `run` without a schedule identifies them.
        // The record of their internal job is not used, because it can be missing. `service` is
        // then the name of the service that they run for.
        let is_one_off = task.run.is_some() && spec.schedule.is_none();

        if has_overlay || is_one_off {
            for network in &mut networks {
                network.aliases.clear();
            }
        }

        Some((files, networks))
    }

    /// Returns the secrets, configs and networks that a spec refers to.
    pub fn objects(self, spec: &'a ServiceSpec) -> impl Iterator<Item = (ObjectKind, ObjectId)> {
        let container = &spec.task.container;
        let networks = container
            .networks
            .iter()
            .map(move |network| (ObjectKind::Network, self.network_id(network)));
        let route_files = spec
            .route_files()
            .filter_map(move |file| self.route_file(&file));

        container
            .files
            .iter()
            .map(|file| (file.kind, file.id.object()))
            .chain(networks)
            .chain(route_files.map(|object| (object.kind, object.id)))
    }

    /// Returns the version that a rule of a route uses: the latest that [replaces](replaces_file)
    /// the one that the rule names, or else that one.
    pub fn route_file(self, file: &RouteFile) -> Option<&'a Object> {
        let id = ObjectId::from_name(self.cluster, file.kind, &file.name);

        let later = self
            .store
            .objects(file.kind)
            .filter(|it| replaces_file(it, file));
        let latest = later.max_by_key(|object| split_suffix(&object.name).1);
        latest.or_else(|| self.store.object(file.kind, id))
    }

    /// Returns the keys of the records that [`Resolver::resolve`] can read for a task on `node`.
    pub fn inputs(&self, spec: &ServiceSpec, node: NodeId) -> Vec<Key> {
        let container = &spec.task.container;
        let mut keys: Vec<Key> = container
            .files
            .iter()
            .map(|file| Key::Object(file.kind, file.id.object()))
            .collect();

        // A reference is a name or an id, and `network_id` may select either.
        for NetworkRef { target, .. } in &container.networks {
            let by_name = ObjectId::from_name(self.cluster, ObjectKind::Network, target);
            keys.extend(network_keys(by_name));
            if let Ok(by_id) = target.parse() {
                keys.extend(network_keys(by_id));
            }
        }

        if !container.networks.is_empty() {
            keys.push(Key::NodeBlocks(node));
        }
        keys
    }

    /// Finds a network by id or name.
    pub fn network(&self, reference: &NetworkRef) -> Option<&Object> {
        self.store
            .object(ObjectKind::Network, self.network_id(reference))
    }

    /// Returns true if the file's content is a template.
    pub fn is_template(&self, file: &FileRef) -> bool {
        let object = self.store.get(&Key::Object(file.kind, file.id.object()));
        matches!(object, Some(Value::Object(object)) if object.is_template())
    }

    /// Returns the network that a reference names, if it is a node-local network.
    pub fn node_local_network(&self, reference: &NetworkRef) -> Option<&Object> {
        self.network(reference)
            .filter(|network| is_node_local(&network.spec_json))
    }

    /// Returns the ids of a spec's overlay networks, in the spec's order and without duplicates.
    pub fn overlay_ids(&self, spec: &ServiceSpec) -> Vec<ObjectId> {
        let mut ids = Vec::new();
        for reference in &spec.task.container.networks {
            if self.node_local_network(reference).is_some() {
                continue;
            }

            let id = self.network_id(reference);
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        ids
    }

    /// Returns how a container on `node` joins a network. `address` is a task's address. Returns
    /// `None` until the network's subnet, and the node's block if it needs one, have arrived.
    pub fn overlay(
        &self,
        network: ObjectId,
        node: NodeId,
        address: Option<Ipv4Addr>,
    ) -> Option<OverlayAttachment> {
        let is_attachable = self.store.subnet(network)?.attachable;
        let block = if is_attachable {
            // A missing entry has yet to arrive. An entry of `None` means that the node has no
            // block.
            *self.store.node_blocks(node)?.blocks.get(&network)?
        } else {
            None
        };
        self.attachment(network, block, address)
    }

    /// Combines a network's subnet with a node's block and a task's address. Returns `None` while
    /// these records do not agree, because only some of them have been updated.
    fn attachment(
        &self,
        network: ObjectId,
        block: Option<Ipv4Net>,
        address: Option<Ipv4Addr>,
    ) -> Option<OverlayAttachment> {
        let subnet = self.store.subnet(network)?;
        if address.is_some_and(|address| !subnet.prefix.contains(&address)) {
            return None;
        }
        if block.is_some_and(|block| !subnet.prefix.contains(&block)) {
            return None;
        }

        // The subnet may belong to a removed network of the same name.
        let object = self.store.object(ObjectKind::Network, network);
        if object.is_some_and(|object| object.created != subnet.network_created) {
            return None;
        }

        Some(OverlayAttachment {
            subnet: subnet.clone(),
            block,
            address,
        })
    }

    /// Returns the id of the network that a reference names. A name takes precedence over an id.
    pub fn network_id(&self, reference: &NetworkRef) -> ObjectId {
        let by_name = ObjectId::from_name(self.cluster, ObjectKind::Network, &reference.target);
        let Ok(by_id) = reference.target.parse() else {
            return by_name;
        };

        match self.store.object(ObjectKind::Network, by_name) {
            Some(_) => by_name,
            None => by_id,
        }
    }

    /// Looks up a secret or config.
    fn resolve_file(&self, file: &FileRef) -> ResolvedFile {
        let content = match self.store.object(file.kind, file.id.object()) {
            Some(object) => file_content(object, file.kind),
            None => FileContent::Removed,
        };

        ResolvedFile {
            file: file.clone(),
            content,
            is_template: self.is_template(file),
        }
    }

    /// Returns how a task joins a network. Returns `None` until the needed records have arrived.
    fn resolve_network(
        &self,
        reference: &NetworkRef,
        task: &Task,
        service: &str,
    ) -> Option<ResolvedNetwork> {
        let id = self.network_id(reference);
        let object = self.store.object(ObjectKind::Network, id);
        let node = task.node?;

        let mut network = ResolvedNetwork {
            id,
            name: object.map_or_else(|| reference.target.clone(), |object| object.name.clone()),
            spec_json: object.map(|object| object.spec_json.clone()),
            aliases: Vec::new(),
            driver_options: reference.driver_options.clone(),
            overlay: None,
        };

        // Without an address, or if its node is not in the cluster network (`has_router`), the task
        // joins a network of its own engine instead.
        match task.addresses.get(&id) {
            Some(address) if object.is_some() && self.has_router(node) => {
                network.overlay = Some(self.task_overlay(task, id, node, *address)?);
            }
            _ => network.aliases = engine_aliases(reference, service),
        }
        Some(network)
    }

    /// Returns true if the node takes part in the cluster network.
    fn has_router(&self, node: NodeId) -> bool {
        let description = self.store.description(node);
        description.is_some_and(|description| description.network.available().is_some())
    }

    /// Like [`Resolver::overlay`], but a provisional task does not wait for its node's block.
    fn task_overlay(
        &self,
        task: &Task,
        network: ObjectId,
        node: NodeId,
        address: Ipv4Addr,
    ) -> Option<OverlayAttachment> {
        let overlay = self.overlay(network, node, Some(address));

        // Only a leader allocates blocks, and a task with its own address needs none.
        if overlay.is_none() && task.is_provisional {
            return self.attachment(network, None, Some(address));
        }

        overlay
    }
}

/// Returns true if a rule uses `object` in place of the version that it names. An error page
/// follows `peer config update`. Users follow every new version, so that no rollback restores a
/// password.
pub fn replaces_file(object: &Object, file: &RouteFile) -> bool {
    let (base, number) = split_suffix(&file.name);
    let is_version = object
        .labels
        .get(VERSION_OF_LABEL)
        .is_some_and(|it| it == base);
    if object.kind != file.kind || !is_version || split_suffix(&object.name).1 <= number {
        return false;
    }

    file.kind == ObjectKind::Secret || object.labels.contains_key(ROTATED_LABEL)
}

/// Returns the keys of a network's record and of its subnet.
fn network_keys(id: ObjectId) -> [Key; 2] {
    [Key::Object(ObjectKind::Network, id), Key::Subnet(id)]
}

/// Returns where the content of a secret or config comes from.
fn file_content(object: &Object, kind: ObjectKind) -> FileContent {
    if kind == ObjectKind::Secret
        && let Some(driver) = secret_driver(&object.spec_json)
    {
        return FileContent::FromDriver(driver);
    }

    // Empty content is stored without encryption.
    if object.data.is_empty() {
        return FileContent::Plain(Vec::new());
    }

    FileContent::Encrypted(object.data.clone())
}

/// Returns the names under which the engine's own DNS server must resolve a task: the service's
/// name and its aliases, each also with the prefix `tasks.`.
fn engine_aliases(reference: &NetworkRef, service: &str) -> Vec<String> {
    let aliases = reference
        .aliases
        .iter()
        .map(String::as_str)
        .filter(|alias| *alias != service);

    std::iter::once(service)
        .chain(aliases)
        .flat_map(|name| [name.to_owned(), format!("tasks.{name}")])
        .collect()
}

/// Splits a name such as `key.v3` into `key` and 3. A name without a suffix has the number 1.
pub fn split_suffix(name: &str) -> (&str, u32) {
    let split = name.rsplit_once(".v");
    let numbered = split.and_then(|(base, number)| Some((base, number.parse().ok()?)));
    numbered.unwrap_or((name, 1))
}
