//! The services that a change of variables writes: those that *use* one of them, and no other.
//!
//! A service uses a variable if its spec, or a secret or config of it, depends on the value. That
//! follows from the files which the service runs. They are the stack's current files, unless a
//! rollback or a failed release has *left it behind*.

use super::{Derivation, LoadedRelease, merge_services};
use crate::client::Client;
use crate::error::CliError;
use crate::stack::DeployedServices;
use crate::stack::history::read_history;
use crate::stack::manifest::objects_of;
use peer_api_types::{EarlierSpec, FileKind, Manifest, ManifestService, ServiceSpec, WriteScope};
use peer_compose::{Source, Stack};
use peer_model::secrets::ObjectKind;
use peer_model::spec::{Route, differences};
use peer_model::stacks::DEPLOY_STAMP_LABEL;
use std::collections::{BTreeMap, BTreeSet};

/// How the assigned variables affect the services of one release's files.
pub struct Usage {
    /// The names of the services that use one of them.
    users: BTreeSet<String>,
    /// The names of those that exist only with the new values.
    added: BTreeSet<String>,
}

impl Usage {
    /// Compares the stacks with the earlier and with the new values.
    pub fn new(before: &Stack, new: &Stack) -> Self {
        let old_contents = objects_of(before).map(|(kind, it)| ((kind, &it.name), &it.content));
        let old_contents = BTreeMap::from_iter(old_contents);
        let renewed = objects_of(new)
            .filter(|(kind, it)| old_contents.get(&(*kind, &it.name)) != Some(&&it.content));
        let renewed = Vec::from_iter(renewed);

        let mut users = BTreeSet::new();
        let mut added = BTreeSet::new();
        for service in &new.services {
            let Some(old) = before.services.iter().find(|it| it.name == service.name) else {
                users.insert(service.name.clone());
                added.insert(service.name.clone());
                continue;
            };

            let mut objects = renewed.iter();
            let has_new_content =
                objects.any(|(kind, it)| refers_to(&service.spec, *kind, &it.name));
            if has_new_content || !changed_paths(&old.spec, &service.spec).is_empty() {
                users.insert(service.name.clone());
            }
        }
        Self { users, added }
    }

    /// Returns true if the service with this name uses one of the variables.
    pub fn includes(&self, service: &str) -> bool {
        self.users.contains(service)
    }
}

/// Returns true if the tasks or the routes of `spec` have this secret or config.
fn refers_to(spec: &ServiceSpec, kind: FileKind, name: &str) -> bool {
    let is_named = |other: &Option<String>| other.as_deref() == Some(name);
    let is_mounted = spec.container().is_some_and(|container| match kind {
        FileKind::Secret => container
            .secrets
            .iter()
            .flatten()
            .any(|it| is_named(&it.name)),
        FileKind::Config => container
            .configs
            .iter()
            .flatten()
            .any(|it| is_named(&it.name)),
    });

    let labels = spec.labels.iter().flatten();
    let routes = labels.filter_map(|(key, value)| Route::from_label(key, value).ok()?);
    let mut files = routes.flat_map(|route| route.rules.files());
    is_mounted || files.any(|file| file.kind == ObjectKind::from(kind) && file.name == name)
}

fn changed_paths(old: &ServiceSpec, new: &ServiceSpec) -> BTreeSet<String> {
    let changes = differences(old, new, &BTreeMap::new());
    changes.into_iter().map(|change| change.path).collect()
}

fn entry_of<'a>(manifest: &'a Manifest, name: &str) -> Option<&'a ManifestService> {
    manifest.services.iter().find(|it| it.name() == name)
}

/// The releases that have last written the deployed services.
#[derive(Default)]
struct Origins {
    /// The number of each service's release, if that is kept.
    numbers: BTreeMap<String, u64>,
    manifests: BTreeMap<u64, Manifest>,
}

