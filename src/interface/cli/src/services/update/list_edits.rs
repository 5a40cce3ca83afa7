//! The `--*-add` and `--*-rm` flags of `service update`, and how each pair changes its list.
//!
//! A list that no flag names stays exactly as it is.

use super::all_ports;
use crate::error::CliError;
use crate::flag_values::{self, env_name, set_label};
use crate::services::flags::edit_list;
use crate::services::mounts;
use clap::Args;
use peer_api_types::{
    ContainerSpec, GenericResource, Mount, PlacementPreference, PortConfig, ServiceSpec, StringMap,
    TaskSpec, Ulimit, omit_empty,
};
use peer_compose::syntax::{
    Port, Ports, options_label_of, parse_ulimit, remove_options, store_restrictions,
};
use peer_model::spec::devices::{self, Device};
use peer_model::spec::{PortOptions, Route, RouteAddress};
use std::collections::BTreeSet;

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Add or remove list entries")]
pub(super) struct ListEdits {
    /// Add or update an environment variable (KEY alone copies the value from the current
    /// environment)
    #[arg(long, value_name = "KEY=VALUE", value_parser = flag_values::parse_env)]
    pub(super) env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "KEY")]
    env_rm: Vec<String>,
    /// Add or update a service label
    #[arg(long, value_name = "KEY=VALUE", value_parser = flag_values::parse_pair)]
    label_add: Vec<(String, String)>,
    /// Remove a service label by its key
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Add or update a container label
    #[arg(long, value_name = "KEY=VALUE", value_parser = flag_values::parse_pair)]
    container_label_add: Vec<(String, String)>,
    /// Remove a container label by its key
    #[arg(long, value_name = "KEY")]
    container_label_rm: Vec<String>,
    /// Add a mount, or replace the mount with the same target
    #[arg(long, value_name = "MOUNT", value_parser = mounts::parse)]
    mount_add: Vec<Mount>,
    /// Remove a mount by its target path
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,
    /// Add or update a published port (e.g. 80:8080[/udp] or
    /// published=80,target=8080,mode=host,protocol=http). Replaces all routing mesh options of an
    /// existing port. Its listen and allow stay unless they are given; to open a private port,
    /// also pass --publish-rm
    #[arg(long, value_name = "PORT")]
    publish_add: Vec<Ports>,
    /// Remove a published port by its target port
    #[arg(long, value_name = "TARGET-PORT")]
    pub(super) publish_rm: Vec<Ports>,
    /// Add a route, or replace the route with the same host and path (e.g.
    /// host=app.example.com,target=8080). It has the options of --route in peer service create
    #[arg(long, value_name = "ROUTE", value_parser = Route::parse)]
    pub(super) route_add: Vec<Route>,
    /// Remove a route by its host and path
    #[arg(long, value_name = "HOST[/PATH]")]
    pub(super) route_rm: Vec<RouteAddress>,
    /// Add a placement constraint
    #[arg(long, value_name = "EXPRESSION", value_parser = flag_values::parse_constraint)]
    constraint_add: Vec<String>,
    /// Remove a placement constraint
    #[arg(long, value_name = "EXPRESSION")]
    constraint_rm: Vec<String>,
    /// Add or update a reservation of a user-defined resource (e.g. gpu=2)
    #[arg(long, value_name = "KIND=NUMBER", value_parser = flag_values::parse_generic_resource)]
    generic_resource_add: Vec<(String, u64)>,
    /// Remove a reservation of a user-defined resource
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
    /// Add a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = flag_values::parse_spread)]
    placement_pref_add: Vec<String>,
    /// Remove a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = flag_values::parse_spread)]
    placement_pref_rm: Vec<String>,
    /// Add a custom DNS server
    #[arg(long, value_name = "IP", value_parser = flag_values::parse_ip)]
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
    #[arg(long, value_name = "HOST:IP", value_parser = flag_values::parse_host)]
    host_add: Vec<String>,
    /// Remove the custom host-to-IP mappings of a host (HOST:IP removes only that mapping)
    #[arg(long, value_name = "HOST")]
    host_rm: Vec<String>,
    /// Add or update a sysctl option
    #[arg(long, value_name = "KEY=VALUE", value_parser = flag_values::parse_pair_with_value)]
    sysctl_add: Vec<(String, String)>,
    /// Remove a sysctl option
    #[arg(long, value_name = "KEY")]
    sysctl_rm: Vec<String>,
    /// Add or update a ulimit (e.g. nofile=1024:2048)
    #[arg(long, value_name = "LIMIT", value_parser = parse_ulimit)]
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

impl ListEdits {
    pub(super) fn edit_labels(&self, spec: &mut ServiceSpec) {
        if !self.label_add.is_empty() || !self.label_rm.is_empty() {
            edit_map(spec.labels_mut(), &self.label_add, &self.label_rm);
        }
    }

