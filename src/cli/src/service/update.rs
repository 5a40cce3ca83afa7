//! `peer service update`: applies flags to the service's current spec. Fields that no flag affects
//! are preserved, including unknown fields.

use super::csv::Words;
use super::mounts::{self, Mount};
use super::ports::{Port, Ports, drop_options, label_of};
use super::references::RefEdits;
use super::flags::{Settings, edit_list, put_label};
use super::values::{self, Ulimit};
use crate::error::CliError;
use crate::json::{Object, child, items, number, put, put_text, put_texts, take_texts, text};
use clap::Args;
use peer_model::spec::devices::{self, Device};
use serde_json::{Value, json};

const EXAMPLES: &str = "\
Examples:
  peer service update --image nginx:1.29 web
  peer service update --env-add LEVEL=debug --limit-memory 256m web
  peer service update --publish-add 443:8443 --publish-rm 8080 web
  peer service update --update-order start-first --update-failure-action rollback web
  peer service update --force web                 replace every task
  peer service update --rollback web              same as: peer service rollback web";

/// Update a service and wait until the rollout is complete
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Update {
    /// Name or ID of the service
    #[arg(value_name = "SERVICE")]
    pub service: String,
    /// Service image
    #[arg(long, value_name = "IMAGE")]
    pub image: Option<String>,
    /// Override the default CMD of the image
    #[arg(long, value_name = "WORDS")]
    args: Option<Words>,
    /// Replace all tasks even if the spec is unchanged
    #[arg(long)]
    force: bool,
    /// Roll back to the previous spec
    #[arg(long)]
    pub rollback: bool,
    /// The flags shared with `service create`.
    #[command(flatten)]
    pub settings: Settings,
    #[command(flatten)]
    lists: Lists,
    /// Changes to the secrets, configs and networks that the service uses.
    #[command(flatten)]
    pub refs: RefEdits,
}

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Add or remove list entries")]
struct Lists {
    /// Add or update an environment variable (KEY alone copies the value from the current
    /// environment)
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::env)]
    env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "KEY")]
    env_rm: Vec<String>,
    /// Add or update a service label
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::pair)]
    label_add: Vec<(String, String)>,
    /// Remove a service label by its key
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Add or update a container label
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::pair)]
    container_label_add: Vec<(String, String)>,
    /// Remove a container label by its key
    #[arg(long, value_name = "KEY")]
    container_label_rm: Vec<String>,
    /// Add a mount, or replace the mount with the same target
    #[arg(long, value_name = "MOUNT")]
    mount_add: Vec<Mount>,
    /// Remove a mount by its target path
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,
    /// Add or update a published port (e.g. 80:8080[/udp] or
    /// published=80,target=8080,mode=host,protocol=http). Replaces all routing mesh options of an
    /// existing port
    #[arg(long, value_name = "PORT")]
    publish_add: Vec<Ports>,
    /// Remove a published port by its target port
    #[arg(long, value_name = "TARGET-PORT")]
    publish_rm: Vec<Ports>,
    /// Add a placement constraint
    #[arg(long, value_name = "EXPRESSION", value_parser = values::constraint)]
    constraint_add: Vec<String>,
    /// Remove a placement constraint
    #[arg(long, value_name = "EXPRESSION")]
    constraint_rm: Vec<String>,
    /// Add or update a reservation of a user-defined resource (e.g. gpu=2)
    #[arg(long, value_name = "KIND=NUMBER", value_parser = values::generic)]
    generic_resource_add: Vec<(String, u64)>,
    /// Remove a reservation of a user-defined resource
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
    /// Add a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = values::spread)]
    placement_pref_add: Vec<String>,
    /// Remove a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = values::spread)]
    placement_pref_rm: Vec<String>,
    /// Add a custom DNS server
    #[arg(long, value_name = "IP", value_parser = values::ip)]
    dns_add: Vec<String>,
    /// Remove a custom DNS server
    #[arg(long, value_name = "IP")]
    dns_rm: Vec<String>,
    /// Add a custom DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_add: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Add a DNS option
    #[arg(long, value_name = "OPTION")]
    dns_option_add: Vec<String>,
    /// Remove a DNS option
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
    /// Add a custom host-to-IP mapping (e.g. db:10.0.0.9)
    #[arg(long, value_name = "HOST:IP", value_parser = values::host)]
    host_add: Vec<String>,
    /// Remove the custom host-to-IP mappings of a host (HOST:IP removes only that mapping)
    #[arg(long, value_name = "HOST")]
    host_rm: Vec<String>,
    /// Add or update a sysctl option
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::full_pair)]
    sysctl_add: Vec<(String, String)>,
    /// Remove a sysctl option
    #[arg(long, value_name = "KEY")]
    sysctl_rm: Vec<String>,
    /// Add or update a ulimit (e.g. nofile=1024:2048)
    #[arg(long, value_name = "LIMIT")]
    ulimit_add: Vec<Ulimit>,
    /// Remove a ulimit
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
    /// Add a host device to the containers (HOST-PATH[:CONTAINER-PATH[:PERMISSIONS]])
    #[arg(long, value_name = "DEVICE")]
    device_add: Vec<Device>,
    /// Remove a device by its host path or container path
    #[arg(long, value_name = "PATH")]
    device_rm: Vec<String>,
    /// Add a supplementary user group to the containers
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Remove a supplementary user group from the containers
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
}

