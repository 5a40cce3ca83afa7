//! The data that a backup policy covers: the volumes that its dump stands for, and those that the
//! operator has excluded. Only labels decide both.
//!
//! A *dump* is the output of a command in the task's container. A backup stores it in place of the
//! files of the *dumped* volumes. It copies the files of all others.

use super::{DUMP_VOLUME_LABEL, EXCLUDE, LABEL_PREFIX, NO_VOLUME};
use crate::ids::PublicId;
use crate::spec::{Consistency, STATELESS_LABEL, ServiceSpec, SpecError};
use crate::tasks::Slot;
use crate::volumes::names::{anonymous_volume, directory_of, is_inside};
use std::collections::BTreeSet;

/// A volume whose data is in the dump.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DumpedVolume {
    /// The volume's name.
    pub name: String,
    /// Its path in the container.
    pub path: String,
}

impl ServiceSpec {
    /// Returns the name of the volume at `path` in the container of a slot. It may not exist.
    fn volume_at(&self, path: &str, service: PublicId, slot: Slot) -> String {
        let mut mounts = self.task.container.mounts.iter();
        let mount = mounts.find(|mount| mount.is_at(path));

        // The argument `self` is the spec that the service should run now, which is this one.
        match mount.and_then(|mount| self.claim_of(mount, self, service, slot)) {
            Some(claim) => claim.name,
            None => anonymous_volume(&self.name, path),
        }
    }

    /// Returns the dumped ones among `volumes`, which are all volumes of a slot. Returns `None`
    /// unless [`DUMP_VOLUME_LABEL`] is set, and each of its paths is that of such a volume.
    pub fn dumped_volumes(
        &self,
        service: PublicId,
        slot: Slot,
        volumes: &BTreeSet<String>,
    ) -> Option<Vec<DumpedVolume>> {
        let paths = self.backup.as_ref()?.dump_paths.as_ref()?;

        let mut dumped = Vec::new();
        for path in paths {
            dumped.push(DumpedVolume {
                name: volumes.get(&self.volume_at(path, service, slot))?.clone(),
                path: path.clone(),
            });
        }
        Some(dumped)
    }

