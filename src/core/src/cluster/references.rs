//! Resolution of a spec's references to secrets, configs and networks.

use super::StoreExt;
use peer_model::ids::{ClusterId, NodeId, ObjectId};
use peer_model::network::{Ipv4Net, OverlayAttachment, is_node_local};
use peer_model::object::{
    FileContent, FileRef, NetworkRef, Object, ObjectKind, ResolvedFile, ResolvedNetwork,
    secret_driver,
};
use peer_model::record::{Key, Value};
use peer_model::spec::ServiceSpec;
use peer_model::task::Task;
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

    /// Resolves a task's files and networks. Returns `None` until all of their records have
    /// arrived.
    pub fn resolve(
        &self,
        task: &Task,
        spec: &ServiceSpec,
        service: &str,
    ) -> Option<(Vec<ResolvedFile>, Vec<ResolvedNetwork>)> {
        let container = &spec.task.container;
        let files: Option<Vec<_>> = container
            .files
            .iter()
            .map(|file| self.resolve_file(file))
            .collect();
        let networks: Option<Vec<_>> = container
            .networks
            .iter()
            .map(|network| self.resolve_network(network, task, service))
            .collect();
        let mut networks = networks?;
        if networks.iter().any(|network| network.overlay.is_some()) {
            networks
                .iter_mut()
                .for_each(|network| network.aliases.clear());
        }
        Some((files?, networks))
    }

    /// Returns the secrets, configs and networks that a spec refers to.
    pub fn objects(self, spec: &'a ServiceSpec) -> impl Iterator<Item = (ObjectKind, ObjectId)> {
        let container = &spec.task.container;
        let networks = container
            .networks
            .iter()
            .map(move |network| (ObjectKind::Network, self.network_id(network)));
        container
            .files
            .iter()
            .map(|file| (file.kind, file.id.object()))
            .chain(networks)
    }

    /// Returns the keys of the records that [`Resolver::resolve`] can read for a task on `node`.
    pub fn inputs(&self, spec: &ServiceSpec, node: NodeId) -> Vec<Key> {
        let container = &spec.task.container;
        let mut keys: Vec<Key> = container
            .files
            .iter()
            .map(|file| Key::Object(file.kind, file.id.object()))
            .collect();
        for NetworkRef { target, .. } in &container.networks {
            let by_name = ObjectId::from_name(self.cluster, ObjectKind::Network, target);
            for id in [by_name].into_iter().chain(target.parse::<ObjectId>().ok()) {
                keys.extend([Key::Object(ObjectKind::Network, id), Key::Subnet(id)]);
            }
        }
        keys.extend((!container.networks.is_empty()).then_some(Key::NodeBlocks(node)));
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
        let overlays = spec
            .task
            .container
            .networks
            .iter()
            .filter(|n| self.node_local_network(n).is_none());
        for id in overlays.map(|reference| self.network_id(reference)) {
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
            *self.store.node_blocks(node)?.blocks.get(&network)?
        } else {
            None
        };
        self.attachment(network, block, address)
    }

    fn attachment(
        &self,
        network: ObjectId,
        block: Option<Ipv4Net>,
        address: Option<Ipv4Addr>,
    ) -> Option<OverlayAttachment> {
        let subnet = self.store.subnet(network)?;
        let is_valid = address.is_none_or(|address| subnet.prefix.contains(&address))
            && block.is_none_or(|block| subnet.prefix.contains(&block))
            && self
                .store
                .object(ObjectKind::Network, network)
                .is_none_or(|o| o.created == subnet.network_created);
        is_valid.then(|| OverlayAttachment {
            subnet: subnet.clone(),
            block,
            address,
        })
    }

    /// Returns the id of the network that a reference names.
    pub fn network_id(&self, reference: &NetworkRef) -> ObjectId {
        let by_name = ObjectId::from_name(self.cluster, ObjectKind::Network, &reference.target);
        match reference.target.parse() {
            Ok(id)
                if self
                    .store
                    .record(&Key::Object(ObjectKind::Network, by_name))
                    .is_none() =>
            {
                id
            }
            _ => by_name,
        }
    }

    fn resolve_file(&self, file: &FileRef) -> Option<ResolvedFile> {
        let record = self
            .store
            .record(&Key::Object(file.kind, file.id.object()))?;
        let content = match &record.value {
            Some(Value::Object(object)) => {
                match secret_driver(&object.spec_json).filter(|_| file.kind == ObjectKind::Secret) {
                    Some(driver) => FileContent::FromDriver(driver),
                    None if object.data.is_empty() => FileContent::Plain(Vec::new()),
                    None => FileContent::Encrypted(object.data.clone()),
                }
            }
            _ => FileContent::Removed,
        };
        Some(ResolvedFile {
            file: file.clone(),
            content,
            is_template: self.is_template(file),
        })
    }

    fn resolve_network(
        &self,
        reference: &NetworkRef,
        task: &Task,
        service: &str,
    ) -> Option<ResolvedNetwork> {
        let id = self.network_id(reference);
        let record = self.store.record(&Key::Object(ObjectKind::Network, id))?;
        let object = match &record.value {
            Some(Value::Object(object)) => Some(object),
            _ => None,
        };
        let node = task.node?;
        let has_router = self
            .store
            .description(node)
            .is_some_and(|d| d.network.available().is_some());
        let (overlay, aliases) = match task
            .addresses
            .get(&id)
            .filter(|_| has_router && object.is_some())
        {
            Some(address) => {
                // Only a leader allocates blocks, and a task with its own address needs none.
                let without_block = || {
                    self.attachment(id, None, Some(*address))
                        .filter(|_| task.is_provisional)
                };
                (
                    Some(
                        self.overlay(id, node, Some(*address))
                            .or_else(without_block)?,
                    ),
                    Vec::new(),
                )
            }
            None => {
                let aliases = reference
                    .aliases
                    .iter()
                    .map(String::as_str)
                    .filter(|alias| *alias != service);
                let names = [service].into_iter().chain(aliases);
                (
                    None,
                    names
                        .flat_map(|name| [name.to_owned(), format!("tasks.{name}")])
                        .collect(),
                )
            }
        };
        Some(ResolvedNetwork {
            id,
            name: object.map_or_else(|| reference.target.clone(), |o| o.name.clone()),
            spec_json: object.map(|o| o.spec_json.clone()),
            aliases,
            driver_options: reference.driver_options.clone(),
            overlay,
        })
    }
}
