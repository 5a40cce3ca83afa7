//! `peer service update`: applies flags to the service's current spec. Fields that no flag affects
//! are preserved, including unknown fields.

use super::flags::{ServiceFlags, edit_list, put_label};
use super::mounts::{self, Mount};
use super::ports::{Port, PortJson, Ports, options_label_of, remove_options};
use super::references::ReferenceEdits;
use super::values;
use crate::error::CliError;
use crate::json::{Object, child_object, get_strings, items, put, put_nonempty, put_strings, str_at, u64_at};
use clap::Args;
use peer_api_types::Ulimit;
use peer_compose::syntax::ShellWords;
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
    args: Option<ShellWords>,
    /// Replace all tasks even if the spec is unchanged
    #[arg(long)]
    force: bool,
    /// Roll back to the previous spec
    #[arg(long)]
    pub rollback: bool,
    /// The flags shared with `service create`.
    #[command(flatten)]
    pub shared: ServiceFlags,
    #[command(flatten)]
    lists: ListEdits,
    /// Changes to the secrets, configs and networks that the service uses.
    #[command(flatten)]
    pub references: ReferenceEdits,
}

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Add or remove list entries")]
struct ListEdits {
    /// Add or update an environment variable (KEY alone copies the value from the current
    /// environment)
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_env)]
    env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "KEY")]
    env_rm: Vec<String>,
    /// Add or update a service label
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_pair)]
    label_add: Vec<(String, String)>,
    /// Remove a service label by its key
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Add or update a container label
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_pair)]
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
    #[arg(long, value_name = "EXPRESSION", value_parser = values::parse_constraint)]
    constraint_add: Vec<String>,
    /// Remove a placement constraint
    #[arg(long, value_name = "EXPRESSION")]
    constraint_rm: Vec<String>,
    /// Add or update a reservation of a user-defined resource (e.g. gpu=2)
    #[arg(long, value_name = "KIND=NUMBER", value_parser = values::parse_generic_resource)]
    generic_resource_add: Vec<(String, u64)>,
    /// Remove a reservation of a user-defined resource
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
    /// Add a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = values::parse_spread)]
    placement_pref_add: Vec<String>,
    /// Remove a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = values::parse_spread)]
    placement_pref_rm: Vec<String>,
    /// Add a custom DNS server
    #[arg(long, value_name = "IP", value_parser = values::parse_ip)]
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
    #[arg(long, value_name = "HOST:IP", value_parser = values::parse_host)]
    host_add: Vec<String>,
    /// Remove the custom host-to-IP mappings of a host (HOST:IP removes only that mapping)
    #[arg(long, value_name = "HOST")]
    host_rm: Vec<String>,
    /// Add or update a sysctl option
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_pair_with_value)]
    sysctl_add: Vec<(String, String)>,
    /// Remove a sysctl option
    #[arg(long, value_name = "KEY")]
    sysctl_rm: Vec<String>,
    /// Add or update a ulimit (e.g. nofile=1024:2048)
    #[arg(long, value_name = "LIMIT", value_parser = values::parse_ulimit)]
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
    pub fn apply(&self, spec: &mut Object) -> Result<(), CliError> {
        self.lists.edit_labels(spec);
        self.lists.edit_devices(spec);
        let task = child_object(spec, "TaskTemplate");
        let container = child_object(task, "ContainerSpec");
        if let Some(image) = &self.image {
            if image.is_empty() {
                return Err(CliError::usage("--image: the image name is empty"));
            }
            put(container, "Image", image.as_str());
        }
        if let Some(words) = &self.args {
            put_strings(container, "Args", words.0.clone());
        }
        self.lists.container(container)?;
        self.lists.edit_placement(task);
        self.lists.edit_generic_resources(task);
        self.lists.edit_ports(spec);
        if self.force {
            let force_count = u64_at(&Value::Object(spec.clone()), "/TaskTemplate/ForceUpdate").saturating_add(1);
            put(child_object(spec, "TaskTemplate"), "ForceUpdate", force_count);
        }
        self.shared.apply(spec)
    }

    /// Returns a hint for each `--publish-rm` that was given a published port instead of a target
    /// port.
    pub fn publish_rm_hints(&self, service: &Value) -> Vec<String> {
        let entries = service.pointer("/Spec/EndpointSpec/Ports").map(items).unwrap_or_default();
        let given = self.lists.publish_rm.iter().flat_map(|ports| &ports.0).filter(|port| port.published == 0);
        let unmatched = given.filter(|port| !entries.iter().any(|entry| port.matches_for_removal(entry)));
        let hints = unmatched.filter_map(|port| {
            let published = |entry: &&Value| u64_at(entry, "/PublishedPort") == u64::from(port.target);
            let target = u64_at(entries.iter().find(published)?, "/TargetPort");
            Some(format!(
                "hint: --publish-rm takes the target port: use --publish-rm {target} to remove published port {}",
                port.target
            ))
        });
        hints.collect()
    }
}

