//! The `build` key of services, which only `peer deploy` applies.
//!
//! [`extract_builds`] reads the builds from the merged Compose files, checks them for cycles and
//! conflicts, and replaces each with the name of its image. The services can then be converted like
//! those without a build.
//!
//! An *additional context* is a further input of a build. It can be the image of another service,
//! which must then be built too.
//!
//! A service is *enabled* unless it belongs only to profiles that are not selected. *Private files*
//! hold variables, secrets or keys, and must not get into any image.

mod inputs;

pub use inputs::{AdditionalContext, Build, BuildSecret, DockerfileSource};

use crate::context::{Context, LoadReport};
use crate::convert::references;
use crate::environment_files::files_with_values;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::load::is_enabled;
use crate::service::normalize_image;
use crate::unset;
use peer_model::images::ImageRef;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// The reason why a value under `build` is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// A build has both `dockerfile` and `dockerfile_inline`.
    #[error("dockerfile and dockerfile_inline cannot be used together: remove one of them")]
    TwoDockerfiles,
    /// The additional context with this name has no value.
    #[error("{0:?}: expected NAME=PATH, NAME=URL or NAME=service:SERVICE")]
    ContextWithoutSource(String),
    /// An additional context names this service, which does not exist or has no `build`.
    #[error("service:{0} does not name a service that has a build key")]
    NoSuchBuild(String),
    /// The additional contexts of a build lead back to it.
    #[error("the build needs its own result: remove one service:NAME of the cycle")]
    Cycle,
    /// A secret in the long syntax has no `source`.
    #[error("source is missing: expected the name of a top-level secret")]
    SecretWithoutSource,
    /// An entry of `extra_hosts` has no address.
    #[error("expected HOST=ADDRESS")]
    HostWithoutAddress,
}

/// The build of one service.
struct ServiceBuild {
    image: String,
    build: Build,
}

impl ServiceBuild {
    /// Returns the services whose images are additional contexts of this build.
    fn base_services(&self) -> impl Iterator<Item = &String> {
        let contexts = self.build.additional_contexts.values();

        contexts.filter_map(|context| match context {
            AdditionalContext::Service { name, .. } => Some(name),
            AdditionalContext::Folder(_) | AdditionalContext::Url(_) => None,
        })
    }
}

/// Converts the short form of `build`, which is only the context, to the long form.
pub fn expand_build(build: &mut Value) {
    if build.is_string() {
        *build = json!({ "context": build.take() });
    }
}

/// Returns true if a build context is not a local folder.
pub fn is_url(context: &str) -> bool {
    context.contains("://") || context.starts_with("git@") || context.starts_with("github.com/")
}

/// Returns the names of the services that have a `build`. [`extract_builds`] removes that key.
pub fn services_with_build(merged: &Value) -> BTreeSet<String> {
    let services = merged["services"].as_object().into_iter().flatten();

    services
        .filter(|(_, service)| !service["build"].is_null())
        .map(|(name, _)| name.clone())
        .collect()
}

