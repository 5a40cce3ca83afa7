//! The versions of secrets and configs, and the completion of a spec's references.
//!
//! The content of an object never changes. New content is another object, its next *version*. The
//! versions are named `NAME`, `NAME.v2` and so on. A *rotation* is a version that an operator has
//! created with `peer secret update` or `peer config update`. A release gives its services the
//! version that it has selected, or else the latest rotation after that one.

use crate::features::stacks::draft::Draft;
use crate::state::cluster::ClusterState;
use crate::state::cluster::references::split_suffix;
use crate::state::io::{RequestError, StackError};
use peer_api_types::{DependencyCondition, ServiceSpec, VERSION_OF_LABEL};
use peer_model::ids::{ObjectId, PublicId};
use peer_model::secrets::{Object, ObjectKind};
use peer_model::spec::Route;
use peer_model::stacks::{ROTATED_LABEL, Release};
use std::collections::{BTreeMap, BTreeSet};

/// The type of a secret or config, and a name.
pub type ObjectName = (ObjectKind, String);

/// One version of a secret or config.
#[derive(Clone)]
pub struct Version {
    pub id: ObjectId,
    public_id: PublicId,
    pub name: String,
    pub is_rotation: bool,
}

/// Indexes that keep the cost of a release linear in its size.
pub struct Lookups {
    /// The versions by their numbers, for each name without a suffix.
    versions: BTreeMap<ObjectName, BTreeMap<u32, Version>>,
    /// The name without a suffix and the number, for the full name of each version.
    numbers: BTreeMap<ObjectName, (String, u32)>,
    /// The version that the release has selected for each name in its manifest.
    pub selected: BTreeMap<ObjectName, String>,
    /// The names of the networks by their public ids.
    pub network_names: BTreeMap<String, String>,
    /// The keys of the manifest's services that another one needs to complete.
    pub must_complete: BTreeSet<String>,
}

impl Lookups {
    pub fn new(release: &Release, draft: &Draft, cluster: &ClusterState) -> Self {
        let manifest = &draft.manifest;
        let store = &cluster.store;

        let objects = manifest.objects.iter();
        let names = objects.map(|object| (ObjectKind::from(object.kind), object.name.clone()));
        let dependencies = manifest.services.iter().flat_map(|it| &it.depends_on);
        let completions =
            dependencies.filter(|(_, it)| it.condition == DependencyCondition::Completed);

        let mut lookups = Self {
            versions: BTreeMap::new(),
            numbers: BTreeMap::new(),
            selected: names.zip(release.versions.iter().cloned()).collect(),
            network_names: BTreeMap::new(),
            must_complete: completions.map(|(key, _)| key.clone()).collect(),
        };
        for kind in [ObjectKind::Secret, ObjectKind::Config, ObjectKind::Network] {
            for object in store.objects(kind) {
                lookups.add(object);
            }
        }
        lookups
    }

    /// Adds a secret, config or network.
    pub fn add(&mut self, object: &Object) {
        if object.kind == ObjectKind::Network {
            let id = object.public_id().to_string();
            self.network_names.insert(id, object.name.clone());
            return;
        }

        let base = object.labels.get(VERSION_OF_LABEL).unwrap_or(&object.name);
        let suffix = object.name.strip_prefix(base).unwrap_or_default();
        let number = split_suffix(suffix).1;

        let version = Version {
            id: object.id,
            public_id: object.public_id(),
            name: object.name.clone(),
            is_rotation: object.labels.contains_key(ROTATED_LABEL),
        };
        let versions = self.versions.entry((object.kind, base.clone()));
        versions.or_default().insert(number, version);

        let name = (object.kind, object.name.clone());
        self.numbers.insert(name, (base.clone(), number));
    }

    /// Returns the versions of a name without a suffix, oldest first.
    pub fn versions_of(&self, name: &ObjectName) -> Vec<Version> {
        let versions = self.versions.get(name).into_iter();
        versions.flat_map(BTreeMap::values).cloned().collect()
    }

