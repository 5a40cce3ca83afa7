//! The data that a backup policy covers, and the volumes that its dump stands for.
//!
//! A volume is *declared* if the spec has its name or host path. The others are anonymous, and
//! are known only once a task has a container. A volume is *dumped* if the dump has its data.
//!
//! A *dump* is the output of a command in the task's container. A backup stores it in place of the
//! files of the dumped volumes.

use super::{DUMP_VOLUME_LABEL, LABEL_PREFIX};
use crate::ids::PublicId;
use crate::spec::{Consistency, Mount, STATELESS_LABEL, ServiceSpec, SpecError};
use crate::tasks::Slot;
use crate::volumes::names::{anonymous_volume, directory_of};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A volume whose data is in the dump.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DumpedVolume {
    /// The volume's name.
    pub name: String,
    /// Its path in the container. `None` stands for the image's only `VOLUME`.
    pub path: Option<String>,
}

impl ServiceSpec {
    /// Returns the mount of each declared volume of a slot, by the volume's name.
    fn declared_volumes(&self, service: PublicId, slot: Slot) -> BTreeMap<String, &Mount> {
        // A *claim* is a task's use of a volume. `claims` omits a host directory inside another
        // one, so such a mount is not a volume of its own.
        let claims = self.volume_claims(self, service, slot);

        let mut declared = BTreeMap::new();
        for mount in &self.task.container.mounts {
            // The argument `self` is the spec that the service should run now, which is this one.
            let claim = self.claim_of(mount, self, service, slot);
            if let Some(claim) = claim.filter(|claim| claims.contains(claim)) {
                declared.entry(claim.name).or_insert(mount);
            }
        }
        declared
    }

    /// Returns the dumped ones among `volumes`, which are all volumes of a slot. Returns `None`
    /// without a policy, or if the labels do not identify them.
    pub fn dumped_volumes(
        &self,
        service: PublicId,
        slot: Slot,
        volumes: &BTreeSet<String>,
    ) -> Option<Vec<DumpedVolume>> {
        let paths = &self.backup.as_ref()?.dump_paths;
        let declared = self.declared_volumes(service, slot);
        let anonymous = volumes.iter().filter(|name| !declared.contains_key(*name));
        let anonymous = Vec::from_iter(anonymous);

        if paths.is_empty() {
            return only_candidate(&declared, &anonymous).map(|volume| vec![volume]);
        }

        let mut dumped = Vec::new();
        for path in paths {
            let mounted = declared
                .iter()
                .find(|(_, mount)| Path::new(&mount.target) == Path::new(path));
            let name = match mounted {
                Some((name, _)) => name,
                // No declared volume is at this path, so it must be that of an anonymous one.
                None => volumes.get(&anonymous_volume(&self.name, path))?,
            };

            dumped.push(DumpedVolume {
                name: name.clone(),
                path: Some(path.clone()),
            });
        }
        Some(dumped)
    }

    /// Returns true if the service's slots can have bound volumes, now or once a task runs.
    pub fn can_bind_volumes(&self) -> bool {
        // A volume is *bound* if the cluster records the node that has its data. A plain claim has
        // a name without a template. `directory_of` is `Some` for a host directory.
        let claims = self.plain_claims();
        let mounts_named_volume = claims
            .iter()
            .any(|claim| directory_of(&claim.name).is_none());

        !self.is_labelled_stateless()
            && (self.binds_volumes() || self.keeps_anonymous_volumes() || mounts_named_volume)
    }

    /// Fails for a backup policy that would leave out data, unless the `old` spec does so too.
    pub(crate) fn check_backup_scope(&self, old: Option<&Self>) -> Result<(), SpecError> {
        if self.backs_up_nothing() && !old.is_some_and(Self::backs_up_nothing) {
            let reason = format!(
                "nothing would be backed up, because the service binds no volume: give it a volume \
                 and one replica, without the label {STATELESS_LABEL}, or remove the \
                 {LABEL_PREFIX}* labels"
            );
            return Err(SpecError::new("Labels", reason));
        }

        let old_paths = old.map(Self::ambiguous_dump_paths).unwrap_or_default();
        let paths = self.ambiguous_dump_paths();
        if !paths.is_subset(&old_paths) {
            let reason = format!(
                "the service has a dump command and volumes at {}: set this label to the path whose \
                 data is in the dump; the files of the others are copied",
                Vec::from_iter(paths).join(" and ")
            );
            return Err(SpecError::in_label(DUMP_VOLUME_LABEL, reason));
        }
        Ok(())
    }

    fn backs_up_nothing(&self) -> bool {
        self.backup.is_some() && !self.can_bind_volumes()
    }

