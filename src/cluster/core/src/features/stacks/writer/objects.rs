//! The writes of a release's networks, secrets and configs. They precede those of its services.
//!
//! A [rotation](super::versions) takes precedence over an unchanged file.
//!
//! `release.versions` has the selected version of each of the manifest's secrets and configs, in
//! the same order. Its length therefore shows how many are done.
//!
//! When an entry of the command log is full, the next call continues.

use super::Writer;
use super::networks::check_existing;
use super::versions::{ObjectName, Version};
use crate::features::secrets::commands as secrets;
use crate::features::stacks::Refusal;
use crate::features::stacks::draft::content_digest;
use crate::features::stacks::history::History;
use crate::features::stacks::storage::open_manifest;
use crate::features::trust::sealing::open_content;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, StackError};
use peer_api_types::{
    ChangeAction, ManifestNetwork, ManifestObject, ObjectSpec, PlannedChange, VERSION_OF_LABEL,
};
use peer_model::ids::ObjectId;
use peer_model::secrets::{Object, ObjectKind, template_driver};
use peer_model::spec::Route;
use peer_model::stacks::{Cause, Change, ROTATED_LABEL, Verb};
use serde_json::json;
use std::collections::BTreeMap;

/// The files of recent releases: for each name, the version that was selected for each digest.
type EarlierFiles = BTreeMap<ObjectName, BTreeMap<String, String>>;

