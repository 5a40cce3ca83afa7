//! The description of a built image in a release's manifest.
//!
//! A promotion compares its settings, and a rollback its [bases](super).

use super::jobs::BuildJob;
use crate::client::Client;
use crate::images::LocalImage;
use crate::images::reference::{CredentialPolicy, Registries};
use crate::stack::folder::mounts_of;
use peer_api_types::{ManifestBuild, StringMap};
use peer_compose::{AdditionalContext, Build, DockerfileSource, Stack};
use peer_model::images::ImageRef;
use ring::digest::{SHA256, digest};
use std::collections::BTreeSet;
use std::path::Path;

/// Returns what the files say about the image `name` of `job`. `flags` has the values of
/// `--build-arg`.
pub fn describe(
    name: &str,
    job: &BuildJob,
    jobs: &[BuildJob],
    stack: &Stack,
    flags: &[String],
) -> ManifestBuild {
    let mut users = BTreeSet::new();
    for service in &stack.services {
        if service.spec.image() == name {
            users.insert(service.short_name.clone());
        } else if service.uses_image(name) {
            users.insert(format!("{}.pre-start", service.short_name));
        }
    }

    // A value may be a secret, so the record has only its digest.
    let mut settings = StringMap::new();
    for (position, job) in jobs_for(name, jobs).into_iter().enumerate() {
        let prefix = "base.".repeat(position);
        for (key, value) in settings_of(&job.build, &stack.dir, flags) {
            let value = hex::encode(digest(&SHA256, value.as_bytes()));
            settings.insert(format!("{prefix}{key}"), value);
        }
    }

    ManifestBuild {
        users,
        platform: job.platform.clone(),
        settings,
        ..ManifestBuild::default()
    }
}

/// Returns the job of the image `name`, and then those of the bases that the deploy builds.
fn jobs_for<'a>(name: &'a str, jobs: &'a [BuildJob]) -> Vec<&'a BuildJob> {
    let mut names = BTreeSet::from([name]);
    let mut selected = Vec::new();

    // Each job comes after those of its bases.
    for job in jobs.iter().rev() {
        if job
            .images
            .iter()
            .any(|image| names.contains(image.as_str()))
        {
            names.extend(job.own_bases.iter().map(String::as_str));
            selected.push(job);
        }
    }
    selected
}

/// Returns the settings that decide what a build makes of the project's files in `dir`.
fn settings_of(build: &Build, dir: &Path, flags: &[String]) -> StringMap {
    // Another checkout of the project has the same relative paths, also to the folders above it.
    let relative = |path: &Path| {
        let mut bases = dir.ancestors().enumerate();
        let found = bases.find_map(|(levels, base)| Some((levels, path.strip_prefix(base).ok()?)));
        let (levels, rest) = found.unwrap_or((0, path));
        format!("{}{}", "../".repeat(levels), rest.display())
    };

    let dockerfile = match &build.dockerfile {
        DockerfileSource::Default => relative(&build.context.join("Dockerfile")),
        DockerfileSource::File(path) => relative(path),
        DockerfileSource::Inline(text) => text.clone(),
    };
    let mut settings = StringMap::from([
        ("context".to_owned(), relative(&build.context)),
        ("dockerfile".to_owned(), dockerfile),
        (
            "target".to_owned(),
            build.target.clone().unwrap_or_default(),
        ),
    ]);

    for (name, context) in &build.additional_contexts {
        let source = match context {
            AdditionalContext::Folder(path) => relative(path),
            AdditionalContext::Url(url) => url.clone(),
            AdditionalContext::Service { name, .. } => format!("service:{name}"),
        };
        settings.insert(format!("additional_contexts.{name}"), source);
    }

    // docker takes the value of a flag without one from its environment.
    let flags = flags.iter().filter_map(|flag| match flag.split_once('=') {
        Some((name, value)) => Some((name.to_owned(), value.to_owned())),
        None => Some((flag.clone(), std::env::var(flag).ok()?)),
    });
    for (name, value) in build.args.clone().into_iter().chain(flags) {
        settings.insert(format!("args.{name}"), value);
    }
    settings
}

/// Returns the bases of the image `name`. Another base may upgrade a service's data.
pub async fn bases(
    name: &str,
    image: &LocalImage,
    jobs: &[BuildJob],
    stack: &Stack,
    client: &Client,
) -> String {
    let own_jobs = jobs_for(name, jobs).into_iter();
    let bases = BTreeSet::from_iter(own_jobs.flat_map(|job| &job.other_bases));

    // A tag can move. That matters only on data, and a lookup takes time.
    let mut users = stack.services.iter().filter(|it| it.spec.image() == name);
    let has_mounts = users.any(|service| !mounts_of(&service.spec).is_empty());
    let has_data = has_mounts || !image.volumes().is_empty();

    let mut versions = Vec::new();
    for base in bases {
        if !has_data || ImageRef::parse(base).digest.is_some() {
            versions.push(base.clone());
            continue;
        }

        // A base whose version is unknown counts as changed with each new image.
        let version = version_of(base, client).await;
        versions.push(format!("{base}@{}", version.as_ref().unwrap_or(&image.id)));
    }
    versions.join(",")
}

/// Identifies the image that a build gets under the name `base`. A builder takes its engine's image
/// if there is one, and otherwise the registry's.
async fn version_of(base: &str, client: &Client) -> Option<String> {
    match LocalImage::find(base, &[]).await {
        Ok(local) => Some(local_version(base, &local)),
        Err(_) => {
            Registries::new(CredentialPolicy::Never)
                .digest_of(base, client)
                .await
        }
    }
}

/// Prefers the registry's digest to the local id, because a machine without the image gets that too.
fn local_version(base: &str, local: &LocalImage) -> String {
    let repository = ImageRef::parse(base).familiar().name;

    let pulled = local
        .repo_digests
        .iter()
        .flatten()
        .map(|it| ImageRef::parse(it));
    let mut own = pulled.filter(|it| it.familiar().name == repository);
    own.find_map(|it| it.digest).unwrap_or(&local.id).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FakeAgent;
    use serde_json::json;

    #[test]
    fn pulled_base_has_the_version_of_its_registry() {
        let local = LocalImage {
            id: "sha256:id".to_owned(),
            repo_digests: Some(vec!["mirror/db@sha256:a".into(), "db@sha256:b".into()]),
            ..LocalImage::default()
        };

        assert_eq!(local_version("docker.io/library/db:17", &local), "sha256:b");
        assert_eq!(local_version("own:1", &local), "sha256:id");
    }

    #[tokio::test]
    async fn base_whose_version_is_unknown_changes_with_the_image() {
        let stack = crate::stack::build::tests::load(
            "services: {db: {image: db, volumes: ['/srv/db:/db']}}",
        );
        let name = stack.services[0].spec.image();
        let jobs = [BuildJob {
            build: Build::default(),
            platform: "linux/amd64".to_owned(),
            images: vec![name.to_owned()],
            own_bases: BTreeSet::new(),
            other_bases: ["private.example/base:17".to_owned()].into(),
        }];
        let agent = FakeAgent::start(|_| (401, json!({"message": "denied"})));

        let mut versions = BTreeSet::new();
        for id in ["sha256:1", "sha256:2"] {
            let image = LocalImage {
                id: id.to_owned(),
                ..LocalImage::default()
            };
            versions.insert(bases(name, &image, &jobs, &stack, &agent.client()).await);
        }
        assert_eq!(versions.len(), 2);
    }
}
