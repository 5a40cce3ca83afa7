//! The refusal of a change after which a task would find other data, or none, at a path where the
//! service has stored something.
//!
//! The rule compares what the old and the new spec have at each mounted path. An operator gets past
//! it in one of three ways: by stopping the service and filling the new volume, by unbinding the
//! old one, or by declaring that the data does not matter.

use super::spec_changes::{MOUNTS_FIELD, earlier_specs};
use crate::state::cluster::SpecCache;
use peer_model::deletion::{Data, FormerMount, Leftover};
use peer_model::services::Service;
use peer_model::spec::{Mode, MountedData, STATELESS_LABEL, ServiceSpec, SpecError, Usage};
use peer_model::tasks::TaskStatus;
use peer_model::volumes::Bindings;
use peer_model::volumes::names::{anonymous_prefix, clean_path, directory_of, is_inside};
use peer_store::Store;
use std::collections::BTreeSet;

/// The change of one service's spec.
pub struct SpecChange<'a> {
    /// `None` for a new service.
    service: Option<&'a Service>,
    old: Option<&'a ServiceSpec>,
    new: &'a ServiceSpec,
    store: &'a Store,
    specs: &'a SpecCache,
}

/// Data that a change would take away from its path.
pub struct HiddenData {
    /// The path in the container.
    pub path: String,
    pub data: MountedData,
    /// What the new spec has at that path. `None` if it keeps nothing there.
    pub replacement: Option<MountedData>,
}

impl<'a> SpecChange<'a> {
    /// Describes the change of `service` to `new`, or the creation of a service.
    pub fn new(
        service: Option<&'a Service>,
        new: &'a ServiceSpec,
        store: &'a Store,
        specs: &'a SpecCache,
    ) -> Self {
        let old = service.and_then(|service| specs.get(service.current));
        Self {
            service,
            old: old.map(AsRef::as_ref),
            new,
            store,
            specs,
        }
    }

    /// Fails if a task would start without data of its predecessor, or would lose its own.
    pub fn check(&self) -> Result<(), SpecError> {
        if let Some(hidden) = self.hidden_data().first() {
            return Err(SpecError::new(MOUNTS_FIELD, self.describe(hidden)));
        }

        if self.service.is_none() {
            self.check_left_data()?;
        }
        self.check_anonymous_volumes()
    }

    /// Fails if a new service has another volume at a path where a removed one of its name has left
    /// data.
    fn check_left_data(&self) -> Result<(), SpecError> {
        for new in self.new.written_data() {
            let mount = FormerMount {
                service: self.new.name.clone(),
                target: new.target.clone(),
            };
            let left = self
                .store
                .leftovers()
                .filter(|it| it.mounts.contains(&mount));
            let Some(Leftover {
                data: Data::Volume(old),
                since,
                ..
            }) = left.max_by_key(|it| it.since)
            else {
                continue;
            };

            let has_files = self.store.volume(old).is_some_and(|it| !it.is_unused);
            if *old == new.name || !has_files || new.usage != Usage::Stores || new.is_remote {
                continue;
            }
            if self
                .store
                .volume(&new.name)
                .is_some_and(|copy| copy.since >= *since)
            {
                continue;
            }

            let reason = format!(
                "the removed service {} had its data at {} in {}, and {new} would hide it: mount \
                 that again, or {}",
                mount.service,
                mount.target,
                argument(old),
                copy_advice(old, &new.name, self.store)
            );
            return Err(SpecError::new(MOUNTS_FIELD, reason));
        }
        Ok(())
    }

    /// Returns the data in whose place the new spec has other data. A rollback may take back a mount,
    /// because the earlier program has not used that path, but must not return to outdated files.
    pub fn replaced_data(&self) -> Option<HiddenData> {
        let mut hidden = self.hidden_data().into_iter();
        hidden.find(|hidden| hidden.replacement.is_some())
    }

