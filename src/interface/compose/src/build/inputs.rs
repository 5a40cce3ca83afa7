//! The inputs of one build, as the keys under `build` give them.
//!
//! The parameter `context` has the settings of the load, such as its folder and its variables. It
//! is unrelated to a build's context, the files that the builder receives.

use super::{BuildError, image_name, is_url};
use crate::context::{Context, LoadReport};
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::include::value_of_variable;
use crate::keys;
use crate::service::normalize_image;
use peer_api_types::FileKind;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;

/// The inputs of one `docker build`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Build {
    /// An absolute path, or the URL of a Git repository.
    pub context: PathBuf,
    /// The instructions.
    pub dockerfile: DockerfileSource,
    /// The further contexts, by the name that the Dockerfile uses.
    pub additional_contexts: BTreeMap<String, AdditionalContext>,
    /// The build arguments.
    pub args: BTreeMap<String, String>,
    /// The secrets, by the id that the Dockerfile uses.
    pub secrets: BTreeMap<String, BuildSecret>,
    /// The SSH keys or agent sockets, by id. An id without a path means the user's agent.
    pub ssh: BTreeMap<String, Option<PathBuf>>,
    /// The stage to build.
    pub target: Option<String>,
    /// The labels of the image.
    pub labels: BTreeMap<String, String>,
    /// Further names of the image, each with a tag.
    pub tags: Vec<String>,
    /// The platforms that the build supports. If this is empty, it supports all.
    pub platforms: Vec<String>,
    /// The network of `RUN` instructions.
    pub network: Option<String>,
    /// Further host names for `RUN` instructions, as `HOST:ADDRESS`.
    pub extra_hosts: Vec<String>,
    /// The size of `/dev/shm` in bytes.
    pub shm_size: Option<u64>,
    /// The limits of `RUN` instructions, as `NAME=SOFT:HARD`.
    pub ulimits: Vec<String>,
    /// The privileges that `RUN` instructions may request.
    pub entitlements: BTreeSet<String>,
    /// The caches to import, in the syntax of buildx.
    pub cache_from: Vec<String>,
    /// The caches to export, in the syntax of buildx.
    pub cache_to: Vec<String>,
    /// True if no stage uses the cache.
    pub no_cache: bool,
    /// The stages that do not use the cache.
    pub no_cache_filter: Vec<String>,
    /// True if base images are pulled even if the engine has them.
    pub pull: bool,
    /// The files with the stack's variables, secrets and SSH keys, which no context may provide.
    pub private_files: BTreeSet<PathBuf>,
}

/// The place of a build's instructions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum DockerfileSource {
    /// The `Dockerfile` at the top of the context.
    #[default]
    Default,
    /// An absolute path, or a path in the Git repository.
    File(PathBuf),
    /// The text of `dockerfile_inline`.
    Inline(String),
}

/// One entry of `additional_contexts`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdditionalContext {
    /// The absolute path of a local folder.
    Folder(PathBuf),
    /// A URL, including `docker-image://NAME`.
    Url(String),
    /// The result of another service's build.
    Service {
        /// The short name of the service.
        name: String,
        /// The name and tag of its image.
        image: String,
    },
}

/// The source of a build's secret. A deploy that builds nothing does not need it, so a missing value
/// is no error of the files.
#[derive(Clone, PartialEq, Eq)]
pub enum BuildSecret {
    /// The absolute path of a file.
    File(PathBuf),
    /// The value of a variable.
    Value(String),
    /// The name of a variable that is not set.
    Unset(String),
    /// The name of a secret that has no source on this machine, such as an external one.
    NotLocal(String),
}

impl fmt::Debug for BuildSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("BuildSecret(..)")
    }
}