impl Writer<'_> {
    /// Returns true if the release has yet to create a network, or to select a version.
    pub fn has_missing_objects(&self) -> bool {
        let manifest = &self.draft.manifest;
        if self.release.versions.len() < manifest.objects.len() {
            return true;
        }

        // Networks are created only before the first service is written. One that an operator
        // removes after that is not created again.
        let has_written = |step: &peer_model::stacks::Step| !step.state.is_pending();
        let mut networks = manifest.networks.iter();
        !self.release.steps.iter().any(has_written) && networks.any(|it| self.is_missing(it))
    }

    /// Writes the missing objects, until the entry is full.
    pub fn write_objects(&mut self) -> Result<(), Refusal> {
        let draft = self.draft;

        for network in &draft.manifest.networks {
            if self.is_entry_full() {
                return Ok(());
            }
            if self.is_missing(network) {
                self.create_network(network)?;
            }
        }

        let objects = draft.manifest.objects.iter().zip(&draft.contents);
        let mut earlier = None;
        for (object, content) in objects.skip(self.release.versions.len()) {
            if self.is_entry_full() {
                return Ok(());
            }

            let earlier = earlier.get_or_insert_with(|| self.earlier_files());
            let version = self.select_version(object, content, earlier)?;

            let name = (ObjectKind::from(object.kind), object.name.clone());
            self.lookups().selected.insert(name, version.clone());
            self.release.versions.push(version);
        }
        Ok(())
    }

    /// Fails if the release's client may not use one of the manifest's networks, or if one exists with
    /// settings that do not fit.
    pub fn check_networks(&mut self) -> Result<(), Refusal> {
        for network in &self.draft.manifest.networks {
            let part = format!("networks.{}", network.key);
            self.check_name(ObjectKind::Network, &network.name, network.spec.is_some())
                .map_err(|error| Refusal::of_part(part.clone(), error))?;

            // An undo returns to the revisions that ran, and not to the files of a release.
            let is_undo = matches!(self.release.cause, Cause::Undo(_));
            let existing = find(ObjectKind::Network, &network.name, self.cluster());
            if let Some(existing) = existing.filter(|_| !is_undo) {
                let warning = check_existing(existing, network, self.cluster())?;
                self.plan.warn(&part, Vec::from_iter(warning));
            }
        }
        Ok(())
    }

    /// Fails unless the release's client may use an object's name. The files either declare that
    /// object, or refer to an external one.
    fn check_name(
        &self,
        kind: ObjectKind,
        name: &str,
        is_declared: bool,
    ) -> Result<(), RequestError> {
        let Some(territory) = self.territory() else {
            return Ok(());
        };
        let external = territory.check_external(kind, name, self.cluster());

        // A release never changes a network that exists, so the files may declare a shared one.
        if !is_declared || (kind == ObjectKind::Network && external.is_ok()) {
            return external;
        }
        territory.check_object_name(kind, name, Some(&self.release.stack), self.cluster())
    }

    fn is_missing(&self, network: &ManifestNetwork) -> bool {
        find(ObjectKind::Network, &network.name, self.cluster()).is_none()
    }

    fn create_network(&mut self, network: &ManifestNetwork) -> Result<(), Refusal> {
        let name = &network.name;
        let Some(spec) = &network.spec else {
            return Err(Refusal::of_stack(
                format!("network {name:?} is declared as external, but could not be found"),
                format!("create it with: peer network create {name}"),
            ));
        };

        let mut spec = spec.clone();
        spec.name = Some(name.clone());

        let part = format!("networks.{}", network.key);
        if spec.config_only == Some(true) || spec.ingress == Some(true) {
            let reason = "the network of a stack cannot be the ingress, or only hold settings";
            return Err(Refusal::of_part(
                part,
                StackError::Refused(reason.to_owned()),
            ));
        }

        self.create(
            ObjectKind::Network,
            name,
            json!(spec).to_string(),
            &[],
            &part,
        )
        .map_err(|error| Refusal::of_part(part, error))?;
        self.describe(ChangeAction::Create, ObjectKind::Network, name, "");
        Ok(())
    }

    /// Returns the files of the last successful release, and of the releases since.
    fn earlier_files(&self) -> EarlierFiles {
        let cluster = self.cluster();
        let history = History::of(&self.release.stack, &cluster.store);
        let mut files = EarlierFiles::new();

        let is_earlier = |number: u64| number < self.release.number;
        for release in history.newest_first().filter(|it| is_earlier(it.number)) {
            let Some(release_with_files) = history.files_of(release) else {
                continue;
            };
            let manifest = open_manifest(release_with_files.id, cluster).unwrap_or_default();

            for (object, version) in manifest
                .objects
                .into_iter()
                .zip(&release_with_files.versions)
            {
                let versions = files.entry((ObjectKind::from(object.kind), object.name));
                let selected = versions.or_default().entry(object.digest);
                selected.or_insert_with(|| version.clone());
            }

            if release.has_succeeded() {
                break;
            }
        }
        files
    }

    /// Returns the name of the version that the release uses, and creates it if there is none.
    fn select_version(
        &mut self,
        object: &ManifestObject,
        content: &[u8],
        earlier: &EarlierFiles,
    ) -> Result<String, Refusal> {
        let kind = ObjectKind::from(object.kind);
        let name = (kind, object.name.clone());
        let versions = self.lookups().versions_of(&name);
        let part = format!("{}.{}", object.kind.plural(), object.key);
        self.check_name(kind, &object.name, object.spec.is_some())
            .map_err(|error| Refusal::of_part(part.clone(), error))?;

        // An object without a spec is external: the release only uses it.
        let Some(spec) = &object.spec else {
            let newest = versions.last().ok_or_else(|| missing_external(object))?;
            return Ok(newest.name.clone());
        };
        // A manifest that is derived from an earlier release already names the version.
        if !object.version.is_empty() {
            return Ok(object.version.clone());
        }

        let result = match self.reusable_version(object, &versions, earlier.get(&name)) {
            Some(version) => self.reuse(object, spec, &version, &part).map(|()| version),
            None => self.create_version(object, spec, content, versions.last(), &part),
        };
        result.map_err(|error| Refusal::of_part(part, error))
    }

    /// Returns the existing version that stands for the content of the object's file. `earlier` has
    /// the versions that recent releases have selected, by their digests.
    fn reusable_version(
        &mut self,
        object: &ManifestObject,
        versions: &[Version],
        earlier: Option<&BTreeMap<String, String>>,
    ) -> Option<String> {
        let kind = ObjectKind::from(object.kind);
        let newest = versions.last()?;

        // The file has not changed, and its version or a later rotation still exists.
        if let Some(version) = earlier.and_then(|earlier| earlier.get(&object.digest))
            && self.lookups().follow_rotations(kind, version).is_some()
            && !self.has_replaced_users(object, version, versions)
        {
            return Some(version.clone());
        }
        if self.has_content(kind, newest, object) {
            return Some(newest.name.clone());
        }

        // If no release has recorded a secret's file, and the file has the value of an older
        // version, keep the newest version. The old value may have leaked, and must not return.
        let is_replaced_secret = kind == ObjectKind::Secret
            && earlier.is_none()
            && versions.iter().any(|it| self.has_content(kind, it, object));
        is_replaced_secret.then(|| newest.name.clone())
    }

    /// Returns true if a route would not use the `version` of its `basic-auth`, because a release
    /// that was rolled back has created a later one.
    fn has_replaced_users(
        &self,
        object: &ManifestObject,
        version: &str,
        versions: &[Version],
    ) -> bool {
        let mut later = versions.iter().rev().take_while(|it| it.name != version);
        if ObjectKind::from(object.kind) != ObjectKind::Secret || later.all(|it| it.is_rotation) {
            return false;
        }

        let services = self.draft.manifest.services.iter();
        let labels = services.flat_map(|service| service.spec.labels.iter().flatten());
        let mut routes = labels.filter_map(|(key, value)| Route::from_label(key, value).ok()?);
        routes.any(|route| route.rules.basic_auth.as_ref() == Some(&object.name))
    }

    fn has_content(&self, kind: ObjectKind, version: &Version, object: &ManifestObject) -> bool {
        let cluster = self.cluster();
        let Some(stored) = cluster.store.object(kind, version.id) else {
            return false;
        };

        open_content(stored, cluster.keys.keyring()).is_ok_and(|content| {
            let driver = template_driver(&stored.spec_json);
            content_digest(&content, driver.as_deref()) == object.digest
        })
    }

    /// Gives the version in use the labels of the file, and adds a note to the release if its
    /// content differs from the file. That version is `selected`, or a later rotation.
    fn reuse(
        &mut self,
        object: &ManifestObject,
        spec: &ObjectSpec,
        selected: &str,
        part: &str,
    ) -> Result<(), RequestError> {
        let kind = ObjectKind::from(object.kind);
        let Some(version) = self.lookups().follow_rotations(kind, selected).cloned() else {
            return Ok(());
        };

        if !self.has_content(kind, &version, object) {
            let noun = kind.as_str();
            let name = &object.name;
            self.release.add_note(format!(
                "{noun} {name} keeps the value of {}, which is newer than its file; to replace it, \
                 change the file or run: peer {noun} update {name} FILE",
                version.name
            ));
        }

        let Some(stored) = self.cluster().store.object(kind, version.id) else {
            return Ok(());
        };
        let mut labels = spec.labels.clone().unwrap_or_default();
        // These labels do not come from the file, and must survive its changes.
        for key in [VERSION_OF_LABEL, ROTATED_LABEL] {
            labels.extend(
                stored
                    .labels
                    .get(key)
                    .map(|it| (key.to_owned(), it.clone())),
            );
        }
        if labels == stored.labels {
            return Ok(());
        }

        let write = secrets::relabel(stored, labels, &self.cluster().store, self.now)?;

        self.apply(write, change(Verb::Update, kind, &version.name), part)?;
        self.describe(ChangeAction::Update, kind, &object.name, "labels changed");
        Ok(())
    }

    /// Creates the first version, or the one after `newest`. Returns its name.
    fn create_version(
        &mut self,
        object: &ManifestObject,
        spec: &ObjectSpec,
        content: &[u8],
        newest: Option<&Version>,
        part: &str,
    ) -> Result<String, RequestError> {
        let kind = ObjectKind::from(object.kind);
        let base = &object.name;
        let name = self.lookups().next_name(&(kind, base.clone()));

        let mut spec = spec.clone();
        spec.name = Some(name.clone());
        if newest.is_some() {
            let labels = spec.labels.get_or_insert_default();
            labels.insert(VERSION_OF_LABEL.to_owned(), base.clone());
        }
        self.create(kind, &name, json!(spec).to_string(), content, part)?;

        match newest {
            None => self.describe(ChangeAction::Create, kind, base, ""),
            Some(newest) if newest.is_rotation => {
                let noun = kind.as_str();
                let reason = format!("content changed, and replaces that of peer {noun} update");
                self.describe(ChangeAction::Update, kind, base, &reason);
            }
            Some(_) => self.describe(ChangeAction::Update, kind, base, "content changed"),
        }
        Ok(name)
    }

    fn create(
        &mut self,
        kind: ObjectKind,
        name: &str,
        spec_json: String,
        content: &[u8],
        part: &str,
    ) -> Result<(), RequestError> {
        let cluster = &mut *self.trial.cluster;
        let write = secrets::create(kind, spec_json, content.to_vec(), cluster, self.now)?;
        self.apply(write, change(Verb::Create, kind, name), part)?;

        if let Some(lookups) = &mut self.lookups
            && let Some(object) = find(kind, name, self.trial.cluster)
        {
            lookups.add(object);
        }
        Ok(())
    }

    /// Adds a change to the plan. `reason` is empty if the action needs no explanation.
    fn describe(&mut self, action: ChangeAction, kind: ObjectKind, name: &str, reason: &str) {
        self.plan.changes.push(PlannedChange {
            action,
            kind: kind.into(),
            name: name.to_owned(),
            reason: reason.to_owned(),
            differences: Vec::new(),
        });
    }
}

fn find<'a>(kind: ObjectKind, name: &str, cluster: &'a ClusterState) -> Option<&'a Object> {
    let id = ObjectId::from_name(cluster.id, kind, name);
    cluster.store.object(kind, id)
}

fn change(verb: Verb, kind: ObjectKind, name: &str) -> Change {
    Change {
        verb,
        kind: Some(kind),
        name: name.to_owned(),
    }
}

fn missing_external(object: &ManifestObject) -> Refusal {
    let noun = object.kind.noun();
    let name = &object.name;

    Refusal::of_stack(
        format!("no such {noun}: {name}"),
        format!("it is declared as external; create it with: peer {noun} create {name} FILE"),
    )
}
