//! Secrets, configs and networks: operator requests, and resolving a task's references to them.
//!
//! An object cannot be removed while a service uses it. A service cannot refer to an object that
//! does not exist.

use super::io::Refused;
use super::requests::Decision;
use super::view::ObjectView;
use super::*;
use peer_model::ids::ObjectId;
use peer_model::object::{Content, FileRef, NetworkRef, Object, ObjectKind, PlannedFile, PlannedNetwork, heading};
use peer_model::record::Hlc;

/// The extra bytes allowed for the encryption overhead of a secret.
const SEAL_ALLOWANCE: usize = 64;

/// Returns Docker's error for a duplicate name.
pub(super) fn object_exists(kind: ObjectKind, name: &str) -> Refused {
    Refused::Conflict(match kind {
        ObjectKind::Network => format!("network with name {name} already exists"),
        _ => format!("rpc error: code = AlreadyExists desc = {} {name} already exists", kind.as_str()),
    })
}

impl Core {
    /// Returns all objects of one kind.
    pub fn objects(&self, kind: ObjectKind) -> Vec<ObjectView> {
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
    ) -> Result<Decision, Refused> {
        Ok(put(self.new_object(kind, spec_json, data, now)?))
    }

    /// See [`Request::RotateObject`](super::io::Request::RotateObject).
    pub(super) fn renew_object(
        &mut self,
        kind: ObjectKind,
        old: &BTreeSet<ObjectId>,
        spec_json: String,
        data: Vec<u8>,
        now: Now,
    ) -> Result<Decision, Refused> {
        for id in old {
            self.object_at(kind, *id)?;
        }
        let object = self.new_object(kind, spec_json, data, now)?;
        let (changes, warnings) = self.move_services(old, &object, now)?;
        Ok(put(object).with(changes, warnings))
    }

    fn new_object(&self, kind: ObjectKind, spec_json: String, data: Vec<u8>, now: Now) -> Result<Object, Refused> {
        let heading = heading(&spec_json).map_err(Refused::Invalid)?;
        check_size(kind, &spec_json, &data)?;
        let id = ObjectId::of_name(self.cluster, kind, &heading.name);
        if self.store.object(kind, id).is_some() {
            return Err(object_exists(kind, &heading.name));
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
    ) -> Result<Decision, Refused> {
        let old = self.object_at(kind, id)?;
        if version.is_some() && version != self.store.index(&Key::Object(kind, id)) {
            return Err(Refused::OutOfSequence);
        }
        let heading = heading(&spec_json).map_err(Refused::Invalid)?;
        if heading.name != old.name {
            return Err(Refused::Invalid("Name: only updates to Labels are allowed".to_owned()));
        }
        check_size(kind, &spec_json, &old.data)?;
        Ok(put(Object { labels: heading.labels, spec_json, updated: now.wall, ..old }))
    }

    pub(super) fn remove_object(&mut self, kind: ObjectKind, id: ObjectId) -> Result<Decision, Refused> {
        let object = self.object_at(kind, id)?;
        let users = self.users(&object);
        if !users.is_empty() {
            let (what, name) = (kind.as_str(), &object.name);
            let (noun, names) = (if users.len() == 1 { "service" } else { "services" }, users.join(", "));
            let text = format!("{what} '{name}' is in use by the following {noun}: {names}");
            return Err(Refused::Invalid(text));
        }
        Ok(Decision::new(id, Key::Object(kind, id), vec![(Key::Object(kind, id), None)]))
    }

    fn object_at(&self, kind: ObjectKind, id: ObjectId) -> Result<Object, Refused> {
        let found = self.store.object(kind, id).cloned();
        found.ok_or_else(|| Refused::NotFound(format!("{} {id} not found", kind.as_str())))
    }

    /// Returns the names of the services that use the object or may need it to restart a task.
    fn users(&mut self, object: &Object) -> Vec<String> {
        let mut users = Vec::new();
        let services: Vec<_> = self.store.services().cloned().collect();
        for service in services {
            let of_tasks = self.store.tasks().filter(|t| t.service == service.id && t.desired.is_live());
            let mut revisions: BTreeSet<RevisionId> = of_tasks.map(|t| t.revision).collect();
            revisions.extend([service.current, self.effective_revision(&service)]);
            // A failing rollout would return to this revision.
            let rollout = self.store.rollout(service.id).filter(|r| r.to == service.current);
            revisions.extend(rollout.filter(|r| r.state.is_active() || r.state.is_paused()).and_then(|r| r.from));
            let specs: Vec<_> = revisions.into_iter().filter_map(|id| self.spec(service.id, id)).collect();
            if specs.iter().any(|spec| self.refers(spec, object.kind, object.id)) {
                users.push(service.name);
            }
        }
        users
    }

    /// Checks that every object in the spec exists. `created` is an object that is part of the same
    /// write.
    pub(super) fn check_references(&self, spec: &ServiceSpec, made: Option<ObjectId>) -> Result<(), Refused> {
        for file in &spec.task.container.files {
            if made != Some(file.object) && self.store.object(file.kind, file.object).is_none() {
                let (key, what) = match file.kind {
                    ObjectKind::Config => ("Configs", "config"),
                    _ => ("Secrets", "secret"),
                };
                return Err(Refused::Invalid(format!(
                    "TaskTemplate.ContainerSpec.{key}: {what} {} ({}) not found",
                    file.name, file.object
                )));
            }
        }
        for network in &spec.task.container.networks {
            if self.network(network).is_none() {
                return Err(Refused::NotFound(format!("network {} not found", network.target)));
            }
        }
        Ok(())
    }

    /// Finds a network by id or name.
    fn network(&self, wanted: &NetworkRef) -> Option<&Object> {
        self.store.object(ObjectKind::Network, self.network_id(wanted))
    }

    fn network_id(&self, wanted: &NetworkRef) -> ObjectId {
        let by_name = ObjectId::of_name(self.cluster, ObjectKind::Network, &wanted.target);
        match wanted.target.parse() {
            Ok(id) if self.store.record(&Key::Object(ObjectKind::Network, by_name)).is_none() => id,
            _ => by_name,
        }
    }

    /// Resolves a task's files and networks. Returns `None` while any of their records has not
    /// arrived.
    pub(super) fn referred(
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
            Some(Value::Object(object)) if file.kind == ObjectKind::Secret => Content::Sealed(object.data.clone()),
            Some(Value::Object(object)) => Content::Plain(object.data.clone()),
            _ => Content::Gone,
        };
        Some(PlannedFile { file: file.clone(), content, is_template: self.is_template(file) })
    }