impl Update {
    /// Applies the flags to `spec`, except those for secrets, configs and networks. Fails if the
    /// flags conflict with each other or with the service's mode.
    pub fn edit(&self, spec: &mut Object) -> Result<(), CliError> {
        self.lists.labels(spec);
        self.lists.devices(spec);
        let task = child(spec, "TaskTemplate");
        let container = child(task, "ContainerSpec");
        if let Some(image) = &self.image {
            if image.is_empty() {
                return Err(CliError::misuse("--image: the image name is empty"));
            }
            put(container, "Image", image.as_str());
        }
        if let Some(words) = &self.args {
            put_texts(container, "Args", words.0.clone());
        }
        self.lists.container(container)?;
        self.lists.placement(task);
        self.lists.generic(task);
        self.lists.ports(spec);
        if self.force {
            let forced = number(&Value::Object(spec.clone()), "/TaskTemplate/ForceUpdate").saturating_add(1);
            put(child(spec, "TaskTemplate"), "ForceUpdate", forced);
        }
        self.settings.apply(spec)
    }

    /// Returns a hint for each `--publish-rm` that was given a published port instead of a target
    /// port.
    pub fn targets_meant(&self, service: &Value) -> Vec<String> {
        let entries = service.pointer("/Spec/EndpointSpec/Ports").map(items).unwrap_or_default();
        let given = self.lists.publish_rm.iter().flat_map(|ports| &ports.0).filter(|port| port.published == 0);
        let unheeded = given.filter(|port| !entries.iter().any(|entry| port.removes(entry)));
        let meant = unheeded.filter_map(|port| {
            let published = |entry: &&Value| number(entry, "/PublishedPort") == u64::from(port.target);
            let target = number(entries.iter().find(published)?, "/TargetPort");
            Some(format!(
                "hint: --publish-rm takes the target port: use --publish-rm {target} to remove published port {}",
                port.target
            ))
        });
        meant.collect()
    }
}

impl Lists {
    fn labels(&self, spec: &mut Object) {
        if !self.label_add.is_empty() || !self.label_rm.is_empty() {
            edit_map(child(spec, "Labels"), &self.label_add, &self.label_rm);
        }
    }

    fn devices(&self, spec: &mut Object) {
        if self.device_add.is_empty() && self.device_rm.is_empty() {
            return;
        }
        let label = child(spec, "Labels").get(devices::DEVICES).and_then(Value::as_str).unwrap_or_default();
        // No entry should fail to parse, because the API validated the label.
        let mut devices: Vec<Device> = label.split(',').filter_map(|entry| entry.trim().parse().ok()).collect();
        devices.retain(|device| {
            let gone = |path: &String| *path == device.host || *path == device.container;
            let anew = |new: &Device| new.container == device.container;
            !self.device_rm.iter().any(gone) && !self.device_add.iter().any(anew)
        });
        devices.extend(self.device_add.iter().cloned());
        put_label(spec, devices::DEVICES, &devices::list(&devices));
    }

