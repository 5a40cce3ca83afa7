//! The *promotion* of one stack's images to another, such as from staging to production.
//!
//! The services of the two stacks correspond by their names in the files. The deploy pushes each
//! built image under a name of its own stack, so it does not depend on the source afterwards.

use crate::client::Client;
use crate::error::CliError;
use crate::images::reference::{familiar_name, is_same_or_pinned};
use crate::stack::DeployedServices;
use crate::stack::derive::read_manifest;
use crate::stack::history::read_history;
use peer_api_types::{
    ImageOrigin, Manifest, ManifestBuild, ManifestService, ReleaseCause, ReleaseState,
    ReleaseSummary, ServiceSpec,
};
use peer_model::images::ImageRef;
use peer_model::spec::parse_without_files;
use std::collections::BTreeSet;

/// The release whose images a deploy uses.
pub struct Promotion {
    pub origin: ImageOrigin,
    pub manifest: Manifest,
    /// The Git commit of its files, or an empty string.
    commit: String,
}

impl Promotion {
    /// Reads the last successful release of `stack`. A detached one is not known to have succeeded.
    pub async fn read(stack: &str, client: &Client) -> Result<Self, CliError> {
        let releases = read_history(stack, client).await?;
        let last = releases
            .iter()
            .rfind(|it| it.state == ReleaseState::Succeeded);

        let Some((last, files_of)) = last.and_then(|it| Some((it, it.files_of?))) else {
            let message = format!("stack {stack} has no successful release with known images");
            return Err(CliError::new(message).hint(format!(
                "deploy it first, and not with --detach; see its releases with: peer stack history {stack}"
            )));
        };

        let release = last.number;
        let mut later = releases.iter().filter(|it| it.number > release);
        if let Some(other) = later.rfind(|it| supersedes(it)) {
            let message = format!(
                "stack {stack} has left its last successful release {release}, and release {} is \
                 not known to have succeeded",
                other.number
            );
            let hint = format!("deploy {stack} again, without --detach");
            return Err(CliError::new(message).hint(hint));
        }

        let manifest = read_manifest(stack, files_of, client).await?;
        let stack = stack.to_owned();
        Ok(Self {
            origin: ImageOrigin { stack, release },
            manifest,
            commit: last.commit.clone(),
        })
    }

    /// Returns the lines of the plan about the images of `services`, whose tags are not pinned yet.
    /// Fails if a service of both stacks would change to an image that the release does not have, or
    /// if only a tag identifies an image of the release.
    pub fn check(
        &self,
        services: &[ManifestService],
        deployed: &DeployedServices,
        commit: &str,
    ) -> Result<Vec<String>, CliError> {
        let ImageOrigin { stack, release } = &self.origin;
        let source = format!("release {release} of stack {stack}");
        let mut notes = vec![format!("the images are those of {source}")];
        if !self.commit.is_empty() && !commit.is_empty() && self.commit != commit {
            let built = &self.commit;
            notes.push(format!(
                "they are from commit {built:.12}, but the folder has {commit:.12}"
            ));
        }

        for service in services {
            let ManifestService { key, spec, .. } = service;
            let image = spec.image();

            if let Some(tag) = unpinned_hook_image(spec) {
                let message = format!(
                    "cannot promote {source}: a hook of {key} has the image {tag}, and no release \
                     records which image a hook has got under a tag"
                );
                let hint = format!("write it as {tag}@sha256:DIGEST, or use the service's image");
                return Err(CliError::new(message).hint(hint));
            }
            if service.is_built {
                continue;
            }

            let has_image = |other: &ServiceSpec| is_same_or_pinned(other.image(), image);
            let others = &self.manifest.services;
            let users = Vec::from_iter(others.iter().filter(|other| has_image(&other.spec)));
            if users.iter().any(|other| has_digest(other.spec.image())) {
                continue;
            }
            if !users.is_empty() {
                let message = format!(
                    "cannot promote {source}: it has no digest for the image {image} of {key}"
                );
                let hint = format!(
                    "deploy {stack} again while its registry responds, or write the image as \
                     {image}@sha256:DIGEST"
                );
                return Err(CliError::new(message).hint(hint));
            }

            let is_deployed = deployed
                .get(service.name())
                .is_some_and(|it| has_image(&it.spec));
            if let Some(other) = others
                .iter()
                .find(|other| other.key == *key && !is_deployed)
            {
                let message = format!(
                    "cannot promote {source}: {key} has the image {} there, but {image} here",
                    familiar_name(other.spec.image())
                );
                let hint = "give both stacks the same image, or deploy without --images-from";
                return Err(CliError::new(message).hint(hint));
            }
            notes.push(format!(
                "except {image} of {key}, which that release does not have"
            ));
        }
        Ok(notes)
    }