    pub(super) fn is_template(&self, file: &FileRef) -> bool {
        let object = self.store.get(&Key::Object(file.kind, file.object));
        matches!(object, Some(Value::Object(object)) if object.is_template())
    }

    fn planned_network(&self, wanted: &NetworkRef, service: &str) -> Option<PlannedNetwork> {
        let id = self.network_id(wanted);
        let record = self.store.record(&Key::Object(ObjectKind::Network, id))?;
        let object = match &record.value {
            Some(Value::Object(object)) => Some(object),
            _ => None,
        };
        // As in Swarm, the aliases are the service's name and `tasks.<service>`.
        let mut aliases = vec![service.to_owned(), format!("tasks.{service}")];
        aliases.extend(wanted.aliases.iter().filter(|alias| *alias != service).cloned());
        Some(PlannedNetwork {
            id,
            name: object.map_or_else(|| wanted.target.clone(), |o| o.name.clone()),
            spec_json: object.map(|o| o.spec_json.clone()),
            aliases,
        })
    }

    /// Updates the local tasks that refer to an object after it was created, changed or removed.
    pub(super) fn on_object(&mut self, kind: ObjectKind, id: ObjectId, now: Now) {
        let mine: Vec<_> =
            self.store.tasks().filter(|t| t.node == Some(self.me) && t.desired.is_live()).cloned().collect();
        for task in mine {
            if self.spec(task.service, task.revision).is_some_and(|spec| self.refers(&spec, kind, id)) {
                self.assign(task.id, now);
            }
        }
    }

    fn refers(&self, spec: &ServiceSpec, kind: ObjectKind, id: ObjectId) -> bool {
        let container = &spec.task.container;
        match kind {
            ObjectKind::Network => container.networks.iter().any(|n| self.network_id(n) == id),
            kind => container.files.iter().any(|file| file.kind == kind && file.object == id),
        }
    }
}

fn check_size(kind: ObjectKind, spec_json: &str, data: &[u8]) -> Result<(), Refused> {
    let what = kind.as_str();
    if data.len() > kind.max_bytes() + SEAL_ALLOWANCE {
        return Err(Refused::Invalid(format!("{what} data must be at most {} bytes", kind.max_bytes())));
    }
    let room = limits::MAX_CONFIG_BYTES - data.len().min(limits::MAX_CONFIG_BYTES) + 32 * 1024;
    if spec_json.len() > room {
        return Err(Refused::Invalid(format!("the {what}'s labels are too large ({} bytes)", spec_json.len())));
    }
    Ok(())
}

fn put(object: Object) -> Decision {
    let key = Key::Object(object.kind, object.id);
    Decision::new(object.id, key.clone(), vec![(key, Some(Value::Object(object)))])
}