    /// Returns true if the operator has declared that a slot's `volume` needs no backup.
    pub fn excludes_from_backups(&self, volume: &str, service: PublicId, slot: Slot) -> bool {
        let mut paths = self.backup.iter().flat_map(|policy| &policy.excluded_paths);
        paths.any(|path| self.volume_at(path, service, slot) == volume)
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

    /// Returns the paths in the container at which the service writes data that its policy neither
    /// stores nor excludes. A backup reads only bound volumes, and each of them whole or not at all.
    pub fn paths_without_backup(&self) -> BTreeSet<&str> {
        let Some(policy) = &self.backup else {
            return BTreeSet::new();
        };
        let excluded = &policy.excluded_paths;

        // Only the relations between the mounts matter, so a sample id and slot will do.
        let service = PublicId::from_u128(0);
        let slot = Slot::Replica(1);
        let labelled = Vec::from_iter(policy.dump_paths.iter().flatten().chain(excluded));
        let uncopied = labelled
            .iter()
            .map(|path| self.volume_at(path, service, slot));
        let uncopied = Vec::from_iter(uncopied);

        let mut paths = BTreeSet::new();
        for mount in &self.task.container.mounts {
            if !mount.writes_lasting_data() || excluded.iter().any(|path| mount.is_at(path)) {
                continue;
            }

            let is_stored = match self.claim_of(mount, self, service, slot) {
                None => false,
                Some(_) if labelled.iter().any(|path| mount.is_at(path)) => true,
                Some(claim) => uncopied
                    .iter()
                    .all(|other| claim.name != *other && !is_inside(&claim.name, other)),
            };
            if !is_stored {
                paths.insert(mount.target.as_str());
            }
        }
        paths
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

        let old_paths = old.map(Self::paths_without_backup).unwrap_or_default();
        let paths = self.paths_without_backup();
        if !paths.is_subset(&old_paths) {
            let reason = format!(
                "a backup would lack the data at {}, which has no bound volume of its own, as on \
                 a network volume: give it a local one, or back it up in another way and set `{}`",
                Vec::from_iter(paths).join(" and "),
                self.exclusion_label()
            );
            return Err(SpecError::new("Labels", reason));
        }

        if self.lacks_dump_volume() && !old.is_some_and(Self::lacks_dump_volume) {
            let reason = format!(
                "the service has a dump command: set this label to the path in the container whose \
                 data is in the dump, or to {NO_VOLUME} for a dump of another server; a backup \
                 copies the files of the other volumes{}",
                self.describe_data_paths()
            );
            return Err(SpecError::in_label(DUMP_VOLUME_LABEL, reason));
        }
        Ok(())
    }

    /// Returns the label, as `KEY=VALUE`, that also excludes the [`Self::paths_without_backup`].
    pub fn exclusion_label(&self) -> String {
        let mut paths = self.paths_without_backup();
        paths.extend(self.labels.get(EXCLUDE).map(String::as_str));
        format!("{EXCLUDE}={}", Vec::from_iter(paths).join(","))
    }

    fn backs_up_nothing(&self) -> bool {
        self.backup.is_some() && !self.can_bind_volumes()
    }

    fn lacks_dump_volume(&self) -> bool {
        self.backup.as_ref().is_some_and(|policy| {
            policy.method.consistency == Consistency::Dump && policy.dump_paths.is_none()
        })
    }

    /// Returns a clause with the paths of the writable volumes in the spec, if it has any.
    fn describe_data_paths(&self) -> String {
        let mounts = self.task.container.mounts.iter();
        let data = mounts.filter(|mount| mount.writes_lasting_data() || mount.is_anonymous_data());

        let paths = Vec::from_iter(data.map(|mount| mount.target.as_str()));
        if paths.is_empty() {
            return String::new();
        }
        format!(
            " (it mounts {}, and its image may add more)",
            paths.join(" and ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::parse;
    use serde_json::{Value, json};

    const SERVICE: PublicId = PublicId::from_u128(0);
    const SLOT: Slot = Slot::Replica(1);

    /// Returns a service with a volume at `/NAME` for each of `volumes`. That named `nfs` is on
    /// the network.
    fn service_json(volumes: &[&str], labels: Value, replicas: u64) -> String {
        let mut mounts = Vec::new();
        for name in volumes {
            let mut mount = json!({"Type": "volume", "Source": name, "Target": format!("/{name}")});
            if *name == "nfs" {
                mount["VolumeOptions"] = json!({"DriverConfig": {"Options": {"type": "nfs"}}});
            }
            mounts.push(mount);
        }

        let spec = json!({
            "Name": "db",
            "Labels": labels,
            "Mode": {"Replicated": {"Replicas": replicas}},
            "TaskTemplate": {"ContainerSpec": {"Image": "postgres", "Mounts": mounts}},
        });
        spec.to_string()
    }

    fn service(volumes: &[&str], labels: Value) -> ServiceSpec {
        parse(&service_json(volumes, labels, 1)).unwrap()
    }

    fn database(volumes: &[&str], dump_volume: Option<&str>) -> ServiceSpec {
        let mut labels = json!({"peer.backup.dump-command": "pg_dump"});
        if let Some(paths) = dump_volume {
            labels[DUMP_VOLUME_LABEL] = json!(paths);
        }
        service(volumes, labels)
    }

    /// Returns the names of the dumped volumes, or `?`.
    fn dumped(spec: &ServiceSpec, volumes: &[&str]) -> String {
        let volumes = volumes.iter().map(|name| (*name).to_owned()).collect();
        match spec.dumped_volumes(SERVICE, SLOT, &volumes) {
            Some(dumped) => Vec::from_iter(dumped.into_iter().map(|volume| volume.name)).join(" "),
            None => "?".to_owned(),
        }
    }

    #[test]
    fn new_dump_is_refused_until_label_names_its_volume() {
        for volumes in [&[][..], &["data"], &["data", "media"]] {
            let unlabelled = database(volumes, None);

            for old in [None, Some(&service(volumes, json!({})))] {
                let error = unlabelled.check_label_keys(old).unwrap_err().to_string();
                assert!(error.contains(DUMP_VOLUME_LABEL), "{error}");
            }

            unlabelled.check_label_keys(Some(&unlabelled)).unwrap();
            for label in ["/data", "none"] {
                let labelled = database(volumes, Some(label));
                labelled.check_label_keys(None).unwrap();
            }
        }
    }

    #[test]
    fn policy_is_refused_if_no_volume_can_ever_be_bound() {
        let labels = json!({"peer.backup.repo": "offsite"});
        let replicated = parse(&service_json(&["data"], labels.clone(), 2)).unwrap();

        let error = replicated.check_label_keys(None).unwrap_err().to_string();
        assert!(error.contains("nothing would be backed up"), "{error}");

        replicated.check_label_keys(Some(&replicated)).unwrap();
        service(&[], labels).check_label_keys(None).unwrap();
    }

    #[test]
    fn dump_stands_only_for_labelled_volumes() {
        let all = ["data", "media", "db.anonymous.var-db"];
        let two = |label| database(&["data", "media"], label);

        assert_eq!(dumped(&two(Some("/media/")), &all), "media");
        assert_eq!(
            dumped(&two(Some("/data, /var/db")), &all),
            "data db.anonymous.var-db"
        );
        assert_eq!(dumped(&two(Some("none")), &all), "");
        assert_eq!(dumped(&two(Some("/typo")), &all), "?");

        assert_eq!(dumped(&database(&["data"], None), &["data"]), "?");
        assert_eq!(dumped(&database(&[], None), &all[2..]), "?");
    }

    #[test]
    fn policy_beside_network_volume_is_refused_until_it_is_excluded() {
        let mut labels = json!({"peer.backup.repo": "offsite"});
        let mixed = service(&["data", "nfs"], labels.clone());

        for old in [None, Some(&service(&["data"], labels.clone()))] {
            let error = mixed.check_label_keys(old).unwrap_err().to_string();
            assert!(error.contains("`peer.backup.exclude=/nfs`"), "{error}");
        }
        mixed.check_label_keys(Some(&mixed)).unwrap();

        labels[EXCLUDE] = json!("/nfs/");
        let settled = service(&["data", "nfs"], labels);
        settled.check_label_keys(None).unwrap();
    }

    #[test]
    fn second_mount_of_dumped_volume_has_no_backup() {
        let mut spec = database(&["data", "media"], Some("/data"));
        assert!(spec.paths_without_backup().is_empty());

        spec.task.container.mounts[1].source = Some("data".to_owned());
        assert_eq!(Vec::from_iter(spec.paths_without_backup()), ["/media"]);
    }

    #[test]
    fn exclusion_names_volumes_by_path() {
        let excludes = |label: &str, volume| {
            let spec = service(&["data", "cache"], json!({EXCLUDE: label}));
            spec.excludes_from_backups(volume, SERVICE, SLOT)
        };

        assert!(excludes("/cache", "cache"));
        assert!(excludes("/cache,/var/db", "db.anonymous.var-db"));
        assert!(!excludes("/cache", "data"));
    }
}