    /// Returns the release's image for the users of `wanted`. Fails if it was built in another way.
    pub(super) fn select(&self, wanted: ManifestBuild) -> Result<ManifestBuild, CliError> {
        let ImageOrigin { stack, release } = &self.origin;
        let users = Vec::from_iter(wanted.users.iter().cloned()).join(", ");
        let refusal = |reason: String, hint: String| {
            let subject =
                format!("cannot promote the image of {users} from release {release} of {stack}");
            CliError::new(format!("{subject}: {reason}")).hint(hint)
        };
        let build_instead = || "deploy without --images-from".to_owned();

        let builds = self.manifest.builds.iter();
        let found = Vec::from_iter(builds.filter(|it| !it.users.is_disjoint(&wanted.users)));
        let Some(first) = found.first() else {
            let hint = format!("deploy these files to {stack} first, with this version of peer");
            return Err(refusal("it has no record of such a build".to_owned(), hint));
        };
        if found
            .iter()
            .any(|other| digest_of(other) != digest_of(first))
        {
            return Err(refusal(
                "they have different images there".to_owned(),
                build_instead(),
            ));
        }

        if first.platform != wanted.platform {
            let reason = format!(
                "it is for {}, but must be for {}",
                first.platform, wanted.platform
            );
            return Err(refusal(reason, build_instead()));
        }

        let keys = BTreeSet::from_iter(first.settings.keys().chain(wanted.settings.keys()));
        let differing = keys
            .into_iter()
            .filter(|key| first.settings.get(*key) != wanted.settings.get(*key));
        let differing = Vec::from_iter(differing.map(|key| format!("build.{key}")));
        if !differing.is_empty() {
            let reason = format!(
                "it was built with another value of {}",
                differing.join(", ")
            );
            let hint = "give both stacks the same values, in their files or with --build-arg, or \
                        deploy without --images-from";
            return Err(refusal(reason, hint.to_owned()));
        }

        Ok(ManifestBuild {
            users: wanted.users,
            ..(*first).clone()
        })
    }
}

/// Returns true if an operator has meant to leave the earlier images with this release, and some of
/// them may be gone. A failed deploy has returned to them.
fn supersedes(release: &ReleaseSummary) -> bool {
    release.cause == ReleaseCause::Rollback || release.state == ReleaseState::Applied
}

/// Returns the first image of a hook that is neither the service's own nor has a digest.
fn unpinned_hook_image(spec: &ServiceSpec) -> Option<String> {
    let hook = parse_without_files(spec.clone()).ok()?.pre_start?;
    let mut images = hook.steps.into_iter().filter_map(|step| step.image);
    images.find(|image| !has_digest(image) && image != spec.image())
}

fn has_digest(image: &str) -> bool {
    ImageRef::parse(image).digest.is_some()
}

fn digest_of(build: &ManifestBuild) -> Option<&str> {
    ImageRef::parse(&build.image).digest
}

#[cfg(test)]
mod tests {
    use super::super::jobs::build_jobs;
    use super::super::record::describe;
    use super::super::tests::load;
    use super::*;
    use crate::stack::folder::Project;
    use crate::stack::manifest::manifest_of;

    /// Each call loads the files in another folder.
    async fn build_of(build: &str, platform: &str, flags: &[&str]) -> ManifestBuild {
        let stack = load(&format!("services: {{web: {{build: {{{build}}}}}}}"));
        let project = Project::open(&[], &stack).await.unwrap();
        let jobs = build_jobs(&stack, &project, Some(platform), &[]).unwrap();

        let flags = Vec::from_iter(flags.iter().map(|flag| (*flag).to_owned()));
        describe(&jobs[0].images[0], &jobs[0], &jobs, &stack, &flags)
    }

    #[tokio::test]
    async fn image_is_promoted_only_to_the_same_build() {
        let mut source = build_of(
            "dockerfile_inline: FROM a, args: {V: hunter2}",
            "linux/amd64",
            &[],
        )
        .await;
        source.image = "staging_web:latest@sha256:1".to_owned();
        assert!(!format!("{source:?}").contains("hunter2"));

        let promotion = Promotion {
            origin: ImageOrigin::default(),
            commit: String::new(),
            manifest: Manifest {
                builds: vec![source.clone()],
                ..Manifest::default()
            },
        };
        for (more, platform, flags, refusal) in [
            ("args: {V: hunter2}", "linux/amd64", &[][..], None),
            (
                "args: {V: x}, no_cache: true",
                "linux/amd64",
                &["V=hunter2"],
                None,
            ),
            ("args: {V: x}", "linux/amd64", &[], Some("build.args.V")),
            ("args: {}", "linux/amd64", &[], Some("build.args.V")),
            (
                "args: {V: hunter2}",
                "linux/amd64",
                &["W=1"],
                Some("build.args.W"),
            ),
            (
                "args: {V: hunter2}, target: dev",
                "linux/amd64",
                &[],
                Some("build.target"),
            ),
            (
                "args: {V: hunter2}",
                "linux/arm64",
                &[],
                Some("must be for linux/arm64"),
            ),
        ] {
            let wanted = build_of(
                &format!("dockerfile_inline: FROM a, {more}"),
                platform,
                flags,
            )
            .await;

            match (promotion.select(wanted), refusal) {
                (Ok(selected), None) => assert_eq!(selected, source),
                (Err(error), Some(text)) => assert!(error.message().contains(text), "{error}"),
                (result, _) => panic!("{more}: {result:?}"),
            }
        }
    }

    #[test]
    fn registry_image_that_the_release_lacks_is_refused_or_named() {
        let services = |text: &str| manifest_of(&load(&format!("services: {{{text}}}"))).services;
        let promotion = Promotion {
            origin: ImageOrigin::default(),
            commit: String::new(),
            manifest: Manifest {
                services: services(&format!(
                    "db: {{image: 'db:1@sha256:{}'}}, cache: {{image: 'cache:1'}}",
                    "1".repeat(64)
                )),
                ..Manifest::default()
            },
        };
        let check = |text| promotion.check(&services(text), &DeployedServices::new(), "");

        assert_eq!(
            check("db: {image: 'db:1'}, more: {image: 'db:1'}")
                .unwrap()
                .len(),
            1
        );
        assert!(check("more: {image: 'tool:1'}").unwrap()[1].starts_with("except tool:1"));
        for text in [
            "db: {image: 'db:2'}",
            "cache: {image: 'cache:1'}",
            "db: {image: 'db:1', pre_start: [{image: 'tool:1', command: a}]}",
        ] {
            assert!(check(text).is_err(), "{text}");
        }
    }
}
