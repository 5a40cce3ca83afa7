//! The check of the records that a client's command changes.
//!
//! Invariant: a kind of record is refused unless it is listed here.

use super::territory::{Resource, Territory};
use crate::machinery::trial::Trial;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_api_types::Project;
use peer_model::deletion::{Data, Leftover};
use peer_model::ids::ServiceId;
use peer_model::record::{Key, Value};
use peer_model::services::Service;
use peer_model::spec::ServiceSpec;
use peer_model::stacks::Stack;
use peer_model::time::WallTime;

impl Territory {
    /// Fails unless the client may make `write`. Otherwise adds the records that give its new
    /// volumes to their stack, and removes foreign names from its warnings.
    pub(crate) fn confine(
        &self,
        write: &mut ValidatedWrite,
        cluster: &mut ClusterState,
        now: WallTime,
    ) -> Result<(), RequestError> {
        for (key, value) in &write.changes {
            self.check_change(key, value.as_ref(), cluster)?;
        }

        // A spec may refer to an object of the same write. Bindings stay out of the trial, because
        // they would make a new volume look taken.
        let is_referred_to = |key: &Key| matches!(key, Key::Object(..) | Key::Revision(..));
        let staged = write.changes.iter().filter(|(key, _)| is_referred_to(key));
        let mut trial = Trial::new(cluster);
        trial.apply(staged.cloned().collect());

        let mut claims = Changes::new();
        for (_, value) in &write.changes {
            if let Some(Value::Service(service)) = value {
                claims.extend(self.check_new_record(
                    service,
                    &write.changes,
                    trial.cluster,
                    now,
                )?);
            }
        }
        write.changes.extend(claims);

        for warning in &mut write.warnings {
            warning.message = self.conceal(&warning.message);
        }
        Ok(())
    }

    /// Checks one change against the state before the write.
    fn check_change(
        &self,
        key: &Key,
        value: Option<&Value>,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        let store = &cluster.store;

        match (key, value) {
            (
                Key::Service(id)
                | Key::Revision(id, _)
                | Key::JobRuns(id, _)
                | Key::Rebalance(id)
                | Key::CanaryCommand(id),
                _,
            ) => self.check_existing_service(*id, cluster),
            (Key::Object(kind, id), _) => {
                if store
                    .object(*kind, *id)
                    .is_some_and(|old| !self.owns_object(old))
                {
                    return Err(RequestError::not_found(*kind, id));
                }
                match value {
                    Some(Value::Object(new)) => self.check_object(*kind, &new.spec_json, cluster),
                    _ => Ok(()),
                }
            }

            (Key::Stack(_), Some(Value::Stack(new))) => self.check_stack_record(new, cluster),
            (Key::Stack(stack) | Key::Release(stack, _), _) => self.check_stack(stack),
            (Key::Leftover(data), _) => match store.leftover(data) {
                Some(old) => self.check_stack(&old.stack),
                None => Ok(()),
            },

            (Key::Volume(name), _) => self.check_mountable(name, cluster),
            (Key::BackupStatus(target), _) if let Some(name) = target.volume() => {
                self.check_mountable(name, cluster)
            }
            (Key::Deletion(_), Some(Value::Deletion(deletion))) => {
                let mut volumes = deletion.volumes.iter();
                volumes.try_for_each(|name| self.check_volume(name))
            }
            (Key::PushedImage(name), None) if self.sees_image(name) => Ok(()),
            (Key::PushedImage(name), _) => self.check_image_name(name),

            // The rule of the command has checked the stack, volume or host that these are for.
            (Key::ReleasePart(_) | Key::RepositoryWork(_) | Key::Maintenance(_), _) => Ok(()),

            _ => Err(RequestError::forbidden(
                "only an administrator may change the cluster's settings".to_owned(),
            )),
        }
    }

    /// Fails if the service exists, and the client may not change it. For the job of a hook or a
    /// command, its owner decides.
    fn check_existing_service(
        &self,
        id: ServiceId,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        match cluster.store.service(id) {
            Some(service) => self.check_service(service.owner.unwrap_or(id), cluster),
            None => Ok(()),
        }
    }

    /// Checks a stack's new record. An administrator's next deploy would put its variables into a
    /// closed service.
    fn check_stack_record(&self, new: &Stack, cluster: &ClusterState) -> Result<(), RequestError> {
        let name = &new.name;
        self.check_stack(name)?;

        let old_version = cluster
            .store
            .stack(name)
            .map_or(0, |old| old.variables_version);
        if new.variables_version != old_version && self.closed_stacks.contains(name) {
            return Err(RequestError::forbidden(format!(
                "only an administrator may change the variables of stack {name}, because one of \
                 its services has wider rights than this client's"
            )));
        }
        Ok(())
    }

    /// Checks the revision that a service's new record selects, and its other revisions among
    /// `changes`. Returns the records for the volumes that they are the first to use.
    fn check_new_record(
        &self,
        service: &Service,
        changes: &Changes,
        cluster: &ClusterState,
        now: WallTime,
    ) -> Result<Changes, RequestError> {
        let mut revisions = vec![service.current];
        for (key, _) in changes {
            match key {
                Key::Revision(id, revision) if *id == service.id => revisions.push(*revision),
                _ => {}
            }
        }
        revisions.dedup();

        let mut claims = Changes::new();
        for revision in revisions {
            let Some(spec) = cluster.specs.get(revision) else {
                let service = service.name.clone();
                return Err(RequestError::RevisionNotReplicated { service });
            };

            if service.owner.is_some() {
                let is_owned_job = true;
                self.check_revision(spec, is_owned_job, cluster)?;
            } else {
                self.check_spec(spec, cluster)?;
                claims.extend(self.claims(service, spec, cluster, now));
            }
        }
        Ok(claims)
    }

    /// Returns the records that give the new volumes of `spec` to its stack. Without them, a volume
    /// would belong to nobody once no stored revision mounts it.
    fn claims(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        cluster: &ClusterState,
        now: WallTime,
    ) -> Changes {
        let Some(stack) = spec.stack() else {
            return Changes::new();
        };

        let mut claims = Changes::new();
        for name in spec.named_volumes(service.public_id(), &cluster.store) {
            let is_known = self.own.contains(&Resource::Volume(name.clone()));
            let data = Data::Volume(name);

            if !is_known && cluster.store.leftover(&data).is_none() {
                let leftover = Leftover {
                    data,
                    stack: stack.to_owned(),
                    files: Vec::new(),
                    since: now,
                    project: Project::default(),
                    mounts: Default::default(),
                    is_external: false,
                };
                claims.push(leftover.into_change());
            }
        }
        claims
    }
}
