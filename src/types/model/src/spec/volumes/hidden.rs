//! The refusal of a change after which a task would find an empty directory in the place of a bound
//! anonymous volume. The leader applies it, and so does the plan of a deploy.

use crate::spec::{Mode, STATELESS_LABEL, ServiceSpec, SpecError};
use crate::volumes::Bindings;
use crate::volumes::names::{anonymous_prefix, anonymous_volume};

impl ServiceSpec {
    /// Checks the change from `old`, which is `None` for a new service. The volumes of a removed
    /// service of the same name count too. `hostname_of` returns the node of a bound volume.
    pub fn check_hides_no_volume(
        &self,
        old: Option<&Self>,
        bindings: &dyn Bindings,
        hostname_of: &dyn Fn(&str) -> String,
    ) -> Result<(), SpecError> {
        if self.is_labelled_stateless() || old.is_some_and(|old| !old.keeps_anonymous_volumes()) {
            return Ok(());
        }
        let bound = match old {
            Some(old) => old.bound_anonymous_volumes(bindings),
            None => bindings.anonymous_volumes(&self.name),
        };
        let writer = old.filter(|old| old.mode != Mode::Replicated(0));

        for mount in &self.task.container.mounts {
            let name = anonymous_volume(&self.name, &mount.target);
            let Some(other) = mount.volume_name().filter(|other| *other != name) else {
                continue;
            };

            // A copy is current only if the service has not run since.
            let is_copied = bindings.is_bound(&other) && writer.is_none();
            if bound.contains(&name) && !is_copied {
                let reason = format!(
                    "the data at {} is in volume {name}, and this mount would hide it: {}",
                    mount.target,
                    copy_advice(writer, &name, &other, &hostname_of(&name))
                );
                return Err(SpecError::new("TaskTemplate.ContainerSpec.Mounts", reason));
            }
        }

        let still_used = &bound & &self.bound_anonymous_volumes(bindings);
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
        let writer = Some(removed).filter(|old| old.mode != Mode::Replicated(0));

        for name in removed.bound_anonymous_volumes(bindings) {
            let prefixes = [&removed.name, &self.name].map(|service| anonymous_prefix(service));
            let other = name.replacen(&prefixes[0], &prefixes[1], 1);

            if writer.is_some() || !bindings.is_bound(&other) {
                let reason = format!(
                    "it replaces {}, but would start without the data in volume {name}: {}",
                    removed.name,
                    copy_advice(writer, &name, &other, &hostname_of(&name))
                );
                return Err(SpecError::new("Name", reason));
            }
        }

        Ok(())
    }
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
