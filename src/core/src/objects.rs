//! Secrets, configs and networks: operator requests, and resolving a task's references to them.
//!
//! An object cannot be removed while a service uses it. A service cannot refer to an object that
//! does not exist.

use super::io::RequestError;
use super::requests::ValidatedWrite;
use super::view::ObjectView;
use super::*;
use peer_model::ids::ObjectId;
use peer_model::object::{
    FileContent, FileRef, NetworkRef, Object, ObjectKind, PlannedFile, PlannedNetwork, parse_object_meta,
};
use peer_model::record::Hlc;

/// The extra bytes allowed for the encryption overhead of a secret.
const ENCRYPTION_OVERHEAD: usize = 64;

impl Core {
    /// Returns all objects of one kind.
    pub(super) fn objects(&self, kind: ObjectKind) -> Vec<ObjectView> {
        self.store.objects(kind).map(|object| self.object_view(object)).collect()
    }

    fn object_view(&self, object: &Object) -> ObjectView {
        let index = self.store.index(&Key::Object(object.kind, object.id)).unwrap_or_default();
        ObjectView { object: object.clone(), index }
    }

    pub(super) fn create_object(
        &mut self,
        kind: ObjectKind,
        spec_json: String,
        data: Vec<u8>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        Ok(write_object(self.new_object(kind, spec_json, data, now)?))
    }

    /// See [`Request::RotateObject`](super::io::Request::RotateObject).
    pub(super) fn rotate_object(
        &mut self,
        kind: ObjectKind,
        old: &BTreeSet<ObjectId>,
        spec_json: String,
        data: Vec<u8>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        for id in old {
            self.find_object(kind, *id)?;
        }
        let object = self.new_object(kind, spec_json, data, now)?;
        let (changes, warnings) = self.switch_services_to_object(old, &object, now)?;
        Ok(write_object(object).with(changes, warnings))
    }

    fn new_object(&self, kind: ObjectKind, spec_json: String, data: Vec<u8>, now: Now) -> Result<Object, RequestError> {
        let heading = parse_object_meta(&spec_json)?;
        check_size(kind, &spec_json, &data)?;
        let id = ObjectId::from_name(self.cluster, kind, &heading.name);
        if self.store.object(kind, id).is_some() {
            return Err(RequestError::already_exists(kind, &heading.name));
        }
        Ok(Object {
            id,
            kind,
            name: heading.name,
            labels: heading.labels,
            spec_json,
            data,
            created: now.wall,
            updated: now.wall,
        })
    }

    pub(super) fn update_object(
        &mut self,
        kind: ObjectKind,
        id: ObjectId,
        version: Option<Hlc>,
        spec_json: String,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let old = self.find_object(kind, id)?;
        if version.is_some() && version != self.store.index(&Key::Object(kind, id)) {
            return Err(RequestError::OutOfSequence);
        }
        let heading = parse_object_meta(&spec_json)?;
        if heading.name != old.name {
            return Err(RequestError::ObjectRenamed);
        }
        check_size(kind, &spec_json, &old.data)?;
        Ok(write_object(Object { labels: heading.labels, spec_json, updated: now.wall, ..old }))
    }

    pub(super) fn remove_object(&mut self, kind: ObjectKind, id: ObjectId) -> Result<ValidatedWrite, RequestError> {
        let object = self.find_object(kind, id)?;
        let users = self.services_using(&object);
        if !users.is_empty() {
            return Err(RequestError::ObjectInUse { kind, name: object.name, services: users });
        }
        Ok(ValidatedWrite::new(id, Key::Object(kind, id), vec![(Key::Object(kind, id), None)]))
    }

    fn find_object(&self, kind: ObjectKind, id: ObjectId) -> Result<Object, RequestError> {
        let object = self.store.object(kind, id).cloned();
        object.ok_or_else(|| RequestError::not_found(kind, id))
    }

    /// Returns the names of the services that use the object or may need it to restart a task.
    fn services_using(&mut self, object: &Object) -> Vec<String> {
        let mut users = Vec::new();
        let services: Vec<_> = self.store.services().cloned().collect();
        for service in services {
            let live_tasks = self.store.tasks().filter(|t| t.service == service.id && t.desired.is_live());
            let mut revisions: BTreeSet<RevisionId> = live_tasks.map(|t| t.revision).collect();
            revisions.extend([service.current, self.effective_revision(&service)]);
            // A failing rollout would return to this revision.
            let rollout = self.store.rollout(service.id).filter(|r| r.to == service.current);
            revisions.extend(rollout.filter(|r| r.state.is_active() || r.state.is_paused()).and_then(|r| r.from));
            let specs: Vec<_> = revisions.into_iter().filter_map(|id| self.spec(service.id, id)).collect();
            if specs.iter().any(|spec| self.refers_to(spec, object.kind, object.id)) {
                users.push(service.name);
            }
        }
        users
    }