    /// Returns the name for a new version that no object has.
    pub fn next_name(&self, name: &ObjectName) -> String {
        let (kind, base) = name;
        let last = self.versions.get(name).and_then(BTreeMap::last_key_value);
        let Some((last, _)) = last else {
            return base.clone();
        };

        (u64::from(*last) + 1..)
            .map(|number| format!("{base}.v{number}"))
            .find(|next| !self.numbers.contains_key(&(*kind, next.clone())))
            .unwrap_or_default()
    }

    /// Returns the latest rotation after the version with this full name, or else that version.
    /// Returns `None` if that version was removed and no rotation follows it.
    pub fn follow_rotations(&self, kind: ObjectKind, version: &str) -> Option<&Version> {
        let (base, number) = match self.numbers.get(&(kind, version.to_owned())) {
            Some((base, number)) => (base.as_str(), *number),
            None => split_suffix(version),
        };

        let versions = self.versions.get(&(kind, base.to_owned()))?;
        let mut later = versions.range(number..).rev().map(|(_, version)| version);
        later.find(|it| it.is_rotation).or(versions.get(&number))
    }

    /// Gives the references of `spec` the ids of its secrets, configs and networks.
    pub fn resolve(
        &self,
        spec: &mut ServiceSpec,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        let container = spec.container_mut();
        let secrets = container.secrets.iter_mut().flatten();
        let secrets = secrets.map(|it| (ObjectKind::Secret, &mut it.id, &mut it.name));
        let configs = container.configs.iter_mut().flatten();
        let configs = configs.map(|it| (ObjectKind::Config, &mut it.id, &mut it.name));

        // A credential spec refers to its config by one text: a name at first, and then an id.
        let privileges = container.privileges.as_mut();
        let credentials = privileges.and_then(|it| it.credential_spec.as_mut()?.get_mut("Config"));
        let mut credentials = credentials.filter(|text| !text.is_empty());

        for (kind, id, name) in secrets.chain(configs) {
            let version = self.version_for(kind, name.as_deref().unwrap_or_default())?;
            let public_id = version.public_id.to_string();

            if let Some(text) = &mut credentials
                && kind == ObjectKind::Config
                && [id.as_ref(), name.as_ref()].contains(&Some(&**text))
            {
                text.clone_from(&public_id);
            }
            *id = Some(public_id);
            *name = Some(version.name.clone());
        }

        for (key, value) in spec.labels.iter_mut().flatten() {
            if let Ok(Some(route)) = Route::from_label(key, value) {
                self.select_route_files(route, value);
            }
        }

        // The validation of the service reports an unknown network.
        for network in spec.task_mut().networks.iter_mut().flatten() {
            let name = network.target.as_deref().unwrap_or_default();
            let id = ObjectId::from_name(cluster.id, ObjectKind::Network, name);
            if let Some(object) = cluster.store.object(ObjectKind::Network, id) {
                network.target = Some(object.public_id().to_string());
            }
        }
        Ok(())
    }

    /// Makes the `label` of `route` name the versions that the release has selected.
    fn select_route_files(&self, route: Route, label: &mut String) {
        let mut pinned = route.clone();
        for (kind, name) in pinned.rules.file_names_mut() {
            if let Some(version) = self.selected.get(&(kind, name.clone())) {
                name.clone_from(version);
            }
        }

        if pinned != route {
            *label = pinned.to_string();
        }
    }

    /// Returns the version for a reference. One in a manifest has the name without a suffix, and one
    /// in a revision has the full name.
    fn version_for(&self, kind: ObjectKind, name: &str) -> Result<&Version, StackError> {
        let selected = self.selected.get(&(kind, name.to_owned()));
        let version = selected.map_or(name, String::as_str);

        self.follow_rotations(kind, version).ok_or_else(|| {
            let kind = kind.as_str();
            StackError::Refused(format!("{kind} {version} was removed"))
        })
    }
}
