//! Validation of a service that writes to the bound volume of another service.
//!
//! Services of one stack are declared side by side, and different programs often work on the same
//! files. Both share the volume, with a warning. The same program in another stack, or outside any
//! stack, is a second instance on one directory, and is refused.

use crate::cluster::{SpecCache, StoreExt};
use crate::io::{RequestError, Warning, WarningCode};
use peer_model::spec::{SHARED_LABEL, SecondWriter, ServiceSpec};
use peer_store::Store;

const STACK_LABEL: &str = "com.docker.stack.namespace";
const MOUNTS_FIELD: &str = "TaskTemplate.ContainerSpec.Mounts";

/// Checks the change of a service from `old` to `new`. Only a new second writer is reported.
pub fn check_writers(
    new: &ServiceSpec,
    old: Option<&ServiceSpec>,
    store: &Store,
    specs: &SpecCache,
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

        let Some(writer) = new.second_writer(other) else {
            continue;
        };
        if old.and_then(|old| old.second_writer(other)).as_ref() == Some(&writer) {
            continue;
        }

        let SecondWriter {
            volume,
            is_same_program,
        } = writer;
        let name = &service.name;
        if is_same_program && !is_same_stack(new, other) {
            let reason = format!(
                "service {name} already runs the same program on volume {volume}, and a second \
                 instance can corrupt the data: run `peer service rm {name}` first, use another \
                 volume, or set the service label {SHARED_LABEL}=true"
            );
            return Err(RequestError::invalid_field(MOUNTS_FIELD, reason));
        }

        let reason = format!(
            "service {name} also writes to volume {volume}, and both run at the same time: if \
             that is intended, set the service label {SHARED_LABEL}=true"
        );
        warning = Some(Warning::for_field(
            WarningCode::General,
            MOUNTS_FIELD,
            &reason,
        ));
    }

    Ok(warning)
}

fn is_same_stack(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    let stack = first.labels.get(STACK_LABEL);
    stack.is_some() && stack == second.labels.get(STACK_LABEL)
}
