//! The task in which a dump is loaded: a new, empty instance of a service that no client can reach.
//!
//! It has none of the service's networks and ports, and it can write to none of the service's data.

use super::{job_labels, make_single_task, make_unreachable, remove_field};
use crate::spec::canonical::items_mut;
use crate::spec::edit::edit;
use crate::spec::{Mount, MountKind, STATELESS_LABEL, ServiceSpec};
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// The least time that the instance gets to write the loaded data to its files.
const MIN_STOP_GRACE: Duration = Duration::from_secs(2 * 60);
/// A container's directories for settings and programs, where no service keeps its data.
const SETTINGS_DIRECTORIES: [&str; 3] = ["/dev", "/etc", "/usr"];

/// How the task that loads a dump differs from the tasks of its service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DumpLoad {
    /// The paths in the container of the volumes that the dump stands for.
    pub paths: Vec<String>,
}

impl DumpLoad {
    /// Returns the spec of the job that runs this task, as JSON. `owner` is the parsed form of
    /// `owner_json`. Both must have the environment, and not its placeholder.
    pub fn job_spec(&self, owner_json: &str, owner: &ServiceSpec) -> String {
        edit(owner_json, |spec| {
            make_single_task(spec);
            make_unreachable(spec);
            remove_field(spec, "Networks");
            remove_field(&mut spec["TaskTemplate"], "Networks");

            spec["Labels"] = job_labels(owner);
            spec["Labels"][STATELESS_LABEL] = json!("true");

            let container = &mut spec["TaskTemplate"]["ContainerSpec"];
            let settings = &owner.task.container;
            let grace = settings.stop_grace().max(MIN_STOP_GRACE);
            container["StopGracePeriod"] = json!(i64::try_from(grace.as_nanos()).ok());
            if let Some(hostname) = &settings.hostname {
                container["Hostname"] = json!(hostname);
            }
            container["Hosts"] = json!(hosts(owner));

            for (json, mount) in items_mut(container, "/Mounts").zip(&settings.mounts) {
                self.edit_mount(json, mount);
            }
        })
    }

    /// Replaces a mount with data by an empty volume, and makes other host paths read-only.
    fn edit_mount(&self, json: &mut Value, mount: &Mount) {
        let is_dumped = self
            .paths
            .iter()
            .any(|path| Path::new(path) == Path::new(&mount.target));

        if is_dumped || may_hold_data(mount) {
            *json = json!({
                "Type": "volume",
                "Target": mount.target,
                "VolumeOptions": {"Labels": {STATELESS_LABEL: "true"}},
            });
        } else if mount.kind == MountKind::Bind {
            json["ReadOnly"] = json!(true);
        }
    }
}

/// Returns false for a mount that the service only reads, and for a file or a directory of settings.
fn may_hold_data(mount: &Mount) -> bool {
    let target = Path::new(&mount.target);
    let is_settings = target.extension().is_some()
        || SETTINGS_DIRECTORIES
            .iter()
            .any(|directory| target.starts_with(directory));

    match mount.kind {
        MountKind::Tmpfs => false,
        MountKind::Volume => !mount.read_only,
        MountKind::Bind => !mount.read_only && !is_settings,
    }
}

/// Returns the lines for `/etc/hosts`. A command that names the service reaches the new instance.
fn hosts(owner: &ServiceSpec) -> Vec<String> {
    let container = &owner.task.container;

    let mut names = vec![owner.name.clone()];
    for network in &container.networks {
        names.extend(network.aliases.iter().cloned());
    }

    let mut lines = container.hosts.clone();
    lines.push(format!("127.0.0.1 {}", names.join(" ")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::parse;

    #[test]
    fn load_runs_same_program_without_clients_and_without_existing_data() {
        let container = json!({
            "Image": "postgres",
            "Args": ["-c", "fsync=on"],
            "Healthcheck": {"Test": ["CMD", "pg_isready"]},
            "Mounts": [
                {"Type": "volume", "Source": "data", "Target": "/data"},
                {"Type": "bind", "Source": "/srv/wal", "Target": "/wal"},
                {"Type": "bind", "Source": "/srv/pg.conf", "Target": "/pg.conf"},
                {"Type": "volume", "Source": "certs", "Target": "/certs", "ReadOnly": true},
            ],
        });
        let networks = json!([{"Target": "back", "Aliases": ["db"]}]);
        let owner_json = json!({
            "Name": "shop_db",
            "TaskTemplate": {"ContainerSpec": container, "Networks": networks},
            "EndpointSpec": {"Ports": [{"TargetPort": 5432, "PublishedPort": 5432}]},
        })
        .to_string();
        let owner = parse(&owner_json).unwrap();

        let load = DumpLoad { paths: Vec::new() };
        let job = parse(&load.job_spec(&owner_json, &owner)).unwrap();

        let container = &job.task.container;
        assert!(job.ports.is_empty() && container.networks.is_empty());
        assert_eq!(container.args, owner.task.container.args);
        assert_eq!(container.healthcheck, owner.task.container.healthcheck);
        assert_eq!(container.hosts, ["127.0.0.1 shop_db db"]);

        let mounts = container.mounts.iter();
        assert_eq!(
            Vec::from_iter(mounts.map(|mount| (mount.source.as_deref(), mount.read_only))),
            [
                (None, false),
                (None, false),
                (Some("/srv/pg.conf"), true),
                (Some("certs"), true)
            ]
        );
    }
}
