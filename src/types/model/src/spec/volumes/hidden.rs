//! The refusal of a change after which a task would find an empty directory in the place of a bound
//! anonymous volume. The leader applies it, and so does the plan of a deploy.
//!
//! An *anonymous* volume has no name in the spec, so its name derives from the service's name and
//! its path. It is *bound* once a record names the node with its data. Three changes would *hide*
//! that data: another mount at its path, a second task, and another name for the service.

use crate::spec::{Mode, STATELESS_LABEL, ServiceSpec, SpecError};
use crate::volumes::Bindings;
use crate::volumes::names::{anonymous_prefix, anonymous_volume};
use std::collections::BTreeSet;

impl ServiceSpec {
    /// Checks the change from `old`, which is `None` for a new service. The volumes of a removed
    /// service of the same name count too. `hostname_of` returns the node of a bound volume.
    pub fn check_hides_no_volume(
        &self,
        old: Option<&Self>,
        bindings: &dyn Bindings,
        hostname_of: &dyn Fn(&str) -> String,
    ) -> Result<(), SpecError> {
        // Nothing can be hidden if the operator has declared that the data does not matter, or if
        // the old spec did not pass its anonymous volumes from one task to the next.
        if self.is_labelled_stateless() || old.is_some_and(|old| !old.keeps_anonymous_volumes()) {
            return Ok(());
        }
        let bound = match old {
            Some(old) => old.bound_anonymous_volumes(bindings),
            None => bindings.anonymous_volumes(&self.name),
        };

        self.check_new_mounts(old, &bound, bindings, hostname_of)?;
        self.check_no_second_task(&bound, bindings)
    }

    /// Fails if a mount replaces one of the `bound` volumes, unless it has a current copy of it.
    fn check_new_mounts(
        &self,
        old: Option<&Self>,
        bound: &BTreeSet<String>,
        bindings: &dyn Bindings,
        hostname_of: &dyn Fn(&str) -> String,
    ) -> Result<(), SpecError> {
        // The old service, if it still has tasks that can write to the volumes.
        let writer = old.filter(|old| !is_scaled_to_zero(old));

        for mount in &self.task.container.mounts {
            let name = anonymous_volume(&self.name, &mount.target);
            let Some(replacement) = mount
                .volume_name()
                .filter(|replacement| *replacement != name)
            else {
                continue;
            };

            // A copy is current only if the service has not run since.
            let has_current_copy = bindings.is_bound(&replacement) && writer.is_none();
            if bound.contains(&name) && !has_current_copy {
                let reason = format!(
                    "the data at {} is in volume {name}, and this mount would hide it: {}",
                    mount.target,
                    copy_advice(writer, &name, &replacement, &hostname_of(&name))
                );
                return Err(SpecError::new("TaskTemplate.ContainerSpec.Mounts", reason));
            }
        }

        Ok(())
    }

    /// Fails if the spec still uses one of the `bound` volumes, but no longer passes its anonymous
    /// volumes from one task to the next.
    fn check_no_second_task(
        &self,
        bound: &BTreeSet<String>,
        bindings: &dyn Bindings,
    ) -> Result<(), SpecError> {
        let still_used = bound & &self.bound_anonymous_volumes(bindings);
        if let Some(name) = still_used.first()
            && !self.keeps_anonymous_volumes()
        {
            let reason = format!(
                "the task keeps its data in volume {name}, and a second task would start without \
                 it: keep one replica and no canary release, or set the service label \
                 {STATELESS_LABEL}=true if the data does not matter"
            );
            return Err(SpecError::new("Mode.Replicated.Replicas", reason));
        }

        Ok(())
    }

    /// Checks a new service that may be `removed` under another name.
    pub fn check_renaming(
        &self,
        removed: &Self,
        bindings: &dyn Bindings,
        hostname_of: &dyn Fn(&str) -> String,
    ) -> Result<(), SpecError> {
        if self.is_labelled_stateless() || !self.runs_same_command(removed) {
            return Ok(());
        }
        let writer = Some(removed).filter(|old| !is_scaled_to_zero(old));

        let old_prefix = anonymous_prefix(&removed.name);
        let new_prefix = anonymous_prefix(&self.name);
        for name in removed.bound_anonymous_volumes(bindings) {
            let replacement = name.replacen(&old_prefix, &new_prefix, 1);

            // A copy is current only if the service has not run since.
            let has_current_copy = writer.is_none() && bindings.is_bound(&replacement);
            if !has_current_copy {
                let reason = format!(
                    "it replaces {}, but would start without the data in volume {name}: {}",
                    removed.name,
                    copy_advice(writer, &name, &replacement, &hostname_of(&name))
                );
                return Err(SpecError::new("Name", reason));
            }
        }

        Ok(())
    }
}

/// Returns true if the service has no tasks that could write to its volumes.
fn is_scaled_to_zero(spec: &ServiceSpec) -> bool {
    spec.mode == Mode::Replicated(0)
}

/// Names the commands that copy the volume `from` on `hostname`, after its `writer` has stopped.
fn copy_advice(writer: Option<&ServiceSpec>, from: &str, to: &str, hostname: &str) -> String {
    let stop = writer.map_or_else(String::new, |writer| {
        format!("run `peer service scale {}=0`, and then ", writer.name)
    });

    format!(
        "{stop}copy the data with `peer volume export {from} | peer volume import --node \
         {hostname} {to} -`, or give it up with `peer volume release --force {from}`"
    )
}