    fn hidden_data(&self) -> Vec<HiddenData> {
        if self.new.is_labelled_stateless() {
            return Vec::new();
        }

        let specs = self.old.into_iter().chain([self.new]);
        let mounts = specs.flat_map(|spec| &spec.task.container.mounts);
        let paths = BTreeSet::from_iter(mounts.map(|mount| clean_path(&mount.target)));

        let hidden = paths.into_iter().filter_map(|path| self.hidden_at(path));
        hidden.collect()
    }

    fn hidden_at(&self, path: String) -> Option<HiddenData> {
        let data = self.stored_at(&path)?;
        let replacement = self.new.data_at(&path, self.store);

        let is_harmless = match &replacement {
            Some(other) if other.location == data.location => true,
            Some(other) if other.usage == Usage::Discards => true,
            Some(other) if other.usage == Usage::Stores => self.is_current_copy(other, &data),
            // A configuration file or a tmpfs inside a volume is meant to cover its place.
            _ if data.target != path => true,
            Some(_) => false,
            None => self.stays_in_use(&data),
        };
        (!is_harmless).then_some(HiddenData {
            path,
            data,
            replacement,
        })
    }

    /// Returns the data that the service has stored at `path`.
    fn stored_at(&self, path: &str) -> Option<MountedData> {
        // A new service gets the anonymous volumes of a removed one with its name.
        let Some(old) = self.old else {
            let data = self.new.anonymous_data(path);
            return self.store.is_bound(&data.name).then_some(data);
        };

        let data = old.data_at(path, self.store)?;
        let is_own = match data.usage {
            Usage::Stores => true,
            Usage::Reads => self.has_stored_in(&data) || self.is_last_user_and_writes(path, &data),
            Usage::Discards => false,
        };
        if !is_own {
            return None;
        }

        let mut bindings = self.store.volumes();
        let has_files = match self.store.volume(&data.name) {
            Some(binding) => !binding.is_unused || self.has_run(),
            None if data.is_remote || old.is_global() => self.has_run(),
            None => bindings.any(|outer| is_inside(&data.name, &outer.name)),
        };
        has_files.then_some(data)
    }

    /// Returns true if a kept revision stores files in `data`, which the service now only reads.
    fn has_stored_in(&self, data: &MountedData) -> bool {
        let specs = earlier_specs(self.service, self.store, self.specs).into_iter();
        let mut written = specs.flat_map(ServiceSpec::written_data);
        written.any(|it| it.usage == Usage::Stores && it.name == data.name)
    }

    /// Returns true if the service is the last one with the `data` that it reads at `path`, and will
    /// store files there. The revision in which it wrote that data may be gone.
    fn is_last_user_and_writes(&self, path: &str, data: &MountedData) -> bool {
        let next = self.new.data_at(path, self.store);
        next.is_some_and(|it| it.usage == Usage::Stores) && !self.has_other_writer(data)
    }

    fn has_run(&self) -> bool {
        let tasks = self
            .service
            .iter()
            .flat_map(|it| self.store.tasks_of(it.id));
        let mut statuses = tasks.filter_map(|task| self.store.status_of(task));
        statuses.any(TaskStatus::has_run)
    }

    /// Returns true if an operator has prepared `copy`, and no task changes the `original` meanwhile.
    fn is_current_copy(&self, copy: &MountedData, original: &MountedData) -> bool {
        // Without a binding, the cluster has no record of what an operator has copied.
        let is_remote = copy.is_remote || original.is_remote;
        let is_filled = is_remote || is_filled_after_stop(&copy.name, self.service, self.store);
        is_filled && self.old.is_none_or(is_stopped)
    }

