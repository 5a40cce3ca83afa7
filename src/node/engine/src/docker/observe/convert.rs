//! Conversion of Docker's list entries and inspections to the core's description of a container.

use super::{ListStatus, ListedContainer, running};
use crate::connect::Sandbox;
use crate::docker::{anonymous_volumes, check_output, owned_task};
use crate::readiness::ProbeTarget;
use crate::truncate_message;
use bollard::models::{
    ContainerInspectResponse, ContainerState as DockerState, ContainerStateStatusEnum as Status,
    ContainerSummary, ContainerSummaryStateEnum as ListState, EndpointSettings, HealthConfig,
    HealthStatusEnum, MountPoint, PortBinding,
};
use peer_model::engine::{BoundPort, ContainerOwner, ContainerState, Health, ObservedContainer};
use peer_model::nodes::generic_resources::RESOURCE_NAMES_LABEL;
use peer_model::spec::{HOST_NETWORK, Protocol};
use peer_model::tasks::ERROR_PROCESS_OUT_OF_MEMORY;
use peer_model::time::WallTime;
use peer_model::volumes::names::directory_volume;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};

/// The exit code after SIGKILL.
const EXIT_CODE_KILLED: i64 = 137;

/// The number of failed checks after which a container is unhealthy, unless it sets another.
const DEFAULT_HEALTH_RETRIES: i64 = 3;

/// Converts a list entry, which lacks the pid and exit details. Returns `None` for other owners'
/// containers.
pub(super) fn from_list_entry(
    owner: ContainerOwner,
    summary: &ContainerSummary,
) -> Option<ListedContainer> {
    let labels = summary.labels.as_ref();
    let (task, attempt) = owned_task(owner, |key| labels?.get(key).map(String::as_str))?;

    let networks = summary
        .network_settings
        .as_ref()
        .and_then(|n| n.networks.as_ref());
    let primary = summary
        .host_config
        .as_ref()
        .and_then(|host| host.network_mode.as_deref());
    let health = parse_health(summary.status.as_deref().unwrap_or_default());
    let list_status = ListStatus {
        state: summary.state?,
        health,
        address: address(networks, primary),
        network_count: networks.map_or(0, HashMap::len),
    };

    let state = match list_status.state {
        ListState::CREATED => ContainerState::Created,
        ListState::PAUSED => ContainerState::Running {
            health: Health::Paused,
        },
        // The engine also marks a container as unhealthy when it pauses it. Only an inspection can
        // distinguish that from failed checks.
        ListState::RUNNING | ListState::STOPPING if health == Health::Unhealthy => {
            ContainerState::Running {
                health: Health::Starting,
            }
        }
        ListState::RUNNING | ListState::STOPPING => ContainerState::Running { health },
        // A list has no details of an exit. An inspection replaces these placeholders.
        _ => ContainerState::Exited {
            code: 0,
            error: String::new(),
            at: WallTime(0),
            was_signalled: false,
            is_out_of_memory: false,
        },
    };

    let partial = ObservedContainer {
        name: bare_name(summary.names.as_ref()?.first()?),
        id: summary.id.clone()?,
        task,
        attempt,
        pid: None,
        address: list_status.address.filter(|_| running(&state)),
        state,
        named_resources: named_resources(labels),
        bound_ports: Vec::new(),
        written_volumes: written_volumes(summary.mounts.as_deref()),
        anonymous_volumes: anonymous_volumes::paths(summary.mounts.as_deref()),
        failed_check: String::new(),
    };
    Some(ListedContainer {
        list_status,
        partial,
    })
}

pub(super) fn from_inspection(
    owner: ContainerOwner,
    inspect: &ContainerInspectResponse,
) -> Option<ObservedContainer> {
    let labels = inspect.config.as_ref().and_then(|c| c.labels.as_ref());
    let (task, attempt) = owned_task(owner, |key| labels?.get(key).map(String::as_str))?;
    let docker = inspect.state.as_ref()?;
    let state = if awaits_check_after_pause(inspect) {
        ContainerState::Running {
            health: Health::Starting,
        }
    } else {
        state(docker)
    };
    let is_running = running(&state);

    Some(ObservedContainer {
        name: bare_name(inspect.name.as_deref()?),
        id: inspect.id.clone()?,
        task,
        attempt,
        pid: docker.pid.filter(|pid| is_running && *pid > 0),
        address: address_of(inspect).filter(|_| is_running),
        state,
        named_resources: named_resources(labels),
        bound_ports: bound_ports(inspect),
        written_volumes: written_volumes(inspect.mounts.as_deref()),
        anonymous_volumes: anonymous_volumes::paths(inspect.mounts.as_deref()),
        failed_check: check_output::of_unhealthy(inspect).unwrap_or_default(),
    })
}