    fn container(&self, container: &mut Object) -> Result<(), CliError> {
        self.environment(container);
        if !self.container_label_add.is_empty() || !self.container_label_rm.is_empty() {
            edit_optional_map(container, "Labels", &self.container_label_add, &self.container_label_rm);
        }
        if !self.sysctl_add.is_empty() || !self.sysctl_rm.is_empty() {
            edit_optional_map(container, "Sysctls", &self.sysctl_add, &self.sysctl_rm);
        }
        self.mounts(container)?;
        edit_sorted(container, "Groups", &self.group_add, &self.group_rm);
        self.hosts(container);
        self.dns(container);
        if !self.ulimit_add.is_empty() || !self.ulimit_rm.is_empty() {
            let gone = |entry: &Value| {
                let name = text(entry, "/Name");
                self.ulimit_rm.iter().any(|rm| rm == name) || self.ulimit_add.iter().any(|add| add.name == name)
            };
            edit_list(container, "Ulimits", |list| {
                list.retain(|entry| !gone(entry));
                list.extend(self.ulimit_add.iter().map(Ulimit::json));
                list.sort_by_key(|entry| text(entry, "/Name").to_owned());
            });
        }
        Ok(())
    }

    /// Updates the environment. A variable that is overwritten keeps its position.
    fn environment(&self, container: &mut Object) {
        if self.env_add.is_empty() && self.env_rm.is_empty() {
            return;
        }
        let name = |env: &str| env.split_once('=').map_or(env, |(name, _)| name).to_owned();
        let mut env = take_texts(container, "Env");
        env.retain(|entry| !self.env_rm.contains(&name(entry)));
        for new in &self.env_add {
            match env.iter_mut().find(|entry| name(entry) == name(new)) {
                Some(entry) => entry.clone_from(new),
                None => env.push(new.clone()),
            }
        }
        put_texts(container, "Env", env);
    }

    fn mounts(&self, container: &mut Object) -> Result<(), CliError> {
        if self.mount_add.is_empty() && self.mount_rm.is_empty() {
            return Ok(());
        }
        for (n, mount) in self.mount_add.iter().enumerate() {
            if self.mount_add.iter().take(n).any(|other| other.target() == mount.target()) {
                return Err(CliError::misuse(format!("--mount-add: two mounts have the target {}", mount.target())));
            }
        }
        edit_list(container, "Mounts", |list| {
            list.retain(|entry| {
                let target = text(entry, "/Target");
                !self.mount_rm.iter().any(|rm| rm == target) && !self.mount_add.iter().any(|add| add.target() == target)
            });
            list.extend(self.mount_add.iter().cloned().map(Value::from));
            mounts::sort(list);
        });
        Ok(())
    }

    /// Updates the hosts entries, which have the form "IP host [alias...]". `--host-rm` matches the
    /// host, and also the address if one is given.
    fn hosts(&self, container: &mut Object) {
        if self.host_add.is_empty() && self.host_rm.is_empty() {
            return;
        }
        let is_gone = |entry: &String| {
            let mut words = entry.split_whitespace();
            let (ip, host) = (words.next(), words.next());
            self.host_rm.iter().any(|rm| match rm.split_once(':') {
                Some((name, address)) => host == Some(name) && ip == Some(address),
                None => host == Some(rm),
            })
        };
        let mut hosts = take_texts(container, "Hosts");
        hosts.retain(|entry| !is_gone(entry));
        for new in &self.host_add {
            if !hosts.contains(new) {
                hosts.push(new.clone());
            }
        }
        put_texts(container, "Hosts", hosts);
    }