    /// Returns true if dropping a mount of `data` is deliberate, or leaves the data to another writer.
    fn stays_in_use(&self, data: &MountedData) -> bool {
        let Some(old) = self.old else { return false };

        // No binding could be released for such data.
        if data.is_remote && is_stopped(old) {
            return true;
        }

        // A mount that only changes its path may be a typing error. It needs a stopped service, or
        // an earlier deploy with both paths.
        let old_data = old.written_data();
        for kept in self.new.written_data() {
            if kept.location == data.location && (is_stopped(old) || old_data.contains(&kept)) {
                return true;
            }
        }

        self.has_other_writer(data)
    }

    fn has_other_writer(&self, data: &MountedData) -> bool {
        let others = self.store.listed_services();
        let others = others.filter(|other| other.name != self.new.name);
        let specs = others.filter_map(|other| self.specs.get(other.current));
        let mut written = specs.flat_map(|spec| spec.written_data());
        written.any(|other| other.usage == Usage::Stores && other.overlaps(data))
    }

    fn describe(&self, hidden: &HiddenData) -> String {
        let HiddenData { path, data, .. } = hidden;
        let service = &self.new.name;

        let problem = match &hidden.replacement {
            Some(other) if other.name == data.name => {
                format!("the data at {path} is in {data}, and its new options lead to other files")
            }
            Some(other) => format!("the data at {path} is in {data}, and {other} would hide it"),
            None => format!("the data at {path} is in {data}, and the new tasks would not have it"),
        };
        if self.new.is_global() {
            return format!("{problem}: keep that mount, or remove the service {service} first");
        }

        let stop = match self.old.filter(|old| !is_stopped(old)) {
            Some(_) => format!("run `peer service scale {service}=0`, and then "),
            None => String::new(),
        };
        let steps = match &hidden.replacement {
            _ if data.is_remote => "repeat this change".to_owned(),
            Some(other) if other.name == data.name => unbind_advice(&data.name),
            Some(other) if data.target != *path => format!(
                "fill the new volume with `peer volume import --node {} {} FILE`",
                hostname_of(&data.name, self.store),
                argument(&other.name)
            ),
            Some(other) => copy_advice(&data.name, &other.name, self.store),
            None => unbind_advice(&data.name),
        };
        format!("{problem}: keep that mount, or {stop}{steps}")
    }

    /// Fails if the tasks would have anonymous volumes that do not pass from each task to the next.
    fn check_anonymous_volumes(&self) -> Result<(), SpecError> {
        let new = self.new;
        if new.is_labelled_stateless() || new.keeps_anonymous_volumes() {
            return Ok(());
        }

        // Only the old spec's own losses are accepted.
        let losing = self.old.filter(|old| !old.is_labelled_stateless());
        let losing = losing.filter(|old| !old.keeps_anonymous_volumes());

        for mount in new.anonymous_mounts() {
            let mut known = losing.iter().flat_map(|old| old.anonymous_mounts());
            if !known.any(|known| known.is_at(&mount.target)) {
                let reason = format!(
                    "each task would have its own anonymous volume at {}, and the next task would \
                     start without those files: mount a named volume, keep one replica and no \
                     canary release, or set the service label {STATELESS_LABEL}=true if the data \
                     does not matter",
                    mount.target
                );
                return Err(SpecError::new(MOUNTS_FIELD, reason));
            }
        }

        let was_bound = self.old.is_none_or(ServiceSpec::keeps_anonymous_volumes);
        if was_bound && let Some(name) = new.bound_anonymous_volumes(self.store).first() {
            let reason = format!(
                "the task keeps its data in volume {name}, and a second task would start without \
                 it: keep one replica and no canary release, or set the service label \
                 {STATELESS_LABEL}=true if the data does not matter"
            );
            return Err(SpecError::new("Mode.Replicated.Replicas", reason));
        }
        Ok(())
    }
}

/// The added services that count as a removed one under another name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Successors {
    Any,
    /// Those that already have a volume in the place of its own, as when a rename is rolled back.
    WithData,
}