/// Returns the sorted volume names of the writable volumes and host directories among `mounts`.
fn written_volumes(mounts: Option<&[MountPoint]>) -> Vec<String> {
    let names: BTreeSet<String> = mounts
        .unwrap_or_default()
        .iter()
        .filter(|mount| mount.rw == Some(true))
        .filter_map(|mount| match mount.name.as_deref() {
            None | Some("") => directory_volume(mount.source.as_deref()?),
            Some(name) => Some(name.to_owned()),
        })
        .collect();
    names.into_iter().collect()
}

fn named_resources(labels: Option<&HashMap<String, String>>) -> String {
    labels
        .and_then(|labels| labels.get(RESOURCE_NAMES_LABEL))
        .cloned()
        .unwrap_or_default()
}

/// Parses the health from a status such as "Up 5 seconds (health: starting)" or "Up 2 minutes
/// (healthy)".
pub(super) fn parse_health(status: &str) -> Health {
    if status.ends_with("(healthy)") {
        Health::Healthy
    } else if status.ends_with("(unhealthy)") {
        Health::Unhealthy
    } else if status.ends_with("(health: starting)") {
        Health::Starting
    } else {
        Health::None
    }
}

/// Returns true if a container counts as unhealthy although too few of its checks have failed. The
/// engine sets that status when it pauses a container, and keeps it until a check succeeds.
pub(in crate::docker) fn awaits_check_after_pause(inspect: &ContainerInspectResponse) -> bool {
    let Some(docker) = &inspect.state else {
        return false;
    };
    if docker.status != Some(Status::RUNNING) || health(docker) != Health::Unhealthy {
        return false;
    }

    let failures = docker
        .health
        .as_ref()
        .and_then(|health| health.failing_streak);
    let check = inspect
        .config
        .as_ref()
        .and_then(|config| config.healthcheck.as_ref());
    let retries = check.map_or(DEFAULT_HEALTH_RETRIES, retries_of);
    failures.is_some_and(|failures| failures < retries)
}

/// Returns the number of failed checks after which a container is unhealthy.
pub(in crate::docker) fn retries_of(check: &HealthConfig) -> i64 {
    let retries = check.retries.filter(|retries| *retries > 0);
    retries.unwrap_or(DEFAULT_HEALTH_RETRIES)
}

/// Returns the ports that are bound on the node, except on the IPv6 wildcard address. Some engines
/// choose another number for that than for IPv4.
fn bound_ports(inspect: &ContainerInspectResponse) -> Vec<BoundPort> {
    let settings = inspect.network_settings.as_ref();
    let Some(port_map) = settings.and_then(|settings| settings.ports.as_ref()) else {
        return Vec::new();
    };

    let mut ports = Vec::new();
    for (key, bindings) in port_map {
        for binding in bindings.iter().flatten() {
            let is_ipv6_wildcard = binding.host_ip.as_deref() == Some("::");
            if !is_ipv6_wildcard && let Some(port) = parse_binding(key, binding) {
                ports.push(port);
            }
        }
    }

    ports.sort();
    ports
}

/// Converts a binding of the container port `key`, such as `80/tcp`.
fn parse_binding(key: &str, binding: &PortBinding) -> Option<BoundPort> {
    let (target, protocol_name) = key.split_once('/')?;
    let protocol = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp]
        .into_iter()
        .find(|protocol| protocol.as_str() == protocol_name)?;

    Some(BoundPort {
        protocol,
        target: target.parse().ok()?,
        published: binding.host_port.as_ref()?.parse().ok()?,
    })
}

/// Maps Docker's container state. A paused container counts as running, because it keeps its
/// resources and will be resumed. Restarting, dead and partly removed containers count as exited.
pub(super) fn state(docker: &DockerState) -> ContainerState {
    match docker.status {
        Some(Status::PAUSED) => ContainerState::Running {
            health: Health::Paused,
        },
        Some(Status::RUNNING | Status::STOPPING) => ContainerState::Running {
            health: health(docker),
        },
        Some(Status::CREATED) => ContainerState::Created,
        _ => {
            let error = docker.error.as_deref().unwrap_or_default();
            let is_out_of_memory = error.is_empty() && docker.oom_killed == Some(true);
            // The flag also stays set if the kernel has killed another process than the main one.
            let error = match (error, docker.oom_killed, docker.exit_code) {
                ("", Some(true), Some(EXIT_CODE_KILLED)) => "killed: out of memory",
                ("", Some(true), _) => ERROR_PROCESS_OUT_OF_MEMORY,
                (error, ..) => error,
            };
            let at = docker
                .finished_at
                .as_deref()
                .map_or(WallTime(0), parse_time);

            ContainerState::Exited {
                code: docker.exit_code.unwrap_or(0),
                error: truncate_message(error),
                is_out_of_memory,
                at,
                was_signalled: false,
            }
        }
    }
}