    /// Returns the paths of the declared volumes if the dump could stand for any of them.
    fn ambiguous_dump_paths(&self) -> BTreeSet<&str> {
        let lacks_label = self.backup.as_ref().is_some_and(|policy| {
            policy.method.consistency == Consistency::Dump && policy.dump_paths.is_empty()
        });
        if !lacks_label {
            return BTreeSet::new();
        }

        // Only the paths in the container matter, so a sample id and slot will do.
        let declared = self.declared_volumes(PublicId::from_u128(0), Slot::Replica(1));
        let writable = declared.into_values().filter(|mount| !mount.read_only);
        let paths = BTreeSet::from_iter(writable.map(|mount| mount.target.as_str()));
        if paths.len() < 2 {
            return BTreeSet::new();
        }
        paths
    }
}

/// Returns the volume that a dump stands for if no label names it. The candidates are the declared
/// writable volumes, or else the anonymous ones, or else the read-only ones. Returns `None` unless
/// there is exactly one candidate.
fn only_candidate(
    declared: &BTreeMap<String, &Mount>,
    anonymous: &[&String],
) -> Option<DumpedVolume> {
    let mut writable = Vec::new();
    let mut read_only = Vec::new();
    for (name, mount) in declared {
        let volume = DumpedVolume {
            name: name.clone(),
            path: Some(mount.target.clone()),
        };
        if mount.read_only {
            read_only.push(volume);
        } else {
            writable.push(volume);
        }
    }

    let anonymous = anonymous.iter().map(|name| DumpedVolume {
        name: (*name).clone(),
        path: None,
    });
    let kinds = [writable, anonymous.collect(), read_only];
    let candidates = kinds.into_iter().find(|kind| !kind.is_empty())?;

    let [only] = <[DumpedVolume; 1]>::try_from(candidates).ok()?;
    Some(only)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Returns a service with a dump command, and a volume at `/NAME` for each of `volumes`.
    fn database(volumes: &[&str], dump_volume: Option<&str>, replicas: u64) -> ServiceSpec {
        let mounts =
            Vec::from_iter(volumes.iter().map(
                |name| json!({"Type": "volume", "Source": name, "Target": format!("/{name}")}),
            ));
        let mut spec = json!({
            "Name": "db",
            "Labels": {"peer.backup.dump-command": "pg_dump"},
            "Mode": {"Replicated": {"Replicas": replicas}},
            "TaskTemplate": {"ContainerSpec": {"Image": "postgres", "Mounts": mounts}},
        });
        if let Some(paths) = dump_volume {
            spec["Labels"][DUMP_VOLUME_LABEL] = json!(paths);
        }
        crate::spec::parse(&spec.to_string()).unwrap()
    }

    /// Returns the names of the dumped volumes, or `?`.
    fn dumped(spec: &ServiceSpec, volumes: &[&str]) -> String {
        let volumes = volumes.iter().map(|name| (*name).to_owned()).collect();
        match spec.dumped_volumes(PublicId::from_u128(0), Slot::Replica(1), &volumes) {
            Some(dumped) => Vec::from_iter(dumped.into_iter().map(|volume| volume.name)).join(" "),
            None => "?".to_owned(),
        }
    }

    #[test]
    fn dump_with_several_volumes_is_refused_until_label_names_one() {
        let both = database(&["data", "media"], None, 1);

        for old in [None, Some(&database(&["data"], None, 1))] {
            let error = both.check_label_keys(old).unwrap_err().to_string();
            assert!(error.contains(DUMP_VOLUME_LABEL), "{error}");
            assert!(error.contains("/data and /media"), "{error}");
        }

        both.check_label_keys(Some(&both)).unwrap();
        let labelled = database(&["data", "media"], Some("/data"), 1);
        labelled.check_label_keys(None).unwrap();
    }

    #[test]
    fn policy_is_refused_only_if_no_volume_can_ever_be_bound() {
        let replicated = database(&["data"], None, 2);

        let error = replicated.check_label_keys(None).unwrap_err().to_string();
        assert!(error.contains("nothing would be backed up"), "{error}");

        replicated.check_label_keys(Some(&replicated)).unwrap();
        database(&[], None, 1).check_label_keys(None).unwrap();
    }

    #[test]
    fn dump_stands_for_labelled_or_only_volume() {
        let all = ["data", "media", "db.anonymous.var-db"];
        let two = |label| database(&["data", "media"], label, 1);

        assert_eq!(dumped(&two(None), &all), "?");
        assert_eq!(dumped(&two(Some("/media/")), &all), "media");
        assert_eq!(
            dumped(&two(Some("/data, /var/db")), &all),
            "data db.anonymous.var-db"
        );
        assert_eq!(dumped(&two(Some("/typo")), &all[..2]), "?");

        let one = database(&["data"], None, 1);
        assert_eq!(dumped(&one, &["data", "image"]), "data");

        let none = database(&[], None, 1);
        assert_eq!(dumped(&none, &["image"]), "image");
        assert_eq!(dumped(&none, &["image", "other"]), "?");
    }
}
