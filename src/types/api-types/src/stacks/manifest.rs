//! The *manifest* of a release: all networks, secrets, configs and services of a stack.
//!
//! The cluster stores a manifest as JSON, so a field can be added, but never renamed.
//!
//! Each part has a `key`, which is its name in the Compose files, and a `name` in the cluster.

use crate::{NetworkCreateRequest, ObjectSpec, ServiceSpec, StringMap};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The desired state of a stack.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Manifest {
    /// The networks that the services use.
    pub networks: Vec<ManifestNetwork>,
    /// The secrets and configs.
    pub objects: Vec<ManifestObject>,
    /// The services, each after its dependencies.
    pub services: Vec<ManifestService>,
    /// The names of services that are neither deployed nor pruned.
    pub disabled_services: BTreeSet<String>,
    /// The repository that has the files.
    pub project: Project,
    /// In a stored manifest, the services with [`WriteScope::Nothing`]. The cluster moves them here
    /// from `services`, and returns them there.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub untouched_services: Vec<ManifestService>,
    /// What a client needs to interpolate the files again. The cluster does not interpret it.
    pub source: String,
    /// The images that were built for the services. The cluster does not interpret them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub builds: Vec<ManifestBuild>,
    /// The release from which those images were promoted, if the deploy has not built them itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub images_from: Option<ImageOrigin>,
}

/// A built image, with all that another stack needs to use it without a local engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManifestBuild {
    /// The keys of the services that run it, and `KEY.pre-start` for a hook that names it.
    pub users: BTreeSet<String>,
    /// The pushed image, with its digest.
    pub image: String,
    /// Its platform, such as `linux/amd64`.
    pub platform: String,
    /// A digest of each setting of the build, by a name such as `target` or `args.VERSION`.
    pub settings: StringMap,
    /// The images that the build has read, separated by commas.
    pub bases: String,
    /// The paths that the image declares as volumes.
    pub volumes: BTreeSet<String>,
    /// Whether the image has files below each path that the deploy has examined.
    pub has_files: BTreeMap<String, bool>,
}

/// The release whose images another stack uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageOrigin {
    /// The name of its stack.
    pub stack: String,
    /// Its number.
    pub release: u64,
}

/// The identity of a project in Git. All fields are empty for a folder outside Git.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Project {
    /// The repository's remotes, each as a host and a path, such as `example.com/team/shop`.
    pub remotes: BTreeSet<String>,
    /// The commits without a parent. A shallow clone has none.
    pub first_commits: BTreeSet<String>,
    /// The project's folder within the repository, with a slash at its end. Empty for the top.
    pub folder: String,
}

/// A network of a manifest.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManifestNetwork {
    /// The name in the files.
    pub key: String,
    /// The name in the cluster.
    pub name: String,
    /// The settings with which it is created if it is missing. `None` for an external network.
    pub spec: Option<NetworkCreateRequest>,
    /// The key `internal`, which an external network can have too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub internal: Option<bool>,
    /// The key `attachable`, which an external network can have too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attachable: Option<bool>,
}

/// The type of a [`ManifestObject`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FileKind {
    /// A secret.
    #[default]
    Secret,
    /// A config.
    Config,
}

impl FileKind {
    /// Returns `secret` or `config`.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    /// Returns `secrets` or `configs`, which is both the Compose key and the API's path segment.
    pub fn plural(self) -> &'static str {
        match self {
            Self::Secret => "secrets",
            Self::Config => "configs",
        }
    }
}

/// A secret or config of a manifest.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManifestObject {
    /// The type.
    pub kind: FileKind,
    /// The name in the files.
    pub key: String,
    /// The name in the cluster, without a version suffix.
    pub name: String,
    /// The labels, the drivers and the content. `None` for an external object. A stored manifest
    /// has no content, but `digest` and `version` in its place.
    pub spec: Option<ObjectSpec>,
    /// Identifies the content. The cluster sets it if `spec` has content.
    pub digest: String,
    /// The name of the version that has the content. It is ignored if `spec` has content.
    pub version: String,
}

/// A service of a manifest.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManifestService {
    /// The name in the files.
    pub key: String,
    /// The spec, which has the name in the cluster. It refers to networks, secrets and configs by
    /// their names.
    pub spec: ServiceSpec,
    /// The value of `X-Registry-Auth`. Without one, the service keeps its credentials. The cluster
    /// never returns it.
    pub registry_auth: Option<String>,
    /// True if the client has built the image.
    pub is_built: bool,
    /// The paths that the image declares as volumes, as far as the client knows. Only the plan's
    /// notes use them.
    pub image_volumes: BTreeSet<String>,
    /// True if the spec's restart policy is a default, which the files do not state.
    pub has_implied_restart: bool,
    /// True if the service starts its new tasks first where it can, unless its spec names an order.
    pub prefers_start_first: bool,
    /// The services that this one waits for, by their keys.
    pub depends_on: BTreeMap<String, Dependency>,
    /// The ID of the node that already has the data, for each unbound volume. The agent sets it.
    pub existing_volumes: StringMap,
    /// How much of `spec` the release writes. The cluster never returns it.
    #[serde(skip_serializing_if = "WriteScope::is_whole")]
    pub scope: WriteScope,
}

/// The part of a spec that a release writes. Only a release of variables writes less than all.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub enum WriteScope {
    /// The service gets the spec.
    #[default]
    Whole,
    /// The service is neither written nor awaited, and need not exist.
    Nothing,
    /// The service gets what has changed since this spec, and keeps everything else.
    ChangesSince(Box<EarlierSpec>),
}

impl WriteScope {
    /// Returns true for [`Self::Whole`].
    pub fn is_whole(&self) -> bool {
        matches!(self, Self::Whole)
    }
}

/// What an earlier release has given a service.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EarlierSpec {
    /// The spec in that release's manifest.
    pub spec: ServiceSpec,
    /// The secrets and configs of `spec`, with the versions that the release has selected.
    pub objects: Vec<ManifestObject>,
}

impl ManifestService {
    /// Returns the name in the cluster.
    pub fn name(&self) -> &str {
        self.spec.name.as_deref().unwrap_or_default()
    }
}

/// The state of a dependency that its dependent waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DependencyCondition {
    /// `service_started`
    Started,
    /// `service_healthy`
    Healthy,
    /// `service_completed_successfully`
    Completed,
}

/// One entry of `depends_on`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Dependency {
    /// The state to wait for.
    pub condition: DependencyCondition,
    /// If false, the dependent is also deployed if the condition cannot be met.
    pub required: bool,
}

impl Dependency {
    /// An entry in the short syntax of `docker stack deploy`.
    pub const SHORT: Self = Self {
        condition: DependencyCondition::Started,
        required: false,
    };
}

/// The specs have passwords.
impl std::fmt::Debug for Manifest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Manifest({} services)", self.services.len())
    }
}
