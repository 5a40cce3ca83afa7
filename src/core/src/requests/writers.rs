//! Validation of a service that writes to the bound volume of another service.
//!
//! Different programs often work on the same files, and a stack may run one program in several
//! roles. Both share the volume, with a warning. Any other second instance of a program on one
//! directory is refused. Services whose constraints keep them apart have a volume each.

use crate::cluster::sealing::open_spec;
use crate::cluster::{SpecCache, StoreExt};
use crate::io::{RequestError, Warning, WarningCode};
use peer_crypto::Keyring;
use peer_model::ids::NodeId;
use peer_model::service::Service;
use peer_model::spec::{self, SHARED_LABEL, ServiceSpec};
use peer_scheduler::{NodeInfo, are_kept_apart};
use peer_store::Store;
use std::collections::BTreeMap;

const MOUNTS_FIELD: &str = "TaskTemplate.ContainerSpec.Mounts";

/// Checks the change of a service from `old` to `new`. Only a new second writer is reported.
pub fn check_writers(
    new: &ServiceSpec,
    old: Option<&ServiceSpec>,
    store: &Store,
    specs: &SpecCache,
    keyring: &Keyring,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Result<Option<Warning>, RequestError> {
    if !new.binds_volumes() {
        return Ok(None);
    }

    let mut warning = None;
    for service in store.services() {
        let Some(other) = specs.get(store.effective_revision(service)) else {
            continue;
        };
        if service.name == new.name {
            continue;
        }

        // An owned job has the volumes of its owner, which is checked itself.
        if service.owner.is_some() {
            continue;
        }

        let Some(writer) = new.second_writer(other) else {
            continue;
        };

        let is_apart = are_kept_apart(new, other, nodes);
        let was_reported = old.is_some_and(|old| {
            old.second_writer(other).as_ref() == Some(&writer)
                && are_kept_apart(old, other, nodes) == is_apart
        });
        if was_reported {
            continue;
        }

        let name = &service.name;
        if is_apart {
            let reason = format!(
                "service {name} also has a volume {}, but on other nodes, so they share no data, \
                 and only one of the volumes is bound: to bind both, use different names",
                writer.volume
            );
            warning = Some(Warning::for_field(
                WarningCode::General,
                MOUNTS_FIELD,
                &reason,
            ));
            continue;
        }

        let opened = spec_with_env(service, store, keyring);
        if let Some(volume) = new.conflicting_volume(opened.as_ref().unwrap_or(other.as_ref())) {
            let reason = format!(
                "service {name} already runs the same program on volume {volume}, and a second \
                 instance can corrupt the data: run `peer service rm {name}` first, use another \
                 volume, or set the service label {SHARED_LABEL}=true"
            );
            return Err(RequestError::invalid_field(MOUNTS_FIELD, reason));
        }

        let reason = format!(
            "service {name} also writes to volume {}, and both run at the same time: if that is \
             intended, set the service label {SHARED_LABEL}=true",
            writer.volume
        );
        warning = Some(Warning::for_field(
            WarningCode::General,
            MOUNTS_FIELD,
            &reason,
        ));
    }

    Ok(warning)
}

/// Returns the spec that a service should run, with its environment instead of the placeholder.
fn spec_with_env(service: &Service, store: &Store, keyring: &Keyring) -> Option<ServiceSpec> {
    let revision = store.revision(service.id, store.effective_revision(service))?;
    let json = open_spec(revision, keyring).ok()?;
    spec::parse(&json).ok()
}