impl ListEdits {
    fn edit_labels(&self, spec: &mut Object) {
        if !self.label_add.is_empty() || !self.label_rm.is_empty() {
            edit_map(child_object(spec, "Labels"), &self.label_add, &self.label_rm);
        }
    }

    fn edit_devices(&self, spec: &mut Object) {
        if self.device_add.is_empty() && self.device_rm.is_empty() {
            return;
        }
        let label =
            child_object(spec, "Labels").get(devices::DEVICES_LABEL).and_then(Value::as_str).unwrap_or_default();
        // No entry should fail to parse, because the API validated the label.
        let mut devices: Vec<Device> = label.split(',').filter_map(|entry| entry.trim().parse().ok()).collect();
        devices.retain(|device| {
            let is_removed = |path: &String| *path == device.host || *path == device.container;
            let is_replaced = |new: &Device| new.container == device.container;
            !self.device_rm.iter().any(is_removed) && !self.device_add.iter().any(is_replaced)
        });
        devices.extend(self.device_add.iter().cloned());
        put_label(spec, devices::DEVICES_LABEL, &devices::format_devices(&devices));
    }

    fn container(&self, container: &mut Object) -> Result<(), CliError> {
        self.edit_env(container);
        if !self.container_label_add.is_empty() || !self.container_label_rm.is_empty() {
            edit_optional_map(container, "Labels", &self.container_label_add, &self.container_label_rm);
        }
        if !self.sysctl_add.is_empty() || !self.sysctl_rm.is_empty() {
            edit_optional_map(container, "Sysctls", &self.sysctl_add, &self.sysctl_rm);
        }
        self.edit_mounts(container)?;
        edit_sorted(container, "Groups", &self.group_add, &self.group_rm);
        self.edit_hosts(container);
        self.edit_dns(container);
        if !self.ulimit_add.is_empty() || !self.ulimit_rm.is_empty() {
            let is_removed = |entry: &Value| {
                let name = str_at(entry, "/Name");
                self.ulimit_rm.iter().any(|rm| rm == name)
                    || self.ulimit_add.iter().any(|add| add.name.as_deref() == Some(name))
            };
            edit_list(container, "Ulimits", |list| {
                list.retain(|entry| !is_removed(entry));
                list.extend(self.ulimit_add.iter().map(|ulimit| serde_json::json!(ulimit)));
                list.sort_by_key(|entry| str_at(entry, "/Name").to_owned());
            });
        }
        Ok(())
    }

    /// Updates the environment. A variable that is overwritten keeps its position.
    fn edit_env(&self, container: &mut Object) {
        if self.env_add.is_empty() && self.env_rm.is_empty() {
            return;
        }
        let name = |env: &str| env.split_once('=').map_or(env, |(name, _)| name).to_owned();
        let mut env = get_strings(container, "Env");
        env.retain(|entry| !self.env_rm.contains(&name(entry)));
        for new in &self.env_add {
            match env.iter_mut().find(|entry| name(entry) == name(new)) {
                Some(entry) => entry.clone_from(new),
                None => env.push(new.clone()),
            }
        }
        put_strings(container, "Env", env);
    }

    fn edit_mounts(&self, container: &mut Object) -> Result<(), CliError> {
        if self.mount_add.is_empty() && self.mount_rm.is_empty() {
            return Ok(());
        }
        for (n, mount) in self.mount_add.iter().enumerate() {
            if self.mount_add.iter().take(n).any(|other| other.target() == mount.target()) {
                return Err(CliError::usage(format!("--mount-add: two mounts have the target {}", mount.target())));
            }
        }
        edit_list(container, "Mounts", |list| {
            list.retain(|entry| {
                let target = str_at(entry, "/Target");
                !self.mount_rm.iter().any(|rm| rm == target) && !self.mount_add.iter().any(|add| add.target() == target)
            });
            list.extend(self.mount_add.iter().cloned().map(Value::from));
            mounts::sort(list);
        });
        Ok(())
    }

    /// Updates the hosts entries, which have the form "IP host [alias...]". `--host-rm` matches the
    /// host, and also the address if one is given.
    fn edit_hosts(&self, container: &mut Object) {
        if self.host_add.is_empty() && self.host_rm.is_empty() {
            return;
        }
        let is_removed = |entry: &String| {
            let mut words = entry.split_whitespace();
            let (ip, host) = (words.next(), words.next());
            self.host_rm.iter().any(|rm| match rm.split_once(':') {
                Some((name, address)) => host == Some(name) && ip == Some(address),
                None => host == Some(rm),
            })
        };
        let mut hosts = get_strings(container, "Hosts");
        hosts.retain(|entry| !is_removed(entry));
        for new in &self.host_add {
            if !hosts.contains(new) {
                hosts.push(new.clone());
            }
        }
        put_strings(container, "Hosts", hosts);
    }