    pub(super) fn edit_devices(&self, spec: &mut ServiceSpec) {
        if self.device_add.is_empty() && self.device_rm.is_empty() {
            return;
        }

        let label = spec.label(devices::DEVICES_LABEL).unwrap_or_default();
        // No entry should fail to parse, because the API validated the label.
        let mut devices: Vec<Device> = label
            .split(',')
            .filter_map(|entry| entry.trim().parse().ok())
            .collect();

        devices.retain(|device| {
            !self
                .device_rm
                .iter()
                .any(|path| *path == device.host || *path == device.container)
        });
        devices.retain(|device| {
            !self
                .device_add
                .iter()
                .any(|new| new.container == device.container)
        });
        devices.extend(self.device_add.iter().cloned());

        let label = devices::format_devices(&devices);
        set_label(spec, devices::DEVICES_LABEL, &label);
    }

    pub(super) fn edit_container(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        self.edit_env(container);
        edit_optional_map(
            &mut container.labels,
            &self.container_label_add,
            &self.container_label_rm,
        );
        edit_optional_map(&mut container.sysctls, &self.sysctl_add, &self.sysctl_rm);
        self.edit_mounts(container)?;
        edit_sorted(&mut container.groups, &self.group_add, &self.group_rm);
        self.edit_hosts(container);
        self.edit_dns(container);
        self.edit_ulimits(container);
        Ok(())
    }

    fn edit_ulimits(&self, container: &mut ContainerSpec) {
        if self.ulimit_add.is_empty() && self.ulimit_rm.is_empty() {
            return;
        }

        edit_list(&mut container.ulimits, |list| {
            list.retain(|entry| {
                !self
                    .ulimit_rm
                    .iter()
                    .any(|rm| entry.name.as_ref() == Some(rm))
            });
            list.retain(|entry| !self.ulimit_add.iter().any(|add| add.name == entry.name));
            list.extend(self.ulimit_add.iter().cloned());
            list.sort_by(|a, b| a.name.cmp(&b.name));
        });
    }

    /// Updates the environment. A variable that is overwritten keeps its position.
    fn edit_env(&self, container: &mut ContainerSpec) {
        if self.env_add.is_empty() && self.env_rm.is_empty() {
            return;
        }

        edit_list(&mut container.env, |env| {
            env.retain(|entry| !self.env_rm.iter().any(|rm| rm == env_name(entry)));
            for new in &self.env_add {
                match env
                    .iter_mut()
                    .find(|entry| env_name(entry) == env_name(new))
                {
                    Some(entry) => entry.clone_from(new),
                    None => env.push(new.clone()),
                }
            }
        });
    }

    fn edit_mounts(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        if self.mount_add.is_empty() && self.mount_rm.is_empty() {
            return Ok(());
        }

        for (index, mount) in self.mount_add.iter().enumerate() {
            let earlier = &self.mount_add[..index];
            if earlier.iter().any(|other| other.target == mount.target) {
                let target = mounts::target(mount);
                return Err(CliError::usage(format!(
                    "--mount-add: two mounts have the target {target}"
                )));
            }
        }

        edit_list(&mut container.mounts, |list| {
            list.retain(|entry| !self.mount_rm.iter().any(|rm| rm == mounts::target(entry)));
            list.retain(|entry| !self.mount_add.iter().any(|add| add.target == entry.target));
            list.extend(self.mount_add.iter().cloned());

            // This is the docker CLI's order.
            list.sort_by(|a, b| {
                (mounts::source(a), mounts::target(a)).cmp(&(mounts::source(b), mounts::target(b)))
            });
        });
        Ok(())
    }

    /// Updates the hosts entries, which have the form "IP host [alias...]".
    fn edit_hosts(&self, container: &mut ContainerSpec) {
        if self.host_add.is_empty() && self.host_rm.is_empty() {
            return;
        }

        edit_list(&mut container.hosts, |hosts| {
            hosts.retain(|entry| !self.host_rm.iter().any(|rm| removes_host(rm, entry)));
            for new in &self.host_add {
                if !hosts.contains(new) {
                    hosts.push(new.clone());
                }
            }
        });
    }

    fn edit_dns(&self, container: &mut ContainerSpec) {
        let flags = [
            &self.dns_add,
            &self.dns_rm,
            &self.dns_search_add,
            &self.dns_search_rm,
            &self.dns_option_add,
            &self.dns_option_rm,
        ];
        if flags.iter().all(|flag| flag.is_empty()) {
            return;
        }

        let dns = container.dns_config.get_or_insert_default();
        edit_sorted(&mut dns.nameservers, &self.dns_add, &self.dns_rm);
        edit_sorted(&mut dns.search, &self.dns_search_add, &self.dns_search_rm);
        edit_sorted(&mut dns.options, &self.dns_option_add, &self.dns_option_rm);
    }

    pub(super) fn edit_placement(&self, task: &mut TaskSpec) {
        if !self.constraint_add.is_empty() || !self.constraint_rm.is_empty() {
            let constraints = &mut task.placement.get_or_insert_default().constraints;
            edit_sorted(constraints, &self.constraint_add, &self.constraint_rm);
        }

        if !self.placement_pref_add.is_empty() || !self.placement_pref_rm.is_empty() {
            let preferences = &mut task.placement.get_or_insert_default().preferences;
            edit_list(preferences, |list| {
                for descriptor in &self.placement_pref_rm {
                    list.retain(|entry| entry.descriptor() != descriptor);
                }
                for descriptor in &self.placement_pref_add {
                    list.push(PlacementPreference::spread_over(descriptor));
                }
            });
        }
    }

