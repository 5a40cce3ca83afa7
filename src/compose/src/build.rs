//! The `build` key of a project's services.
//!
//! [`extract_builds`] removes the builds from the merged files. What remains is an ordinary stack,
//! except for bind mounts of relative paths, which the deploy replaces.

use crate::context::{Context, LoadReport};
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::load::is_enabled;
use crate::service::normalize_image;
use peer_model::image::ImageRef;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// The inputs of one `docker build`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    /// An absolute path, or the URL of a Git repository.
    pub context: PathBuf,
    /// An absolute path, or a path in the Git repository.
    pub dockerfile: Option<PathBuf>,
    /// The build arguments.
    pub args: BTreeMap<String, String>,
    /// The stage to build.
    pub target: Option<String>,
    /// True if the build must have no network.
    pub is_offline: bool,
    /// The stack's `env_file`s and the files of its secrets, which the build must not get.
    pub private_files: BTreeSet<PathBuf>,
}

const APPLIED_KEYS: [&str; 4] = ["context", "dockerfile", "args", "target"];

/// Converts the short form of `build`, which is only the context, to the long form.
pub fn expand_build(build: &mut Value) {
    if build.is_string() {
        *build = json!({ "context": build.take() });
    }
}

/// Returns true if a build context is not a local folder.
pub fn is_url(context: &str) -> bool {
    context.contains("://") || context.starts_with("git@")
}

/// Returns the names of the services that have a `build`. [`extract_builds`] removes that key.
pub fn services_with_build(merged: &Value) -> BTreeSet<String> {
    let services = merged["services"].as_object().into_iter().flatten();

    services
        .filter(|(_, service)| !service["build"].is_null())
        .map(|(name, _)| name.clone())
        .collect()
}

/// Replaces each enabled service's `build` with an `image`. Returns the builds by image name.
pub fn extract_builds(
    merged: &mut Value,
    profiles: &[String],
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<BTreeMap<String, Build>, ComposeError> {
    let private_files = private_files(merged, context);

    let mut builds = BTreeMap::new();
    let Some(Value::Object(services)) = merged.get_mut("services") else {
        return Ok(builds);
    };

    for (name, service) in services.iter_mut() {
        if let Some(build) = service.get_mut("build") {
            expand_build(build);
        }

        let field = Field::new(format!("services.{name}"), service);
        let Some(build_field) = field.get("build") else {
            continue;
        };
        if !is_enabled(&field, profiles)? {
            continue;
        }

        let image = image_name(name, &field, context)?;
        let build = Build {
            private_files: private_files.clone(),
            ..parse_build(&build_field, context, report)?
        };
        if builds.get(&image).is_some_and(|other| *other != build) {
            return Err(build_field.error(KeyError::ConflictingBuilds(image)));
        }

        service["image"] = json!(image);
        service["build"] = Value::Null;
        builds.insert(image, build);
    }

    Ok(builds)
}

/// Returns the paths in every `env_file` and in the `file` of every secret. The conversion of these
/// keys reports their errors.
fn private_files(merged: &Value, context: &Context<'_>) -> BTreeSet<PathBuf> {
    let section = |key: &str| merged[key].as_object().into_iter().flatten();

    let mut entries = Vec::from_iter(section("secrets").map(|(_, secret)| &secret["file"]));
    for (_, service) in section("services") {
        match &service["env_file"] {
            Value::Array(files) => entries.extend(files),
            file => entries.push(file),
        }
    }

    entries
        .into_iter()
        .filter_map(|entry| entry.get("path").unwrap_or(entry).as_str())
        .map(|path| context.path(path))
        .collect()
}

/// Returns the name and tag of the image that a service builds.
fn image_name(
    short_name: &str,
    service: &Field<'_>,
    context: &Context<'_>,
) -> Result<String, ComposeError> {
    let text = match service.non_empty("image")? {
        Some(image) => image,
        None => context.scoped(short_name).to_ascii_lowercase(),
    };

    let reference = ImageRef::parse(&text);
    if reference.digest.is_some() || reference.validate().is_err() {
        return Err(service.error(KeyError::InvalidBuildName(text)));
    }
    Ok(normalize_image(&text))
}

fn parse_build(
    field: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Build, ComposeError> {
    // Ignoring this key would build another Dockerfile.
    if let Some(inline) = field.get("dockerfile_inline") {
        return Err(inline.error(KeyError::InlineDockerfile));
    }

    let is_offline = field.non_empty("network")?.as_deref() == Some("none");

    for (key, value) in field.entries()? {
        if key == "network" && is_offline {
            continue;
        }
        if !APPLIED_KEYS.contains(&key) && !key.starts_with("x-") {
            report.warn(
                &value.path,
                "ignored: a build uses only context, dockerfile, args and target",
            );
        }
    }

    // An argument without a value takes it from the environment, or keeps the Dockerfile's default.
    let mut args = BTreeMap::new();
    for (name, value) in field.optional("args", Field::pairs)?.unwrap_or_default() {
        let value = value.or_else(|| context.variables.get(&name).map(str::to_owned));
        if let Some(value) = value {
            args.insert(name, value);
        }
    }

    let source = field.non_empty("context")?.unwrap_or_default();
    let mut build = Build {
        context: PathBuf::from(&source),
        dockerfile: field.non_empty("dockerfile")?.map(PathBuf::from),
        args,
        target: field.non_empty("target")?,
        is_offline,
        private_files: BTreeSet::new(),
    };

    if !is_url(&source) {
        build.context = context.path(&source);
        build.dockerfile = build.dockerfile.map(|file| build.context.join(file));
    }
    Ok(build)
}

#[cfg(test)]
mod tests {
    use crate::project::tests::load;
    use peer_model::spec::PRE_START_LABEL;

    #[test]
    fn build_in_both_forms_is_merged() {
        let stack = load(&[
            "services: {web: {build: ./web}}",
            "services: {web: {build: {dockerfile: Prod, args: [SET, UNSET], ssh: [default]}}}",
        ])
        .unwrap();

        assert_eq!(stack.name, "myshop");
        assert_eq!(stack.services[0].spec.image(), "myshop_web:latest");

        let build = &stack.builds["myshop_web:latest"];
        assert!(build.context.ends_with("My Shop/web"));
        assert_eq!(build.dockerfile, Some(build.context.join("Prod")));
        assert_eq!(Vec::from_iter(build.args.keys()), ["SET"]);
        assert!(stack.warnings[0].starts_with("services.web.build.ssh: ignored"));
    }

    #[test]
    fn build_without_network_is_applied() {
        let stack = load(&["{name: app, services: {web: {build: {network: none}}}}"]).unwrap();

        assert!(stack.builds["app_web:latest"].is_offline);
        assert_eq!(stack.warnings, [""; 0]);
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