/// Replaces each enabled service's `build` with an `image`. Returns the builds by each name of their
/// images. They include the builds of disabled services that are an additional context of another.
pub fn extract_builds(
    merged: &mut Value,
    profiles: &[String],
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<BTreeMap<String, Build>, ComposeError> {
    let Some(Value::Object(services)) = merged.get_mut("services") else {
        return Ok(BTreeMap::new());
    };

    let mut enabled = Vec::new();
    for (name, service) in services.iter_mut() {
        let Some(build) = service.get_mut("build").filter(|build| !build.is_null()) else {
            continue;
        };
        expand_build(build);

        if is_enabled(&Field::new(format!("services.{name}"), service), profiles)? {
            enabled.push(name.clone());
        }
    }

    let by_service = read_builds(&enabled, merged, context, report)?;
    check_cycles(&by_service)?;
    let builds = by_image(&by_service, private_files(merged, context))?;

    for name in &enabled {
        let service = &mut merged["services"][name];
        service["image"] = json!(by_service[name].image);
        service["build"] = Value::Null;
    }
    Ok(builds)
}

/// Reads the builds of the `enabled` services, and all builds whose results they need.
fn read_builds(
    enabled: &[String],
    merged: &Value,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<BTreeMap<String, ServiceBuild>, ComposeError> {
    let mut builds = BTreeMap::new();
    let mut pending = Vec::from_iter(enabled.iter().rev().cloned());

    while let Some(name) = pending.pop() {
        if builds.contains_key(&name) {
            continue;
        }

        let service = Field::new(format!("services.{name}"), &merged["services"][&name]);
        let field = Field::new(format!("services.{name}.build"), &service.value["build"]);

        // The loader accepts an unset variable in a disabled service, and in a secret that no
        // service mounts. A build can use both, so they are checked here.
        unset::check(&field)?;
        unset::check(&Field::new(
            format!("services.{name}.image"),
            &service.value["image"],
        ))?;
        for secret in references(&field, "secrets") {
            unset::check(&Field::new(
                format!("secrets.{secret}"),
                &merged["secrets"][&secret],
            ))?;
        }

        let build = ServiceBuild {
            image: image_name(&name, &service, context)?,
            build: inputs::parse_build(&field, merged, context, report)?,
        };
        pending.extend(build.base_services().cloned());
        builds.insert(name, build);
    }

    Ok(builds)
}

/// Fails if the additional contexts of a build lead back to it.
fn check_cycles(builds: &BTreeMap<String, ServiceBuild>) -> Result<(), ComposeError> {
    for (name, build) in builds {
        let mut reached = BTreeSet::new();
        let mut pending = Vec::from_iter(build.base_services());

        while let Some(base) = pending.pop() {
            if base == name {
                let path = format!("services.{name}.build.additional_contexts");
                return Err(ComposeError::Key(path, BuildError::Cycle.into()));
            }
            if reached.insert(base) {
                pending.extend(builds[base].base_services());
            }
        }
    }

    Ok(())
}

/// Lists the builds under the names of their images. Fails if two different ones have one `image`.
fn by_image(
    by_service: &BTreeMap<String, ServiceBuild>,
    mut private_files: BTreeSet<PathBuf>,
) -> Result<BTreeMap<String, Build>, ComposeError> {
    let mut builds = BTreeMap::new();

    for (name, ServiceBuild { image, build }) in by_service {
        if builds.get(image).is_some_and(|other| other != build) {
            let error = KeyError::ConflictingBuilds(image.clone());
            return Err(ComposeError::Key(format!("services.{name}.build"), error));
        }

        builds.insert(image.clone(), build.clone());
        private_files.extend(build.ssh.values().flatten().cloned());
    }

    // A build's `tags` are further names of its image, which another service's `image` can use.
    for ServiceBuild { build, .. } in by_service.values() {
        for tag in &build.tags {
            builds.entry(tag.clone()).or_insert_with(|| build.clone());
        }
    }

    for build in builds.values_mut() {
        build.private_files.clone_from(&private_files);
    }
    Ok(builds)
}

/// Returns the files with the values of services and secrets, also those that the environment reads
/// in their place. The conversion of their keys reports their errors.
pub fn private_files(merged: &Value, context: &Context<'_>) -> BTreeSet<PathBuf> {
    let mut files = BTreeSet::new();

    for written in files_with_values(merged) {
        let path = context.path(written);
        files.extend(context.selection.own_file(&path));
        files.insert(path);
    }
    files
}

/// Returns the name and tag of the image that a service builds.
fn image_name(
    short_name: &str,
    service: &Field<'_>,
    context: &Context<'_>,
) -> Result<String, ComposeError> {
    let text = match service.non_empty("image")? {
        Some(image) => image,
        // `scoped` adds the stack's name as a prefix.
        None => context.scoped(short_name).to_ascii_lowercase(),
    };

    let reference = ImageRef::parse(&text);
    if reference.digest.is_some() || reference.validate().is_err() {
        return Err(service.error(KeyError::InvalidBuildName(text)));
    }
    Ok(normalize_image(&text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::project::tests::load;
    use peer_model::spec::PRE_START_LABEL;

    #[test]
    fn build_in_both_forms_is_merged() {
        let stack = load(&[
            "services: {web: {build: ./web}}",
            "services: {web: {build: {dockerfile: Prod, args: [SET, UNSET], sbom: true}}}",
        ])
        .unwrap();

        assert_eq!(stack.name, "myshop");
        assert_eq!(stack.services[0].spec.image(), "myshop_web:latest");

        let build = &stack.builds["myshop_web:latest"];
        assert!(build.context.ends_with("My Shop/web"));
        let dockerfile = DockerfileSource::File(build.context.join("Prod"));
        assert_eq!(build.dockerfile, dockerfile);
        assert_eq!(Vec::from_iter(build.args.keys()), ["SET"]);
        assert_eq!(stack.warnings, [""; 0]);
    }

    #[test]
    fn disabled_service_is_built_only_as_context_of_another() {
        let file = "{name: s, services: {
            web: {build: {additional_contexts: {a: 'service:base', b: github.com/a/b}}},
            base: {build: ., profiles: [off]}, other: {build: ., profiles: [off]}}}";
        let stack = load(&[file]).unwrap();

        let images = Vec::from_iter(stack.builds.keys());
        assert_eq!(images, ["s_base:latest", "s_web:latest"]);
        assert_eq!(stack.services.len(), 1);

        let url = AdditionalContext::Url("github.com/a/b".to_owned());
        assert_eq!(stack.builds["s_web:latest"].additional_contexts["b"], url);
    }

    #[test]
    fn invalid_build_is_refused() {
        for (keys, expected) in [
            ("secret: [a]", "did you mean secrets?"),
            ("secrets: [a]", "build.secrets[0]: a is not defined"),
            ("secrets: [{target: a}]", "source is missing"),
            (
                "dockerfile: a, dockerfile_inline: b",
                "cannot be used together",
            ),
            ("extra_hosts: [a]", "expected HOST=ADDRESS"),
            ("additional_contexts: [a]", "expected NAME=PATH"),
            ("additional_contexts: ['a=service:x']", "service:x does not"),
            (
                "additional_contexts: ['a=service:b']",
                "needs its own result",
            ),
            ("additional_contexts: ['a=service:c']", "UNSET is not set"),
        ] {
            let others = "b: {profiles: [off], build: {additional_contexts: ['a=service:a']}}, \
                          c: {profiles: [off], build: {target: $UNSET}}";
            let file = format!("services: {{a: {{build: {{{keys}}}}}, {others}}}");

            let error = load(&[&file]).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn image_is_built_after_those_of_its_dependencies() {
        let file = "services: {a: {image: app}, b: {image: app, build: b, depends_on: [c]}, \
                    c: {image: base, build: c}}";
        let stack = load(&[file]).unwrap();

        let builds = stack.builds_in_order();
        let images = Vec::from_iter(builds.iter().map(|(image, _)| image.as_str()));
        assert_eq!(images, ["base:latest", "app:latest"]);
    }

    #[test]
    fn pre_start_step_uses_pinned_image() {
        let file =
            "services: {web: {build: ., image: app, pre_start: [{command: up, image: app}]}}";
        let mut stack = load(&[file]).unwrap();

        let service = &mut stack.services[0];
        service.replace_image("app:latest", "app:latest@sha256:1");

        assert_eq!(service.spec.image(), "app:latest@sha256:1");
        assert_eq!(
            service.spec.label(PRE_START_LABEL),
            Some(r#"[{"command":"up","image":"app:latest@sha256:1"}]"#)
        );
    }

    #[test]
    fn service_that_cannot_be_deployed_is_refused() {
        for (services, expected) in [
            (
                "a: {image: x, build: a}, b: {image: x, build: b}",
                "another service builds",
            ),
            ("a: {image: x, pre_start: [{command: a && b}]}", "no shell"),
            (
                "a: {image: x, pre_start: [{command: a, per_replica: true}]}",
                "per_replica: not",
            ),
        ] {
            let error = load(&[&format!("services: {{{services}}}")]).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
