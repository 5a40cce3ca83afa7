//! The requests of a plan that change a whole stack.

use super::op::{JobParams, ServiceParams};
use peer_api_types::DependencyCondition;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A command for a stack.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StackCommand {
    /// Submits a release of these files, like `peer deploy`.
    Deploy(StackFiles),
    /// Sets the stack's only variable to this value, like `peer env set`.
    SetVariable(String),
    /// Cancels the active releases.
    Cancel,
    /// Rolls back the last change, like `peer stack rollback`.
    Undo,
    /// Returns to the files of the release with this number.
    RollBackTo(u64),
    /// Removes the stack, and keeps its variable.
    Remove,
    /// Removes the stack and its variable, like `peer stack rm --volumes`.
    RemoveWithData,
}

/// The files of a stack, and the options of their deploy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StackFiles {
    /// The services, each after its dependencies.
    pub services: Vec<StackService>,
    /// Selects the content of the stack's only secret.
    pub secret: u32,
    /// Whether the services that are no jobs share a network.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_network: bool,
    /// The size of a comment in the files. Above 512 KiB, a release takes several requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comment_kib: Option<usize>,
    /// Whether the release removes the services that the files lack.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub prunes: bool,
    /// Whether the release ends once all services are written.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_detached: bool,
    /// Whether the changes of the release remain if it fails.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_failure: bool,
    /// How long the release may wait for its services, or `None` for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_s: Option<u64>,
    /// The lifetime of a preview.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_s: Option<u64>,
}

/// One service in the files of a stack.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StackService {
    /// The name in the files. The name in the cluster is `STACK_KEY`.
    pub key: String,
    /// The settings.
    pub spec: StackServiceSpec,
    /// Whether the tasks mount the stack's secret, and have its variable in their environment.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_passwords: bool,
    /// The state that each dependency must reach first, by its key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub depends_on: BTreeMap<String, DependencyCondition>,
}

/// The settings of a [`StackService`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StackServiceSpec {
    /// Its tasks keep running.
    Service(Box<ServiceParams>),
    /// Its tasks complete.
    Job(JobParams),
}

impl StackService {
    /// Returns a service without passwords and dependencies.
    pub fn new(key: &str, spec: impl Into<StackServiceSpec>) -> Self {
        Self {
            key: key.to_owned(),
            spec: spec.into(),
            has_passwords: false,
            depends_on: BTreeMap::new(),
        }
    }

    /// Adds a dependency on the service `key`.
    pub fn after(mut self, key: &str, condition: DependencyCondition) -> Self {
        self.depends_on.insert(key.to_owned(), condition);
        self
    }

    /// Gives the tasks the stack's secret and its variable.
    pub fn with_passwords(mut self) -> Self {
        self.has_passwords = true;
        self
    }
}

impl From<ServiceParams> for StackServiceSpec {
    fn from(params: ServiceParams) -> Self {
        Self::Service(Box::new(params))
    }
}

impl From<JobParams> for StackServiceSpec {
    fn from(params: JobParams) -> Self {
        Self::Job(params)
    }
}