fn health(docker: &DockerState) -> Health {
    match docker.health.as_ref().and_then(|health| health.status) {
        Some(HealthStatusEnum::STARTING) => Health::Starting,
        Some(HealthStatusEnum::HEALTHY) => Health::Healthy,
        Some(HealthStatusEnum::UNHEALTHY) => Health::Unhealthy,
        _ => Health::None,
    }
}

/// Returns whether the container is running or paused.
pub(in crate::docker) fn is_running(inspect: &ContainerInspectResponse) -> bool {
    inspect
        .state
        .as_ref()
        .is_some_and(|docker| running(&state(docker)))
}

/// Returns the container's most recent start time.
pub(in crate::docker) fn started_at(inspect: &ContainerInspectResponse) -> WallTime {
    inspect
        .state
        .as_ref()
        .and_then(|docker| docker.started_at.as_deref())
        .map_or(WallTime(0), parse_time)
}

/// Returns the container's state for the readiness probe.
pub(in crate::docker) fn probe_target(inspect: &ContainerInspectResponse) -> ProbeTarget {
    match inspect.state.as_ref().map(state) {
        None | Some(ContainerState::Created) => ProbeTarget::NotStarted,
        Some(ContainerState::Running { .. }) => match address_of(inspect) {
            Some(ip) => {
                let settings = inspect.network_settings.as_ref();
                let sandbox = settings.and_then(|settings| settings.sandbox_key.clone());
                ProbeTarget::Running { ip, sandbox }
            }
            None => ProbeTarget::Failed("the container has no address on this machine".to_owned()),
        },
        Some(ContainerState::Exited { code, error, .. }) if error.is_empty() => {
            ProbeTarget::Failed(format!("the container exited with {code}"))
        }
        Some(ContainerState::Exited { code, error, .. }) => {
            ProbeTarget::Failed(format!("the container exited with {code}: {error}"))
        }
    }
}

/// Returns the container's network namespace, if it has one.
pub(in crate::docker) fn sandbox(inspect: &ContainerInspectResponse) -> Option<Sandbox> {
    let settings = inspect.network_settings.as_ref()?;
    let path = settings
        .sandbox_key
        .clone()
        .filter(|path| !path.is_empty())?;

    let endpoints = settings.networks.iter().flat_map(HashMap::values);
    let addresses = endpoints.filter_map(endpoint_address).collect();
    Some(Sandbox { path, addresses })
}

fn address_of(inspect: &ContainerInspectResponse) -> Option<IpAddr> {
    let primary = inspect
        .host_config
        .as_ref()
        .and_then(|host| host.network_mode.as_deref());
    let settings = inspect.network_settings.as_ref()?;
    address(settings.networks.as_ref(), primary)
}

/// Returns the container's address on the default bridge, on the `primary` network that it was
/// created with, or else on any network. A container on the host network is reached through
/// loopback.
pub(super) fn address(
    networks: Option<&HashMap<String, EndpointSettings>>,
    primary: Option<&str>,
) -> Option<IpAddr> {
    let networks: BTreeMap<&str, &EndpointSettings> = networks?
        .iter()
        .map(|(name, endpoint)| (name.as_str(), endpoint))
        .collect();
    if networks.contains_key(HOST_NETWORK) {
        return Some(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }

    let preferred = [Some("bridge"), primary]
        .into_iter()
        .filter_map(|name| networks.get(name?));
    preferred
        .chain(networks.values())
        .find_map(|endpoint| endpoint_address(endpoint))
}

/// Returns an endpoint's IPv4 address, or else its IPv6 address.
fn endpoint_address(endpoint: &EndpointSettings) -> Option<IpAddr> {
    [&endpoint.ip_address, &endpoint.global_ipv6_address]
        .into_iter()
        .find_map(|text| text.as_ref()?.parse().ok())
}

/// Parses a timestamp. Docker's zero time (the year 1) and invalid text become 0.
pub(super) fn parse_time(text: &str) -> WallTime {
    let ms = text
        .parse::<jiff::Timestamp>()
        .map_or(0, |at| at.as_millisecond());
    WallTime(u64::try_from(ms).unwrap_or(0))
}

fn bare_name(name: &str) -> String {
    name.strip_prefix('/').unwrap_or(name).to_owned()
}
