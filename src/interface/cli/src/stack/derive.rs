//! Derives a release from a stored one and other variables, with no folder and no build.
//!
//! The *stored* manifest has what only its deploy could provide: built images, digests, sent
//! content and the versions of secrets. It also has the record of its files. Loading that record
//! gives the *base* with the release's own variables, and the *new* stack with the other ones. The
//! difference between those two is merged into the stored manifest. `scope` then limits a
//! change of variables to the services that use them.
//!
//! `Dialect::Project` marks a stack from `peer deploy`.

mod merge;
mod scope;
#[cfg(test)]
mod tests;

use super::images::{ImagePinner, ResolveImage};
use super::manifest::{manifest_of, objects_of};
use super::new_faults::check_new_faults;
use super::proposal::{HiddenValues, Proposal, report_refusal};
use super::validate::{check_lost_variables, check_project};
use super::volumes::{check_external_volumes, label_volume_groups};
use super::{DeployedServices, deployed_services, stack_path};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use merge::{Conflict, SpecVersions};
use peer_api_types::{
    Manifest, ManifestObject, ReleaseCause, ReleaseRequest, ServiceSpec, StackVariables,
};
use peer_compose::{Content, Dialect, Source, Stack};
use peer_model::spec::VOLUME_GROUP_LABEL;
use scope::Usage;
use std::collections::{BTreeMap, BTreeSet};

/// What a release is derived from.
pub struct Derivation<'a> {
    pub stack: &'a str,
    pub cause: ReleaseCause,
    /// The release whose manifest has the files.
    pub files_of: u64,
    /// The variables to use, with the version that the command has read.
    pub variables: &'a StackVariables,
    /// The names of the variables that the command sets or unsets.
    pub assigned: &'a BTreeSet<String>,
}

impl Derivation<'_> {
    /// Returns the derived release. Its error states that nothing was changed.
    pub async fn prepare(
        &self,
        client: &Client,
        console: &mut Console,
    ) -> Result<Proposal, CliError> {
        let values = HiddenValues::new(&self.variables.values);

        let merged = self.merge(&values, client, console).await;
        let merged = merged.map_err(|error| report_refusal(values.hide(error), console))?;

        let request = ReleaseRequest {
            cause: self.cause.clone(),
            manifest: merged.manifest,
            derived_from: Some(self.files_of),
            variables_version: self.variables.version,
            ..ReleaseRequest::default()
        };
        Ok(Proposal {
            stack: self.stack.to_owned(),
            request,
            notes: merged.stack.notes,
            values,
            phases: Default::default(),
        })
    }

    async fn merge(
        &self,
        values: &HiddenValues,
        client: &Client,
        console: &mut Console,
    ) -> Result<Merged, CliError> {
        let number = self.files_of;
        let stored = read_manifest(self.stack, number, client).await?;
        let Some(source) = Source::parse(&stored.source) else {
            let message = format!("release {number} has no record of its Compose files");
            return Err(CliError::new(message).hint("deploy the files with peer deploy"));
        };

        let LoadedRelease { base, new, usage } = self.load(&source)?;
        let known = BTreeSet::from_iter(&base.warnings);
        for warning in new.warnings.iter().filter(|it| !known.contains(it)) {
            values.warn(warning, console);
        }

        let mut merged = merge_stack(&stored, &base, new, &self.cause)?;
        let deployed = deployed_services(self.stack, client).await?;

        // A rollback writes all services, and is meant to drop the values that came later.
        if self.cause == ReleaseCause::Variables {
            let manifest = &mut merged.manifest;
            self.limit_writes(manifest, &stored, &usage, &deployed, client)
                .await?;

            let mut written = deployed.clone();
            written.retain(|name, _| usage.includes(name));
            check_lost_variables(&merged.stack, &written)?;
        }

        self.complete(&mut merged, &base, &deployed, client, console)
            .await?;
        Ok(merged)
    }

    fn load(&self, source: &Source) -> Result<LoadedRelease, CliError> {
        let values = &self.variables.values;
        let base = source.load()?;
        let new = source.load_with(values, self.assigned)?;

        let usage = Usage::new(&source.load_before(values, self.assigned)?, &new);
        Ok(LoadedRelease { base, new, usage })
    }

    /// Makes the checks of a deploy, and pins the images that have changed.
    async fn complete(
        &self,
        merged: &mut Merged,
        base: &Stack,
        deployed: &DeployedServices,
        client: &Client,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let stack = &mut merged.stack;

        check_new_faults(stack, client).await?;
        if stack.dialect == Dialect::Project {
            check_project(stack)?;
            // Only the volumes that the new variables add are checked.
            stack.external_volumes = &stack.external_volumes - &base.external_volumes;
            check_external_volumes(stack, client).await?;
        }

        // `false` is the value of `--with-registry-auth`.
        let mut pinner = ImagePinner::new(ResolveImage::Auto, stack.dialect, false);
        for service in &mut merged.manifest.services {
            if merged.unpinned.contains(&service.key) {
                let note = pinner.complete(service, deployed, client, console).await?;
                stack.notes.extend(note);
            }
        }
        Ok(())
    }
}