impl Derivation<'_> {
    /// Gives each service of `manifest` its scope. `stored` has the stack's current files, and
    /// `usage` is about those.
    pub(super) async fn limit_writes(
        &self,
        manifest: &mut Manifest,
        stored: &Manifest,
        usage: &Usage,
        deployed: &DeployedServices,
        client: &Client,
    ) -> Result<(), CliError> {
        let origins = self.read_origins(deployed, client).await?;

        let mut scopes = BTreeMap::new();
        for (name, service) in deployed {
            let number = origins.numbers.get(name).copied();
            let origin = number.and_then(|number| origins.manifests.get(&number));
            let origin = origin.unwrap_or(stored);

            let files = if is_left_behind(&service.spec, origin, stored) {
                let number = number.unwrap_or_default();
                self.is_used_in_origin(name, number, origin, manifest)?
                    .then_some(origin)
            } else {
                usage.includes(name).then_some(stored)
            };

            if let Some(entry) = files.and_then(|files| entry_of(files, name)) {
                scopes.insert(name, changes_since(&entry.spec, origin));
            }
            if entry_of(manifest, name).is_none() {
                manifest.disabled_services.insert(name.clone());
            }
        }

        // A service that an operator has removed stays removed.
        for service in &mut manifest.services {
            let name = service.name().to_owned();
            service.scope = match scopes.remove(&name) {
                Some(scope) => scope,
                None if usage.added.contains(&name) => WriteScope::Whole,
                None => WriteScope::Nothing,
            };
        }

        forget_unused_networks(manifest);
        Ok(())
    }

    async fn read_origins(
        &self,
        deployed: &DeployedServices,
        client: &Client,
    ) -> Result<Origins, CliError> {
        let history = read_history(self.stack, client).await?;
        let mut origins = Origins::default();

        for (name, service) in deployed {
            let stamp = service.spec.label(DEPLOY_STAMP_LABEL);
            let release = history.iter().rfind(|it| Some(&*it.submitted) == stamp);
            if let Some(release) = release.filter(|it| it.files_of == Some(it.number)) {
                origins.numbers.insert(name.clone(), release.number);
            }
        }

        for number in BTreeSet::from_iter(origins.numbers.values().copied()) {
            let manifest = super::read_manifest(self.stack, number, client).await?;
            origins.manifests.insert(number, manifest);
        }
        Ok(origins)
    }

    /// Returns true if a service that was left behind uses a variable in the files of its release.
    /// Fails if it does, and those files give it another spec than it has in `manifest`.
    fn is_used_in_origin(
        &self,
        name: &str,
        number: u64,
        origin: &Manifest,
        manifest: &Manifest,
    ) -> Result<bool, CliError> {
        let Some(source) = Source::parse(&origin.source) else {
            return Ok(false);
        };
        let LoadedRelease {
            base,
            mut new,
            usage,
        } = self.load(&source)?;
        if !usage.includes(name) {
            return Ok(false);
        }

        new.services.retain(|service| service.name == name);
        merge_services(origin, &base, &mut new)?;

        if let Some(own) = new.services.first()
            && let Some(current) = entry_of(manifest, name)
            && changed_paths(&own.spec, &current.spec).is_empty()
        {
            return Ok(true);
        }

        let message = format!(
            "service {name} uses these variables, but it runs the files of release {number}, and \
             the stack has those of release {}",
            self.files_of
        );
        Err(CliError::new(message)
            .hint("deploy the files that the whole stack should run, and then try again"))
    }
}

/// Returns true if the `deployed` service lacks a change from its `origin` to the `current` files.
fn is_left_behind(deployed: &ServiceSpec, origin: &Manifest, current: &Manifest) -> bool {
    let name = deployed.name();
    let Some(own) = entry_of(origin, name) else {
        return false;
    };
    let Some(current) = entry_of(current, name) else {
        return true;
    };

    // A deploy does not write a service that an operator has already given the change.
    let changes = changed_paths(&own.spec, &current.spec);
    !changes.is_empty() && !changes.is_disjoint(&changed_paths(deployed, &current.spec))
}

/// Returns the scope of a service that has `spec`, with the secrets and configs of `origin`.
fn changes_since(spec: &ServiceSpec, origin: &Manifest) -> WriteScope {
    let objects = origin.objects.iter();
    let objects = objects.filter(|it| !it.version.is_empty() && refers_to(spec, it.kind, &it.name));

    WriteScope::ChangesSince(Box::new(EarlierSpec {
        spec: spec.clone(),
        objects: objects.cloned().collect(),
    }))
}

/// Keeps the release from creating a network that none of its writes needs.
fn forget_unused_networks(manifest: &mut Manifest) {
    let services = manifest.services.iter();
    let written = services.filter(|it| it.scope != WriteScope::Nothing);
    let tasks = written.flat_map(|it| &it.spec.task_template);
    let networks = tasks.flat_map(|task| task.networks.iter().flatten());
    let used = BTreeSet::from_iter(networks.flat_map(|it| &it.target));

    // The removal of the stack reads the external ones.
    manifest
        .networks
        .retain(|network| network.spec.is_none() || used.contains(&network.name));
}
