//! Lookups of the bindings of volumes, and of the repositories and states of backups.
//!
//! A *repository* stores backups, and a *target* is what is backed up.

use crate::Store;
use crate::records::KeyKind;
use peer_model::backups::{BackupStatus, Repository, RepositoryWork, Target};
use peer_model::record::{Key, Value};
use peer_model::volumes::names::anonymous_prefix;
use peer_model::volumes::{Bindings, VolumeBinding};
use std::collections::BTreeSet;

impl Store {
    /// Iterates over the bindings of all volumes, sorted by name.
    pub fn volumes(&self) -> impl Iterator<Item = &VolumeBinding> {
        // `Remaining` is an index that several unrelated kinds of key share.
        let values = self.records.values(KeyKind::Remaining);
        values.filter_map(|value| match value {
            Value::Volume(binding) => Some(binding),
            _ => None,
        })
    }

    /// Returns the binding of the volume with this name.
    pub fn volume(&self, name: &str) -> Option<&VolumeBinding> {
        match self.get(&Key::Volume(name.to_owned()))? {
            Value::Volume(binding) => Some(binding),
            _ => None,
        }
    }

    /// Iterates over the bindings whose name starts with `prefix`, sorted by name.
    fn volumes_with_prefix(&self, prefix: &str) -> impl Iterator<Item = &VolumeBinding> {
        // `char::MAX` sorts last, so the range ends after every name with this prefix.
        let keys = Key::Volume(prefix.to_owned())..=Key::Volume(format!("{prefix}{}", char::MAX));
        let values = self.records.values_in(keys);
        values.filter_map(|value| match value {
            Value::Volume(binding) => Some(binding),
            _ => None,
        })
    }

    /// Iterates over the repositories, sorted by name.
    pub fn repositories(&self) -> impl Iterator<Item = &Repository> {
        let values = self.records.values(KeyKind::Repository);
        values.filter_map(|value| match value {
            Value::Repository(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Returns the repository with this name.
    pub fn repository(&self, name: &str) -> Option<&Repository> {
        match self.get(&Key::Repository(name.to_owned()))? {
            Value::Repository(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Returns the operations of the repository with this name.
    pub fn repository_work(&self, name: &str) -> Option<&RepositoryWork> {
        match self.get(&Key::RepositoryWork(name.to_owned()))? {
            Value::RepositoryWork(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Iterates over the states of the backups, sorted by target.
    pub fn backup_statuses(&self) -> impl Iterator<Item = &BackupStatus> {
        let values = self.records.values(KeyKind::BackupStatus);
        values.filter_map(|value| match value {
            Value::BackupStatus(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Returns the state of a target's backups.
    pub fn backup_status(&self, target: &Target) -> Option<&BackupStatus> {
        match self.get(&Key::BackupStatus(target.clone()))? {
            Value::BackupStatus(value) => Some(value.as_ref()),
            _ => None,
        }
    }
}

impl Bindings for Store {
    fn is_bound(&self, volume: &str) -> bool {
        self.volume(volume).is_some()
    }

    fn anonymous_volumes(&self, service: &str) -> BTreeSet<String> {
        let prefix = anonymous_prefix(service);
        let bindings = self.volumes_with_prefix(&prefix);
        bindings.map(|binding| binding.name.clone()).collect()
    }
}
