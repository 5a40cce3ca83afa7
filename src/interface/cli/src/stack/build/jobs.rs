//! The builds of a deploy, each after those whose images it uses.
//!
//! The deploy may build a [base](super) itself.

use crate::error::CliError;
use crate::stack::folder::Project;
use crate::stack::platform::platform_for;
use peer_api_types::Node;
use peer_compose::{AdditionalContext, Build, Stack};
use peer_model::images::ImageRef;
use std::collections::BTreeSet;

/// One run of `docker build`.
pub struct BuildJob {
    pub build: Build,
    pub platform: String,
    /// The names under which the deploy uses the result.
    pub images: Vec<String>,
    /// The images of earlier jobs that this build reads.
    pub own_bases: BTreeSet<String>,
    /// The other images that it reads, as far as its Dockerfile shows them.
    pub other_bases: BTreeSet<String>,
}

/// Returns the jobs for the images that the services use, and for their bases. Images with the same
/// build and platform have one job. `platform` is the value of `--platform`.
pub fn build_jobs(
    stack: &Stack,
    project: &Project,
    platform: Option<&str>,
    nodes: &[Node],
) -> Result<Vec<BuildJob>, CliError> {
    let mut planner = Planner {
        stack,
        project,
        platform,
        nodes,
        visited: BTreeSet::new(),
        jobs: Vec::new(),
    };

    for (image, _) in stack.builds_in_order() {
        if is_deployed(image, stack) {
            planner.add(image, None)?;
        }
    }
    Ok(planner.jobs)
}

/// Returns true if a service or one of its pre-start steps runs `image`.
pub fn is_deployed(image: &str, stack: &Stack) -> bool {
    let mut services = stack.services.iter();
    services.any(|service| service.uses_image(image))
}

struct Planner<'a> {
    stack: &'a Stack,
    project: &'a Project,
    platform: Option<&'a str>,
    nodes: &'a [Node],
    /// The images that have a job, or that get one after their bases.
    visited: BTreeSet<String>,
    jobs: Vec<BuildJob>,
}

impl Planner<'_> {
    /// Adds the job of `image` after those of its bases. An image that is only a base gets
    /// `reader_platform`, which is that of the build that reads it.
    fn add(&mut self, image: &str, reader_platform: Option<&str>) -> Result<(), CliError> {
        if !self.visited.insert(image.to_owned()) {
            return Ok(());
        }

        let build = &self.stack.builds[image];
        let is_only_base = !is_deployed(image, self.stack);
        let inherited = if is_only_base { reader_platform } else { None };
        let platform = match self.platform.or(inherited) {
            Some(platform) => platform.to_owned(),
            None => platform_for(image, self.stack, self.nodes)?,
        };

        let mut own_bases = BTreeSet::new();
        let mut other_bases = BTreeSet::new();
        for base in self.images_read_by(image, build) {
            // A build can take the name of the public image that it extends, and is then not its
            // own base.
            let base_build = self.stack.builds.get(&base);
            let is_built_by_other_job = base_build.is_some_and(|other| other != build);
            if is_built_by_other_job {
                self.add(&base, Some(&platform))?;
                own_bases.insert(base);
            } else {
                other_bases.insert(base);
            }
        }

        // Images with the same build and platform share one job.
        let mut jobs = self.jobs.iter_mut();
        match jobs.find(|job| job.build == *build && job.platform == platform) {
            Some(job) => job.images.push(image.to_owned()),
            None => self.jobs.push(BuildJob {
                build: build.clone(),
                platform,
                images: vec![image.to_owned()],
                own_bases,
                other_bases,
            }),
        }
        Ok(())
    }

    /// Returns the images that the Dockerfile and the additional contexts of a build name.
    fn images_read_by(&self, image: &str, build: &Build) -> BTreeSet<String> {
        let mut images = BTreeSet::new();

        if let Some(context) = self.project.contexts.get(image) {
            images.extend(context.dockerfile.images.iter().map(|name| full_name(name)));
        }

        // An additional context replaces the image that has its name.
        for name in build.additional_contexts.keys() {
            images.remove(&full_name(name));
        }

        for context in build.additional_contexts.values() {
            images.extend(match context {
                AdditionalContext::Service { image, .. } => Some(image.clone()),
                AdditionalContext::Url(url) => url.strip_prefix("docker-image://").map(full_name),
                AdditionalContext::Folder(_) => None,
            });
        }

        images.remove(&full_name("scratch"));
        images
    }
}

/// Spells an image as the stack does: with a tag, and without the prefix of Docker Hub.
fn full_name(image: &str) -> String {
    let mut reference = ImageRef::parse(image).with_default_tag();
    reference.name = reference.familiar().name;
    reference.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stack::build::tests::load;

    #[tokio::test]
    async fn base_is_built_first_and_unused_name_is_not_built() {
        let stack = load(
            r#"services:
              a: {build: {additional_contexts: {x: 'service:z'}, dockerfile_inline: FROM x}}
              b: {build: {dockerfile_inline: "ARG B=docker.io/library/tag\nFROM $${B}"}}
              c: {image: nginx, build: {dockerfile_inline: FROM nginx, tags: [tag, unused]}}
              z: {profiles: [off], build: {dockerfile_inline: FROM scratch}}"#,
        );
        let project = Project::open(&[], &stack).await.unwrap();

        let jobs = build_jobs(&stack, &project, Some("linux/amd64"), &[]).unwrap();

        let images = Vec::from_iter(jobs.iter().map(|job| job.images.join(" ")));
        let expected = [
            "shop_z:latest",
            "shop_a:latest",
            "tag:latest nginx:latest",
            "shop_b:latest",
        ];
        assert_eq!(images, expected);
        assert_eq!(Vec::from_iter(&jobs[1].own_bases), ["shop_z:latest"]);
        assert!(jobs[1].other_bases.is_empty());
        assert_eq!(Vec::from_iter(&jobs[2].other_bases), ["nginx:latest"]);
    }
}
