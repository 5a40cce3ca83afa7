//! Pins, which tie a command to the objects that its request named when a node accepted it.
//!
//! The id of a service, secret, config or network derives from its name. While a command waits for
//! the leader or in the queue, its object can be replaced by another one with the same id. A version
//! detects that. A request without a version gets the creation time of each object instead.

use crate::io::{Request, RequestError, ResourceKind};
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::object::ObjectKind;
use peer_model::time::WallTime;
use peer_store::Store;
use serde::{Deserialize, Serialize};

/// An object that must still exist when the leader decides a command.
#[derive(Debug, Serialize, Deserialize)]
pub struct Pin {
    target: Target,
    name: String,
    created: WallTime,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Target {
    Service(ServiceId),
    Object(ObjectKind, ObjectId),
}

impl Pin {
    /// Returns the pins for the existing objects that a request changes without a version.
    pub fn all_of(request: &Request, store: &Store) -> Vec<Self> {
        let targets = match request {
            Request::Batch(batch) => batch
                .parts()
                .flatten()
                .flat_map(|part| targets(&part))
                .collect(),
            request => targets(request),
        };

        let pins = targets.into_iter().map(|target| Self::new(target, store));
        pins.flatten().collect()
    }

    fn new(target: Target, store: &Store) -> Option<Self> {
        let (name, created) = match target {
            Target::Service(id) => {
                let service = store.service(id)?;
                (service.name.clone(), service.created)
            }
            Target::Object(kind, id) => {
                let object = store.object(kind, id)?;
                (object.name.clone(), object.created)
            }
        };

        Some(Self {
            target,
            name,
            created,
        })
    }

    /// Fails if the object was removed, even if a later one has its name.
    pub fn check(&self, store: &Store) -> Result<(), RequestError> {
        let current = Self::new(self.target, store);
        if current.is_some_and(|current| current.created == self.created) {
            return Ok(());
        }

        let kind = match self.target {
            Target::Service(_) => ResourceKind::Service,
            Target::Object(kind, _) => kind.into(),
        };
        Err(RequestError::not_found(kind, &self.name))
    }
}

/// Returns the objects that a request changes without a version. A removal has its own check.
fn targets(request: &Request) -> Vec<Target> {
    match request {
        Request::UpdateService {
            id, version: None, ..
        }
        | Request::RollbackService {
            id, version: None, ..
        }
        | Request::PromoteCanary { id, .. }
        | Request::AbortCanary { id, .. }
        | Request::Rebalance { id, .. } => vec![Target::Service(*id)],
        Request::UpdateObject {
            kind,
            id,
            version: None,
            ..
        } => vec![Target::Object(*kind, *id)],
        Request::RotateObject { kind, old, .. } => {
            old.iter().map(|id| Target::Object(*kind, *id)).collect()
        }
        _ => Vec::new(),
    }
}