/// Reads the long form of a `build`. `merged` has the secrets and the services that it can name.
pub fn parse_build(
    field: &Field<'_>,
    merged: &Value,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Build, ComposeError> {
    // This fails unless `build` is a mapping.
    field.map()?;
    keys::check(field, "services.*.build", context, report);

    let texts = |key| Ok::<_, ComposeError>(field.optional(key, Field::texts)?.unwrap_or_default());
    let is_set = |key| Ok::<_, ComposeError>(field.optional(key, Field::boolean)? == Some(true));

    let mut entitlements = BTreeSet::from_iter(texts("entitlements")?);
    if is_set("privileged")? {
        entitlements.insert("security.insecure".to_owned());
    }

    let source = field.non_empty("context")?.unwrap_or_default();
    let location = if is_url(&source) {
        PathBuf::from(&source)
    } else {
        context.path(&source)
    };

    Ok(Build {
        dockerfile: dockerfile(field, &location)?,
        context: location,
        additional_contexts: additional_contexts(field, merged, context)?,
        args: args(field, context)?,
        secrets: secrets(field, merged, context)?,
        ssh: ssh(field, context)?,
        target: field.non_empty("target")?,
        labels: field.optional("labels", Field::labels)?.unwrap_or_default(),
        tags: Vec::from_iter(texts("tags")?.iter().map(|tag| normalize_image(tag))),
        platforms: texts("platforms")?,
        network: field.non_empty("network")?,
        extra_hosts: field.optional("extra_hosts", hosts)?.unwrap_or_default(),
        shm_size: field.optional("shm_size", Field::bytes)?,
        ulimits: field.optional("ulimits", ulimits)?.unwrap_or_default(),
        entitlements,
        cache_from: texts("cache_from")?,
        cache_to: texts("cache_to")?,
        no_cache: is_set("no_cache")?,
        no_cache_filter: texts("no_cache_filter")?,
        pull: is_set("pull")?,
        // `extract_builds` fills this in, because it depends on all services.
        private_files: BTreeSet::new(),
    })
}

fn dockerfile(
    field: &Field<'_>,
    location: &std::path::Path,
) -> Result<DockerfileSource, ComposeError> {
    let file = field.non_empty("dockerfile")?;
    let inline = field.non_empty("dockerfile_inline")?;

    Ok(match (file, inline) {
        (Some(_), Some(_)) => return Err(field.error(BuildError::TwoDockerfiles)),
        // A `location` that is not absolute is the URL of a Git repository.
        (Some(file), None) if location.is_absolute() => DockerfileSource::File(location.join(file)),
        (Some(file), None) => DockerfileSource::File(file.into()),
        (None, Some(text)) => DockerfileSource::Inline(text),
        (None, None) => DockerfileSource::Default,
    })
}

/// An argument without a value takes it from the environment, or keeps the Dockerfile's default.
fn args(
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<BTreeMap<String, String>, ComposeError> {
    let mut args = BTreeMap::new();

    for (name, value) in field.optional("args", Field::pairs)?.unwrap_or_default() {
        let value = value.or_else(|| context.variables.get(&name).map(str::to_owned));
        if let Some(value) = value {
            args.insert(name, value);
        }
    }
    Ok(args)
}

fn additional_contexts(
    field: &Field<'_>,
    merged: &Value,
    context: &Context<'_>,
) -> Result<BTreeMap<String, AdditionalContext>, ComposeError> {
    let mut contexts = BTreeMap::new();
    let Some(field) = field.get("additional_contexts") else {
        return Ok(contexts);
    };

    for (name, source) in field.pairs()? {
        let Some(source) = source else {
            return Err(field.error(BuildError::ContextWithoutSource(name)));
        };

        let additional = match source.strip_prefix("service:") {
            Some(other) => {
                let service = Field::new(format!("services.{other}"), &merged["services"][other]);
                if service.get("build").is_none() {
                    return Err(field.error(BuildError::NoSuchBuild(other.to_owned())));
                }

                AdditionalContext::Service {
                    name: other.to_owned(),
                    image: image_name(other, &service, context)?,
                }
            }
            None if is_url(&source) => AdditionalContext::Url(source),
            None => AdditionalContext::Folder(context.path(&source)),
        };
        contexts.insert(name, additional);
    }

    Ok(contexts)
}

fn secrets(
    field: &Field<'_>,
    merged: &Value,
    context: &Context<'_>,
) -> Result<BTreeMap<String, BuildSecret>, ComposeError> {
    let mut secrets = BTreeMap::new();

    for entry in field.optional_items("secrets")? {
        let name = if entry.value.is_object() {
            let source = entry.non_empty("source")?;
            source.ok_or_else(|| entry.error(BuildError::SecretWithoutSource))?
        } else {
            entry.text()?
        };

        let Some(definition) = merged["secrets"].get(&name) else {
            return Err(entry.error(KeyError::UndefinedFile(FileKind::Secret, name)));
        };
        let definition = Field::new(format!("secrets.{name}"), definition);

        let secret = if let Some(variable) = definition.non_empty("environment")? {
            match value_of_variable(&definition, &variable, context) {
                Some(value) => BuildSecret::Value(value.to_owned()),
                None => BuildSecret::Unset(variable),
            }
        } else if let Some(file) = definition.non_empty("file")? {
            BuildSecret::File(context.own_file(&definition, &file)?)
        } else {
            BuildSecret::NotLocal(name.clone())
        };
        secrets.insert(entry.non_empty("target")?.unwrap_or(name), secret);
    }

    Ok(secrets)
}

fn ssh(
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<BTreeMap<String, Option<PathBuf>>, ComposeError> {
    let mut keys = BTreeMap::new();

    for (id, path) in field.optional("ssh", Field::pairs)?.unwrap_or_default() {
        let path = path.filter(|path| !path.is_empty());
        keys.insert(id, path.map(|path| context.path(&path)));
    }
    Ok(keys)
}

/// Converts `extra_hosts` in either syntax. A host can have several addresses.
fn hosts(field: &Field<'_>) -> Result<Vec<String>, ComposeError> {
    let mut pairs = Vec::new();
    if field.value.is_object() {
        for (host, addresses) in field.entries()? {
            pairs.push((host.to_owned(), addresses.texts()?.join(",")));
        }
    } else {
        for item in field.items()? {
            let text = item.text()?;
            let Some((host, addresses)) = text.split_once(['=', ':']) else {
                return Err(item.error(BuildError::HostWithoutAddress));
            };
            pairs.push((host.to_owned(), addresses.to_owned()));
        }
    }

    let mut hosts = Vec::new();
    for (host, addresses) in pairs {
        for address in addresses.split(',') {
            hosts.push(format!("{host}:{}", address.trim_matches(['[', ']'])));
        }
    }
    Ok(hosts)
}

/// Converts `ulimits`. An entry has `soft` and `hard`, or one number for both.
fn ulimits(field: &Field<'_>) -> Result<Vec<String>, ComposeError> {
    let mut ulimits = Vec::new();

    for (name, limit) in field.entries()? {
        let soft: i64 = limit.get("soft").as_ref().unwrap_or(&limit).parsed()?;
        let hard: i64 = limit.get("hard").as_ref().unwrap_or(&limit).parsed()?;
        ulimits.push(format!("{name}={soft}:{hard}"));
    }
    Ok(ulimits)
}
