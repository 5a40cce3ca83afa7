//! Releases: the leader's way to change a whole stack.
//!
//! A client submits a manifest, which it has derived from the Compose files. The leader tries all
//! of its changes, and commits a release only if each one is valid. The `controller` then makes the
//! changes, waits for the services, and rolls them back after a failure.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`draft`], `storage` | A manifest on its way to the leader, and its sealed records |
//! | `commands`, `undo`, `removal` | The requests of operators |
//! | `acceptance` | Whether a new release fits the stack's history, and the write that adds it |
//! | `data` | Which volumes and pushed images belong to a stack |
//! | `history` | Which release is running, and which one has the stack's current files |
//! | [`plan`], `checks`, `order` | The validation of a release, and the order of its services |
//! | `project`, `notes` | Which files may deploy a stack, and the plan's lines about data |
//! | `writer` | The changes of a release, both for its validation and for real |
//! | `controller`, `runner` | The progress of the running releases |
//! | `queries`, `conditions` | The state that clients read |
//! | `backup` | The stacks in the cluster's backup |
//!
//! # Terms
//!
//! - A release has one *step* for each service. To *write* a service is to create or update it,
//!   with the same validation as an operator's request.
//! - A release is *active* while it waits or runs. It is *overridden* if another command changes
//!   one of its services before it ends.
//! - A *detached* release ends after its writes, without waiting for the services to converge.
//! - A deployed service is *obsolete* if the stack's files no longer contain it. To *prune* it is
//!   to remove it.
//! - A *draft* is a manifest with the contents of its secrets and configs.
//! - A *part* is a path in the Compose files, such as `services.web`. It locates an error or a
//!   warning.
//! - An *undo* is a release that returns services to their earlier revisions.
//!
//! # Invariants
//!
//! - A stack has at most one running release, and at most one waiting release, which is newer.
//! - A change and the release's record of that change are one entry of the command log. A new
//!   leader therefore repeats no write, and no pre-start hook runs twice.
//! - A release succeeds only if each of its services has converged, and still has the release's
//!   spec, apart from its number of replicas and rotated secrets.

mod acceptance;
pub(crate) mod backup;
mod checks;
pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod controller;
mod data;
pub mod draft;
mod history;
mod notes;
mod order;
pub mod plan;
mod project;
mod queries;
pub(crate) mod removal;
mod runner;
mod storage;
mod undo;
mod writer;

use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, StackError};
use peer_model::ids::ServiceId;
use peer_model::services::Service;
use peer_model::spec::ServiceSpec;
use peer_model::stacks::Failure;

/// A reason why the cluster does not accept a release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The path of the invalid part in the files, such as `services.web`. Empty for the whole stack.
    pub part: String,
    /// The error.
    pub error: Box<RequestError>,
    /// What to do, unless the error states it.
    pub hint: String,
}

impl Refusal {
    /// Returns the refusal of one part.
    pub fn of_part(part: String, error: impl Into<RequestError>) -> Self {
        Self {
            part,
            error: Box::new(error.into()),
            hint: String::new(),
        }
    }

    /// Returns a refusal that concerns several parts, or a part that the files lack.
    fn of_stack(reason: String, hint: impl Into<String>) -> Self {
        Self {
            part: String::new(),
            error: Box::new(StackError::Refused(reason).into()),
            hint: hint.into(),
        }
    }

    /// Returns the part and the error as one clause.
    fn message(&self) -> String {
        if self.part.is_empty() {
            self.error.to_string()
        } else {
            format!("{}: {}", self.part, self.error)
        }
    }
}

impl From<RequestError> for Refusal {
    fn from(error: RequestError) -> Self {
        Self::of_part(String::new(), error)
    }
}

impl From<Refusal> for RequestError {
    fn from(refusal: Refusal) -> Self {
        if refusal.part.is_empty() && refusal.hint.is_empty() {
            return *refusal.error;
        }

        let mut text = refusal.message();
        if !refusal.hint.is_empty() {
            text = format!("{text}: {}", refusal.hint);
        }
        StackError::Refused(text).into()
    }
}

/// A service and the spec that it should run.
#[derive(Clone, Copy)]
struct Deployed<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
}

impl<'a> Deployed<'a> {
    /// Returns the service with this name, whichever stack it belongs to.
    fn find(name: &str, cluster: &'a ClusterState) -> Option<Self> {
        let id = ServiceId::from_name(cluster.id, name);
        Self::of(cluster.store.service(id)?, cluster)
    }

    /// Iterates over the services of all stacks, and those of none.
    fn all(cluster: &'a ClusterState) -> impl Iterator<Item = Self> {
        let services = cluster.store.listed_services();
        services.filter_map(|service| Self::of(service, cluster))
    }

    /// Returns the services of one stack, sorted by name.
    fn in_stack(stack: &str, cluster: &'a ClusterState) -> Vec<Self> {
        let own = Self::all(cluster).filter(|deployed| deployed.stack() == Some(stack));

        let mut services = Vec::from_iter(own);
        services.sort_by_key(|deployed| &deployed.service.name);
        services
    }

    fn of(service: &'a Service, cluster: &'a ClusterState) -> Option<Self> {
        let spec = cluster.specs.get(service.current)?;
        Some(Self { service, spec })
    }

    fn stack(&self) -> Option<&'a str> {
        self.spec.stack()
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self {
            message: refusal.message(),
            hint: refusal.hint,
            ..Self::default()
        }
    }
}
