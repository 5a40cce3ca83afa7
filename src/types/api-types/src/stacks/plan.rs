//! The *plan* of a release: what it would change if it started now.

use crate::serde_support::string_enum;
use crate::{ErrorBody, ResourceKind, Warning};
use serde::{Deserialize, Serialize};

/// The result of validating a release. Making it changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleasePlan {
    /// The changes.
    pub changes: Vec<PlannedChange>,
    /// Lines about the decisions that the files do not show.
    pub notes: Vec<String>,
    /// The warnings of the changes.
    pub warnings: Vec<PlanWarning>,
    /// Why the cluster would refuse the release. If there is one, `changes` is incomplete.
    pub errors: Vec<PlanError>,
}

string_enum! {
    /// What a release does with an object.
    pub enum ChangeAction {
        /// It creates the object.
        Create = "create",
        /// It changes the object.
        Update = "update",
        /// It removes the object.
        Remove = "remove",
        /// It returns a service to an earlier spec.
        RollBack = "roll_back",
    }
}

/// The change of one object.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlannedChange {
    /// The kind of change.
    pub action: ChangeAction,
    /// A network, secret, config or service.
    pub kind: ResourceKind,
    /// The object's name.
    pub name: String,
    /// Describes an update that has no `differences`.
    pub reason: String,
    /// The fields of a service that change. The values may be passwords.
    pub differences: Vec<Difference>,
}

/// A field that is set in only one spec, or that has different values in two specs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Difference {
    /// The field's path, for example `TaskTemplate.ContainerSpec.Env`.
    pub path: String,
    /// The old value as JSON text, or `None` if the field was not set.
    pub old: Option<String>,
    /// The new value as JSON text, or `None` if the field is not set.
    pub new: Option<String>,
}

/// A warning about one part of a manifest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PlanWarning {
    /// The part's path in the files, such as `services.web`. Empty for the whole stack.
    pub part: String,
    /// The warning. Its field is one of that part's spec.
    pub warning: Warning,
}

/// A reason to refuse a release.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlanError {
    /// The part's path in the files, such as `services.web`. Empty for the whole stack.
    pub part: String,
    /// The error. Its field is one of that part's spec.
    pub error: ErrorBody,
    /// What to do, unless the error states it.
    pub hint: String,
}