    fn edit_dns(&self, container: &mut Object) {
        let lists = [
            ("Nameservers", &self.dns_add, &self.dns_rm),
            ("Search", &self.dns_search_add, &self.dns_search_rm),
            ("Options", &self.dns_option_add, &self.dns_option_rm),
        ];
        for (key, add, rm) in lists {
            if !add.is_empty() || !rm.is_empty() {
                edit_sorted(child_object(container, "DNSConfig"), key, add, rm);
            }
        }
    }

    fn edit_placement(&self, task: &mut Object) {
        if !self.constraint_add.is_empty() || !self.constraint_rm.is_empty() {
            edit_sorted(child_object(task, "Placement"), "Constraints", &self.constraint_add, &self.constraint_rm);
        }
        if !self.placement_pref_add.is_empty() || !self.placement_pref_rm.is_empty() {
            edit_list(child_object(task, "Placement"), "Preferences", |list| {
                list.retain(|entry| {
                    !self.placement_pref_rm.iter().any(|rm| rm == str_at(entry, "/Spread/SpreadDescriptor"))
                });
                list.extend(self.placement_pref_add.iter().map(|attribute| values::spread_json(attribute)));
            });
        }
    }

    fn edit_generic_resources(&self, task: &mut Object) {
        if self.generic_resource_add.is_empty() && self.generic_resource_rm.is_empty() {
            return;
        }
        edit_list(child_object(child_object(task, "Resources"), "Reservations"), "GenericResources", |list| {
            list.retain(|entry| {
                let kind = str_at(entry, "/DiscreteResourceSpec/Kind");
                !self.generic_resource_rm.iter().any(|rm| rm == kind)
                    && !self.generic_resource_add.iter().any(|(add, _)| add == kind)
            });
            list.extend(self.generic_resource_add.iter().map(values::generic_resource_json));
            list.sort_by_key(|entry| str_at(entry, "/DiscreteResourceSpec/Kind").to_owned());
        });
    }

    fn edit_ports(&self, spec: &mut Object) {
        if self.publish_add.is_empty() && self.publish_rm.is_empty() {
            return;
        }
        let flatten = |flags: &[Ports]| flags.iter().flat_map(|ports| ports.0.clone()).collect::<Vec<Port>>();
        let (add, rm) = (flatten(&self.publish_add), flatten(&self.publish_rm));
        let mut removed_labels = Vec::new();
        edit_list(child_object(spec, "EndpointSpec"), "Ports", |list| {
            let is_removed = |entry: &Value| rm.iter().any(|port| port.matches_for_removal(entry));
            removed_labels.extend(list.iter().filter(|entry| is_removed(entry)).map(options_label_of));
            list.retain(|entry| !is_removed(entry));
            for port in add.iter().map(Port::to_json) {
                if !list.contains(&port) {
                    list.push(port);
                }
            }
            list.sort_by_key(port_sort_key);
        });
        removed_labels.iter().for_each(|label| remove_options(spec, label));
        add.iter().for_each(|port| port.put_options(spec));
    }
}

/// Returns the docker CLI's sort key for a port, so that both CLIs produce the same list.
fn port_sort_key(port: &Value) -> String {
    let [published, target] = ["/PublishedPort", "/TargetPort"].map(|pointer| u64_at(port, pointer));
    format!("{published}:{target}/{}/{}", str_at(port, "/Protocol"), str_at(port, "/PublishMode"))
}

fn edit_map(map: &mut Object, add: &[(String, String)], rm: &[String]) {
    rm.iter().for_each(|key| drop(map.remove(key)));
    map.extend(add.iter().map(|(key, value)| (key.clone(), json!(value))));
}

fn edit_optional_map(object: &mut Object, key: &str, add: &[(String, String)], rm: &[String]) {
    edit_map(child_object(object, key), add, rm);
    if object.get(key).and_then(Value::as_object).is_some_and(Object::is_empty) {
        put_nonempty(object, key, "");
    }
}

/// Adds and removes entries, then sorts the list so that the order of the flags does not affect the
/// spec.
fn edit_sorted(object: &mut Object, key: &str, add: &[String], rm: &[String]) {
    if add.is_empty() && rm.is_empty() {
        return;
    }
    let mut list = get_strings(object, key);
    list.extend(add.iter().cloned());
    list.retain(|entry| !rm.contains(entry));
    list.sort();
    list.dedup();
    put_strings(object, key, list);
}