    /// Checks that every object in the spec exists. `created` is an object that is part of the same
    /// write.
    pub(super) fn check_references(&self, spec: &ServiceSpec, created: Option<ObjectId>) -> Result<(), RequestError> {
        for file in &spec.task.container.files {
            if created != Some(file.object) && self.store.object(file.kind, file.object).is_none() {
                return Err(RequestError::ReferenceNotFound {
                    kind: file.kind,
                    name: file.name.clone(),
                    id: file.object,
                });
            }
        }
        for network in &spec.task.container.networks {
            if self.network(network).is_none() {
                return Err(RequestError::not_found(ObjectKind::Network, &network.target));
            }
        }
        Ok(())
    }

    /// Finds a network by id or name.
    fn network(&self, reference: &NetworkRef) -> Option<&Object> {
        self.store.object(ObjectKind::Network, self.network_id(reference))
    }

    fn network_id(&self, reference: &NetworkRef) -> ObjectId {
        let by_name = ObjectId::from_name(self.cluster, ObjectKind::Network, &reference.target);
        match reference.target.parse() {
            Ok(id) if self.store.record(&Key::Object(ObjectKind::Network, by_name)).is_none() => id,
            _ => by_name,
        }
    }

    /// Resolves a task's files and networks. Returns `None` while any of their records has not
    /// arrived.
    pub(super) fn resolve_references(
        &self,
        spec: &ServiceSpec,
        service: &str,
    ) -> Option<(Vec<PlannedFile>, Vec<PlannedNetwork>)> {
        let container = &spec.task.container;
        let files: Option<Vec<_>> = container.files.iter().map(|file| self.planned_file(file)).collect();
        let networks: Option<Vec<_>> =
            container.networks.iter().map(|network| self.planned_network(network, service)).collect();
        Some((files?, networks?))
    }

    fn planned_file(&self, file: &FileRef) -> Option<PlannedFile> {
        let record = self.store.record(&Key::Object(file.kind, file.object))?;
        let content = match &record.value {
            Some(Value::Object(object)) if file.kind == ObjectKind::Secret => {
                FileContent::Encrypted(object.data.clone())
            }
            Some(Value::Object(object)) => FileContent::Plain(object.data.clone()),
            _ => FileContent::Removed,
        };
        Some(PlannedFile { file: file.clone(), content, is_template: self.is_template(file) })
    }

    pub(super) fn is_template(&self, file: &FileRef) -> bool {
        let object = self.store.get(&Key::Object(file.kind, file.object));
        matches!(object, Some(Value::Object(object)) if object.is_template())
    }

    fn planned_network(&self, reference: &NetworkRef, service: &str) -> Option<PlannedNetwork> {
        let id = self.network_id(reference);
        let record = self.store.record(&Key::Object(ObjectKind::Network, id))?;
        let object = match &record.value {
            Some(Value::Object(object)) => Some(object),
            _ => None,
        };
        // As in Swarm, the aliases are the service's name and `tasks.<service>`.
        let mut aliases = vec![service.to_owned(), format!("tasks.{service}")];
        aliases.extend(reference.aliases.iter().filter(|alias| *alias != service).cloned());
        Some(PlannedNetwork {
            id,
            name: object.map_or_else(|| reference.target.clone(), |o| o.name.clone()),
            spec_json: object.map(|o| o.spec_json.clone()),
            aliases,
        })
    }

    /// Updates the local tasks that refer to an object after it was created, changed or removed.
    pub(super) fn on_object_changed(&mut self, kind: ObjectKind, id: ObjectId, now: Now) {
        let local_tasks: Vec<_> =
            self.store.tasks().filter(|t| t.node == Some(self.me) && t.desired.is_live()).cloned().collect();
        for task in local_tasks {
            if self.spec(task.service, task.revision).is_some_and(|spec| self.refers_to(&spec, kind, id)) {
                self.assign(task.id, now);
            }
        }
    }

    fn refers_to(&self, spec: &ServiceSpec, kind: ObjectKind, id: ObjectId) -> bool {
        let container = &spec.task.container;
        match kind {
            ObjectKind::Network => container.networks.iter().any(|n| self.network_id(n) == id),
            kind => container.files.iter().any(|file| file.kind == kind && file.object == id),
        }
    }
}

fn check_size(kind: ObjectKind, spec_json: &str, data: &[u8]) -> Result<(), RequestError> {
    if data.len() > kind.max_bytes() + ENCRYPTION_OVERHEAD {
        return Err(RequestError::DataTooLarge(kind));
    }
    let max_spec_bytes = limits::MAX_CONFIG_BYTES - data.len().min(limits::MAX_CONFIG_BYTES) + 32 * 1024;
    if spec_json.len() > max_spec_bytes {
        return Err(RequestError::LabelsTooLarge { kind, bytes: spec_json.len() });
    }
    Ok(())
}

fn write_object(object: Object) -> ValidatedWrite {
    let key = Key::Object(object.kind, object.id);
    ValidatedWrite::new(object.id, key.clone(), vec![(key, Some(Value::Object(object)))])
}
