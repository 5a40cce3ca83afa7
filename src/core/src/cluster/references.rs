//! Resolution of a spec's references to secrets, configs and networks.

use peer_model::ids::{ClusterId, ObjectId};
use peer_model::object::{FileContent, FileRef, NetworkRef, Object, ObjectKind, ResolvedFile, ResolvedNetwork};
use peer_model::record::{Key, Value};
use peer_model::spec::ServiceSpec;
use peer_store::Store;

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
    pub fn resolve(&self, spec: &ServiceSpec, service: &str) -> Option<(Vec<ResolvedFile>, Vec<ResolvedNetwork>)> {
        let container = &spec.task.container;
        let files: Option<Vec<_>> = container.files.iter().map(|file| self.resolve_file(file)).collect();
        let networks: Option<Vec<_>> =
            container.networks.iter().map(|network| self.resolve_network(network, service)).collect();
        Some((files?, networks?))
    }

    /// Returns true if the spec refers to the object.
    pub fn refers_to(&self, spec: &ServiceSpec, kind: ObjectKind, id: ObjectId) -> bool {
        let container = &spec.task.container;
        match kind {
            ObjectKind::Network => container.networks.iter().any(|n| self.network_id(n) == id),
            kind => container.files.iter().any(|file| file.kind == kind && file.object == id),
        }
    }

    /// Finds a network by id or name.
    pub fn network(&self, reference: &NetworkRef) -> Option<&Object> {
        self.store.object(ObjectKind::Network, self.network_id(reference))
    }

    /// Returns true if the file's content is a template.
    pub fn is_template(&self, file: &FileRef) -> bool {
        let object = self.store.get(&Key::Object(file.kind, file.object));
        matches!(object, Some(Value::Object(object)) if object.is_template())
    }

    fn network_id(&self, reference: &NetworkRef) -> ObjectId {
        let by_name = ObjectId::from_name(self.cluster, ObjectKind::Network, &reference.target);
        match reference.target.parse() {
            Ok(id) if self.store.record(&Key::Object(ObjectKind::Network, by_name)).is_none() => id,
            _ => by_name,
        }
    }

    fn resolve_file(&self, file: &FileRef) -> Option<ResolvedFile> {
        let record = self.store.record(&Key::Object(file.kind, file.object))?;
        let content = match &record.value {
            Some(Value::Object(object)) if file.kind == ObjectKind::Secret => {
                FileContent::Encrypted(object.data.clone())
            }
            Some(Value::Object(object)) => FileContent::Plain(object.data.clone()),
            _ => FileContent::Removed,
        };
        Some(ResolvedFile { file: file.clone(), content, is_template: self.is_template(file) })
    }

    fn resolve_network(&self, reference: &NetworkRef, service: &str) -> Option<ResolvedNetwork> {
        let id = self.network_id(reference);
        let record = self.store.record(&Key::Object(ObjectKind::Network, id))?;
        let object = match &record.value {
            Some(Value::Object(object)) => Some(object),
            _ => None,
        };
        // As in Swarm, the aliases are the service's name and `tasks.<service>`.
        let mut aliases = vec![service.to_owned(), format!("tasks.{service}")];
        aliases.extend(reference.aliases.iter().filter(|alias| *alias != service).cloned());
        Some(ResolvedNetwork {
            id,
            name: object.map_or_else(|| reference.target.clone(), |o| o.name.clone()),
            spec_json: object.map(|o| o.spec_json.clone()),
            aliases,
        })
    }
}