    fn dns(&self, container: &mut Object) {
        let lists = [
            ("Nameservers", &self.dns_add, &self.dns_rm),
            ("Search", &self.dns_search_add, &self.dns_search_rm),
            ("Options", &self.dns_option_add, &self.dns_option_rm),
        ];
        for (key, add, rm) in lists {
            if !add.is_empty() || !rm.is_empty() {
                edit_sorted(child(container, "DNSConfig"), key, add, rm);
            }
        }
    }

    fn placement(&self, task: &mut Object) {
        if !self.constraint_add.is_empty() || !self.constraint_rm.is_empty() {
            edit_sorted(child(task, "Placement"), "Constraints", &self.constraint_add, &self.constraint_rm);
        }
        if !self.placement_pref_add.is_empty() || !self.placement_pref_rm.is_empty() {
            edit_list(child(task, "Placement"), "Preferences", |list| {
                list.retain(|entry| {
                    !self.placement_pref_rm.iter().any(|rm| rm == text(entry, "/Spread/SpreadDescriptor"))
                });
                list.extend(self.placement_pref_add.iter().map(|attribute| values::spread_json(attribute)));
            });
        }
    }

    fn generic(&self, task: &mut Object) {
        if self.generic_resource_add.is_empty() && self.generic_resource_rm.is_empty() {
            return;
        }
        edit_list(child(child(task, "Resources"), "Reservations"), "GenericResources", |list| {
            list.retain(|entry| {
                let kind = text(entry, "/DiscreteResourceSpec/Kind");
                !self.generic_resource_rm.iter().any(|rm| rm == kind)
                    && !self.generic_resource_add.iter().any(|(add, _)| add == kind)
            });
            list.extend(self.generic_resource_add.iter().map(values::generic_json));
            list.sort_by_key(|entry| text(entry, "/DiscreteResourceSpec/Kind").to_owned());
        });
    }

    fn ports(&self, spec: &mut Object) {
        if self.publish_add.is_empty() && self.publish_rm.is_empty() {
            return;
        }
        let all = |flags: &[Ports]| flags.iter().flat_map(|ports| ports.0.clone()).collect::<Vec<Port>>();
        let (add, rm) = (all(&self.publish_add), all(&self.publish_rm));
        let mut gone = Vec::new();
        edit_list(child(spec, "EndpointSpec"), "Ports", |list| {
            let is_gone = |entry: &Value| rm.iter().any(|port| port.removes(entry));
            gone.extend(list.iter().filter(|entry| is_gone(entry)).map(label_of));
            list.retain(|entry| !is_gone(entry));
            for port in add.iter().map(Port::json) {
                if !list.contains(&port) {
                    list.push(port);
                }
            }
            list.sort_by_key(port_order);
        });
        gone.iter().for_each(|label| drop_options(spec, label));
        add.iter().for_each(|port| port.put_options(spec));
    }
}

/// Returns the docker CLI's sort key for a port, so that both CLIs produce the same list.
fn port_order(port: &Value) -> String {
    let [published, target] = ["/PublishedPort", "/TargetPort"].map(|at| number(port, at));
    format!("{published}:{target}/{}/{}", text(port, "/Protocol"), text(port, "/PublishMode"))
}

fn edit_map(map: &mut Object, add: &[(String, String)], rm: &[String]) {
    rm.iter().for_each(|key| drop(map.remove(key)));
    map.extend(add.iter().map(|(key, value)| (key.clone(), json!(value))));
}

fn edit_optional_map(object: &mut Object, key: &str, add: &[(String, String)], rm: &[String]) {
    edit_map(child(object, key), add, rm);
    if object.get(key).and_then(Value::as_object).is_some_and(Object::is_empty) {
        put_text(object, key, "");
    }
}

/// Adds and removes entries, then sorts the list so that the order of the flags does not affect the
/// spec.
fn edit_sorted(object: &mut Object, key: &str, add: &[String], rm: &[String]) {
    if add.is_empty() && rm.is_empty() {
        return;
    }
    let mut list = take_texts(object, key);
    list.extend(add.iter().cloned());
    list.retain(|entry| !rm.contains(entry));
    list.sort();
    list.dedup();
    put_texts(object, key, list);
}