/// Returns the manifest of a stack's release.
pub async fn read_manifest(
    stack: &str,
    number: u64,
    client: &Client,
) -> Result<Manifest, CliError> {
    let path = format!("{}/releases/{number}/manifest", stack_path(stack));
    Ok(client.get(&path).await?)
}

/// The recorded files of a release, loaded with its own variables and with the other ones.
struct LoadedRelease {
    base: Stack,
    new: Stack,
    usage: Usage,
}

/// The result of a merge.
struct Merged {
    /// The new stack, with the merged specs.
    stack: Stack,
    manifest: Manifest,
    /// The keys of the services that have a new image from a registry.
    unpinned: BTreeSet<String>,
}

/// Applies the difference between `base` and `new` to `stored`.
fn merge_stack(
    stored: &Manifest,
    base: &Stack,
    mut new: Stack,
    cause: &ReleaseCause,
) -> Result<Merged, CliError> {
    let unpinned = merge_services(stored, base, &mut new)?;

    for (image, build) in &new.builds {
        if base.builds.get(image) == Some(build) {
            continue;
        }
        if *cause != ReleaseCause::Rollback {
            return Err(refusal(&format!("image {image}"), Conflict::Build));
        }
        new.notes.push(format!(
            "the variables change the build of {image}, which takes effect at the next deploy"
        ));
    }

    let mut manifest = manifest_of(&new);
    manifest.project = stored.project.clone();
    manifest.builds = stored.builds.clone();
    manifest.images_from = stored.images_from.clone();
    keep_versions(&mut manifest.objects, stored, base, &new)?;
    Ok(Merged {
        stack: new,
        manifest,
        unpinned,
    })
}

/// Merges the specs into `new`. Returns the keys of the services whose image has changed.
fn merge_services(
    stored: &Manifest,
    base: &Stack,
    new: &mut Stack,
) -> Result<BTreeSet<String>, CliError> {
    let stored = BTreeMap::from_iter(stored.services.iter().map(|it| (&it.key, &it.spec)));
    let base = BTreeMap::from_iter(base.services.iter().map(|it| (&it.short_name, &it.spec)));
    let absent = ServiceSpec::default();

    let mut unpinned = BTreeSet::new();
    let mut has_other_mounts = false;
    for index in 0..new.services.len() {
        let service = &new.services[index];
        let key = service.short_name.clone();

        // A variable can enable a profile, and thus add a service.
        let known = stored.get(&key).copied().zip(base.get(&key).copied());
        let (stored, base) = known.unwrap_or((&absent, &absent));
        let versions = SpecVersions {
            base,
            new: &service.spec,
            stored,
            is_built: new.builds_image(service.spec.image()),
            has_local_paths: new.dialect == Dialect::Project,
        };

        let spec = versions
            .merge()
            .map_err(|conflict| refusal(&format!("services.{key}"), conflict))?;
        has_other_mounts |= versions.changes_mounts();
        if versions.changes_image() {
            unpinned.insert(key);
        }
        new.services[index].spec = spec;
    }

    // This label groups the services that share volumes, so changed mounts can make it outdated.
    if has_other_mounts && new.dialect == Dialect::Project {
        for service in &mut new.services {
            service.spec.labels_mut().remove(VOLUME_GROUP_LABEL);
        }
        label_volume_groups(new);
    }
    Ok(unpinned)
}

/// Makes each of the `objects` of `new` refer to its stored version, unless its content has changed.
fn keep_versions(
    objects: &mut [ManifestObject],
    stored: &Manifest,
    base: &Stack,
    new: &Stack,
) -> Result<(), CliError> {
    let stored = BTreeMap::from_iter(stored.objects.iter().map(|it| ((it.kind, &it.name), it)));
    let base = objects_of(base).map(|(kind, it)| ((kind, &it.name), it.content.as_ref()));
    let base = BTreeMap::from_iter(base);

    // `objects` was made from `new`, so both have the secrets and configs in the same order.
    for (object, (kind, loaded)) in objects.iter_mut().zip(objects_of(new)) {
        let Some(content) = &loaded.content else {
            continue;
        };

        let id = (kind, &loaded.name);
        let old: Option<&Content> = base.get(&id).copied().flatten();
        let version = stored.get(&id).filter(|it| !it.version.is_empty());

        if let Some(version) = version.filter(|_| old == Some(content)) {
            object.clone_from(version);
        } else if content.file.is_some() {
            // The record lacks the contents of files, so no new version can be made from it.
            let part = format!("{}.{}", kind.plural(), object.key);
            return Err(refusal(&part, Conflict::File));
        }
    }
    Ok(())
}

fn refusal(part: &str, conflict: Conflict) -> CliError {
    let message =
        format!("{part}: the variables change {conflict}, which needs the project's folder");
    CliError::new(message).hint(
        "deploy from that folder with the value in the environment (NAME=VALUE peer deploy), and \
         then store it with peer env set",
    )
}