    pub(super) fn edit_generic_resources(&self, task: &mut TaskSpec) {
        if self.generic_resource_add.is_empty() && self.generic_resource_rm.is_empty() {
            return;
        }

        let reservations = task
            .resources
            .get_or_insert_default()
            .reservations
            .get_or_insert_default();
        edit_list(&mut reservations.generic_resources, |list| {
            let added_kinds = self.generic_resource_add.iter().map(|(kind, _)| kind);
            for kind in self.generic_resource_rm.iter().chain(added_kinds) {
                list.retain(|entry| resource_kind(entry) != kind);
            }

            for (kind, count) in &self.generic_resource_add {
                list.push(GenericResource::discrete(kind, *count));
            }
            list.sort_by(|a, b| resource_kind(a).cmp(resource_kind(b)));
        });
    }

    pub(super) fn edit_ports(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        if self.publish_add.is_empty() && self.publish_rm.is_empty() {
            return Ok(());
        }

        // The options of a port are stored in a service label. Find the labels of the removed ports
        // while those are still in the spec.
        let unused_labels = self.labels_of_removed_ports(spec);

        let ports = &mut spec.endpoint_spec.get_or_insert_default().ports;
        edit_list(ports, |list| {
            list.retain(|entry| !self.removes_port(entry));
            for port in all_ports(&self.publish_add).map(Port::to_config) {
                if !list.contains(&port) {
                    list.push(port);
                }
            }
            list.sort_by_cached_key(port_sort_key);
        });

        // Remove before storing, so that a port that is removed and added again has its new
        // options.
        for label in &unused_labels {
            remove_options(spec, label);
        }
        for port in all_ports(&self.publish_add) {
            port.store_options(spec);
        }

        // The restrictions are the `listen` and `allow` options.
        store_restrictions(all_ports(&self.publish_add), spec)
            .map_err(|error| CliError::usage(format!("--publish-add: {error}")))
    }

    /// Returns the keys of the labels with the options of the removed ports, except for those that
    /// also apply to a remaining port. Removing such a label could open that port.
    fn labels_of_removed_ports(&self, spec: &ServiceSpec) -> BTreeSet<String> {
        let mut of_removed = BTreeSet::new();
        let mut of_remaining = BTreeSet::new();

        for entry in spec.ports() {
            if self.removes_port(entry) {
                of_removed.insert(options_label_of(entry));
            } else {
                of_remaining.insert(options_label_of(entry));

                // The label that is keyed by the target port can apply to this port too.
                of_remaining.insert(PortOptions::label_key(0, entry.target()));
            }
        }

        &of_removed - &of_remaining
    }

    fn removes_port(&self, entry: &PortConfig) -> bool {
        all_ports(&self.publish_rm).any(|port| port.matches(entry))
    }
}

/// Returns true if the `--host-rm` value `rm` matches the hosts `entry`. It matches the host, and
/// also the address if it has one.
fn removes_host(rm: &str, entry: &str) -> bool {
    let mut words = entry.split_whitespace();
    let ip = words.next();
    let host = words.next();

    match rm.split_once(':') {
        Some((name, address)) => host == Some(name) && ip == Some(address),
        None => host == Some(rm),
    }
}

/// Returns the kind of a resource that is reserved by number, or "".
fn resource_kind(resource: &GenericResource) -> &str {
    resource
        .discrete_resource_spec
        .as_ref()
        .and_then(|spec| spec.kind.as_deref())
        .unwrap_or_default()
}

/// Returns the docker CLI's sort key for a port, so that both CLIs produce the same list.
fn port_sort_key(port: &PortConfig) -> String {
    format!(
        "{}:{}/{}/{}",
        port.published(),
        port.target(),
        port.protocol_name(),
        port.mode_name()
    )
}

fn edit_map(map: &mut StringMap, add: &[(String, String)], rm: &[String]) {
    map.retain(|key, _| !rm.contains(key));
    map.extend(add.iter().cloned());
}

/// Like [`edit_map`], but removes the field if the map ends up empty.
fn edit_optional_map(field: &mut Option<StringMap>, add: &[(String, String)], rm: &[String]) {
    if add.is_empty() && rm.is_empty() {
        return;
    }

    let mut map = field.take().unwrap_or_default();
    edit_map(&mut map, add, rm);
    *field = omit_empty(map);
}

/// Adds and removes entries, then sorts the list so that the order of the flags does not affect the
/// spec.
fn edit_sorted(field: &mut Option<Vec<String>>, add: &[String], rm: &[String]) {
    if add.is_empty() && rm.is_empty() {
        return;
    }

    edit_list(field, |list| {
        list.extend(add.iter().cloned());
        list.retain(|entry| !rm.contains(entry));
        list.sort();
        list.dedup();
    });
}