/// Fails if one of the `added` services could be the `removed` one under another name, and would
/// start without its data. Nothing shows whether it is, so such a change needs two deploys. `kept`
/// has all services of the new files.
pub fn check_renaming(
    removed: &ServiceSpec,
    added: &[&ServiceSpec],
    kept: &[&ServiceSpec],
    successors: Successors,
    store: &Store,
) -> Result<(), String> {
    let mut added = added.to_vec();
    added.retain(|spec| !spec.is_labelled_stateless());

    // Each entry has a volume of the removed service, and the volumes that could take its place.
    let mut replacements: Vec<(String, Vec<(&str, String)>)> = Vec::new();

    let old_prefix = anonymous_prefix(&removed.name);
    for name in removed.bound_anonymous_volumes(store) {
        let renamed = added.iter().map(|spec| {
            let renamed = name.replacen(&old_prefix, &anonymous_prefix(&spec.name), 1);
            (spec.name.as_str(), renamed)
        });
        replacements.push((name.clone(), renamed.collect()));
    }

    for data in removed.written_data() {
        let mut in_files = kept.iter().flat_map(|spec| spec.written_data());
        let is_abandoned = !in_files.any(|other| other.overlaps(&data));
        if data.usage != Usage::Stores || !store.is_bound(&data.name) || !is_abandoned {
            continue;
        }

        let at_same_path = added.iter().filter_map(|spec| {
            let other = spec.data_at(&data.target, store)?;
            (other.usage == Usage::Stores).then_some((spec.name.as_str(), other.name))
        });
        replacements.push((data.name.clone(), at_same_path.collect()));
    }

    let service = store.listed_services().find(|it| it.name == removed.name);
    for (name, mut candidates) in replacements {
        if successors == Successors::WithData {
            candidates.retain(|(_, volume)| store.is_bound(volume));
        }

        let mut volumes = candidates.iter().map(|(_, volume)| volume);
        let is_filled = volumes.any(|volume| is_filled_after_stop(volume, service, store));
        let is_copied = is_stopped(removed) && is_filled;
        let Some((successor, replacement)) = candidates.first().filter(|_| !is_copied) else {
            continue;
        };

        let old = &removed.name;
        return Err(format!(
            "service {old} has left the files, and the new service {successor} would not get its \
             data in {}: if they are unrelated, run `peer service rm {old}` first; otherwise run \
             `peer service scale {old}=0`, and then {}",
            argument(&name),
            copy_advice(&name, replacement, store)
        ));
    }
    Ok(())
}

/// Returns true if the service has no task that keeps writing.
pub fn is_stopped(spec: &ServiceSpec) -> bool {
    spec.mode == Mode::Replicated(0) || spec.mode.is_job()
}

/// Returns true if `volume` was filled after the last change of `service`, which has stopped it.
/// Older data lacks the writes since then.
fn is_filled_after_stop(volume: &str, service: Option<&Service>, store: &Store) -> bool {
    let binding = store.volume(volume);
    binding.is_some_and(|binding| service.is_none_or(|service| binding.since >= service.updated))
}

fn copy_advice(from: &str, to: &str, store: &Store) -> String {
    let (verb, flags) = if store.is_bound(to) {
        ("overwrite the older data there", "--replace".to_owned())
    } else {
        (
            "copy the data",
            format!("--node {}", hostname_of(from, store)),
        )
    };

    format!(
        "{verb} with `peer volume export {} | peer volume import {flags} {} -`, or {}",
        argument(from),
        argument(to),
        unbind_advice(from)
    )
}

fn unbind_advice(volume: &str) -> String {
    let volume = argument(volume);
    format!("give it up with `peer volume release --force {volume}`")
}

/// Returns a volume as `peer volume` takes it: a host directory by its path.
fn argument(volume: &str) -> String {
    directory_of(volume).unwrap_or_else(|| volume.to_owned())
}

fn hostname_of(volume: &str, store: &Store) -> String {
    match store.volume(volume) {
        Some(binding) => store.hostname(binding.node),
        None => "NODE".to_owned(),
    }
}
