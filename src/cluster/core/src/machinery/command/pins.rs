//! Pins, which tie a command to the objects that its request named when a node accepted it.
//!
//! The id of a service, secret, config or network derives from its name. While a command waits for
//! the leader or in the queue, its object can be replaced by another one with the same id. A
//! version detects that. For a request without a version, a *pin* records the object's creation
//! time, which the leader compares.
//!
//! The moves of a rebalancing are planned on the accepting node, so they are also tied to the tasks
//! that this node had.

use crate::state::io::{RequestError, ResourceKind};
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::record::Hlc;
use peer_model::secrets::ObjectKind;
use peer_model::time::WallTime;
use peer_store::Store;
use serde::{Deserialize, Serialize};

/// An object that must still exist when the leader decides a command.
#[derive(Debug, Serialize, Deserialize)]
pub struct Pin {
    target: PinTarget,
    name: String,
    created: WallTime,
    /// The digest of the live tasks, for [`PinTarget::Placement`].
    tasks: Option<u128>,
}

/// The object of a [`Pin`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum PinTarget {
    Service(ServiceId),
    Object(ObjectKind, ObjectId),
    /// A service together with its live tasks.
    Placement(ServiceId),
}

impl PinTarget {
    /// Returns this target if the request has no `version`, which would detect a replacement.
    pub fn unless_versioned(self, version: Option<Hlc>) -> Option<Self> {
        version.is_none().then_some(self)
    }
}

impl Pin {
    /// Returns the pins of those `targets` that exist.
    pub fn all_of(targets: &[PinTarget], store: &Store) -> Vec<Self> {
        let pins = targets.iter().map(|target| Self::new(*target, store));
        pins.flatten().collect()
    }

    fn new(target: PinTarget, store: &Store) -> Option<Self> {
        let (name, created) = match target {
            PinTarget::Service(id) | PinTarget::Placement(id) => {
                let service = store.service(id)?;
                (service.name.clone(), service.created)
            }
            PinTarget::Object(kind, id) => {
                let object = store.object(kind, id)?;
                (object.name.clone(), object.created)
            }
        };

        let tasks = match target {
            PinTarget::Placement(service) => Some(live_tasks_digest(service, store)),
            PinTarget::Service(_) | PinTarget::Object(..) => None,
        };

        Some(Self {
            target,
            name,
            created,
            tasks,
        })
    }

    /// Fails if the object was removed, even if a later one has its name, or if the pinned tasks
    /// have changed.
    pub fn check(&self, store: &Store) -> Result<(), RequestError> {
        let current = Self::new(self.target, store);
        let Some(current) = current.filter(|current| current.created == self.created) else {
            let kind = match self.target {
                PinTarget::Service(_) | PinTarget::Placement(_) => ResourceKind::Service,
                PinTarget::Object(kind, _) => kind.into(),
            };
            return Err(RequestError::not_found(kind, &self.name));
        };

        if current.tasks != self.tasks {
            return Err(RequestError::MovesOutdated {
                service: current.name,
            });
        }
        Ok(())
    }
}

/// Combines the ids of a service's live tasks. They are random, so this identifies the set.
fn live_tasks_digest(service: ServiceId, store: &Store) -> u128 {
    store
        .tasks_of(service)
        .filter(|task| task.desired.is_live())
        .fold(0, |digest, task| digest ^ task.id.as_u128())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machinery::command::Command;
    use crate::state::io::Request;
    use crate::state::ticket::Fingerprint;
    use peer_model::audit::Actor;
    use peer_model::trust::access::ClientIdentity;

    #[test]
    fn command_with_pins_matches_golden_bytes() {
        let service = ServiceId::from_u128(1);
        let targets = [
            PinTarget::Service(service),
            PinTarget::Object(ObjectKind::Config, ObjectId::from_u128(2)),
            PinTarget::Placement(service),
        ];
        peer_golden::assert_all_variants("PinTarget", &targets);

        let pins = targets.map(|target| Pin {
            target,
            name: "web".to_owned(),
            created: WallTime(1_000),
            tasks: Some(3),
        });
        let command = Command {
            request: Request::Leave,
            actor: Some(Actor {
                client: "ann".to_owned(),
                source: "socket".to_owned(),
            }),
            fingerprint: Some(Fingerprint {
                route: [4; 16],
                content: Some([5; 16]),
            }),
            pins: pins.into(),
            client: None,
        };

        let client = ClientIdentity {
            name: "ci".to_owned(),
            fingerprint: [6; 32],
        };

        peer_golden::check("command.txt", |golden| {
            let limited = Command {
                client: Some(client.clone()),
                ..golden.round_trip("Command", &command)
            };

            golden.bytes("Command-with-client", &limited.encode());
            let decoded = Command::decode(&limited.encode(), 1_000).unwrap();
            assert_eq!(decoded.client, Some(client));
        });
    }
}
