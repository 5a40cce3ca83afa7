//! Observation of container state through Docker's list and inspect calls.
//!
//! A list lacks pids, exit codes and error messages. It also lags behind an exit: the engine emits
//! `die`, tears down the network, and only then updates the state that lists use. An inspection
//! waits for that update, so it is authoritative.
//!
//! Inspections are cached until an event or a different list status invalidates them. A list waits
//! only briefly for inspections of running containers. A late result triggers a change
//! notification.

use super::anonymous_volumes;
use super::{DockerEngine, check_output, inherited_dns, lock, owned_task, to_op_error};
use crate::connect::Sandbox;
use crate::readiness::ProbeTarget;
use crate::truncate_message;
use bollard::models::{
    ContainerInspectResponse, ContainerState as DockerState, ContainerStateStatusEnum as Status,
    ContainerSummary, ContainerSummaryStateEnum as ListState, EndpointSettings, HealthStatusEnum,
    MountPoint, PortBinding,
};
use bollard::query_parameters::ListContainersOptionsBuilder;
use parking_lot::Mutex;
use peer_io_util::task;
use peer_model::engine::{
    BoundPort, ContainerOwner, ContainerState, Health, LABEL_CLUSTER, LABEL_NODE,
    ObservedContainer, OpError,
};
use peer_model::nodes::generic_resources::RESOURCE_NAMES_LABEL;
use peer_model::problem::ConditionKind;
use peer_model::spec::{HOST_NETWORK, Protocol};
use peer_model::time::WallTime;
use peer_model::volumes::names::directory_volume;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};

/// Timeout for the response headers of a list or the event stream. They normally arrive
/// immediately.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent inspections per list.
const MAX_CONCURRENT_INSPECTIONS: usize = 8;
/// How long a list waits for inspections of running containers.
const INSPECTION_TIMEOUT: Duration = Duration::from_millis(250);

/// The number of failed checks after which a container is unhealthy, unless it sets another.
const DEFAULT_HEALTH_RETRIES: i64 = 3;

/// Cache of inspection results, by container id.
#[derive(Default)]
pub(super) struct InspectionCache {
    state: Mutex<CacheState>,
    /// Notified when an inspection completes after its list has returned.
    pub(super) late_result: Notify,
}

#[derive(Default)]
struct CacheState {
    /// Logical clock, incremented by each invalidation.
    clock: u64,
    entries: BTreeMap<String, Entry>,
    /// The clock value at each container's last invalidation.
    invalidated_at: BTreeMap<String, u64>,
}

struct Entry {
    /// Whether a list may reuse the entry instead of inspecting the container again.
    fresh: bool,
    /// The container's list status when it was inspected.
    list_status: ListStatus,
    observed: ObservedContainer,
}

/// The fields of a list entry that change only when the container's state does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ListStatus {
    state: ListState,
    health: Health,
    /// Changes without a container event if the container is reconnected to its network.
    address: Option<IpAddr>,
    /// Changes without a container event if the container is connected to a further network.
    network_count: usize,
}

/// A container as a list shows it.
struct ListedContainer {
    list_status: ListStatus,
    /// Lacks the pid, the bound ports and the details of an exit.
    partial: ObservedContainer,
}

impl InspectionCache {
    fn with_state<T>(&self, f: impl FnOnce(&mut CacheState) -> T) -> T {
        f(&mut lock(&self.state))
    }

    /// Invalidates a container's entry after an event or an operation changed the container.
    pub(super) fn invalidate(&self, id: &str) {
        self.with_state(|state| {
            state.clock += 1;
            if let Some(entry) = state.entries.get_mut(id) {
                entry.fresh = false;
            }
            state.invalidated_at.insert(id.to_owned(), state.clock);
        });
    }

    /// Invalidates all entries, because events may have been missed.
    pub(super) fn invalidate_all(&self) {
        self.with_state(|state| {
            state.clock += 1;
            for (id, entry) in &mut state.entries {
                entry.fresh = false;
                state.invalidated_at.insert(id.clone(), state.clock);
            }
        });
    }

    fn clock(&self) -> u64 {
        self.with_state(|state| state.clock)
    }

    /// Returns a cached inspection, unless it was invalidated or the list status has changed.
    fn get(&self, id: &str, list_status: ListStatus) -> Option<ObservedContainer> {
        self.with_state(|state| {
            state
                .entries
                .get(id)
                .filter(|e| e.fresh && e.list_status == list_status)
                .map(|e| e.observed.clone())
        })
    }

    /// Adds the last known pid to a list entry of a running container.
    fn with_cached_pid(&self, partial: ObservedContainer) -> ObservedContainer {
        let pid =
            self.with_state(|state| state.entries.get(&partial.id).and_then(|e| e.observed.pid));
        ObservedContainer {
            pid: pid.filter(|_| running(&partial.state)),
            ..partial
        }
    }

    /// Caches an inspection, unless the container was invalidated after `requested_at`. In that
    /// case the result may be stale.
    fn insert(&self, requested_at: u64, list_status: ListStatus, observed: ObservedContainer) {
        // The result for a container that awaits a check after a pause is not reused. No event and
        // no change of the list would show that its checks keep failing.
        let starting = ContainerState::Running {
            health: Health::Starting,
        };
        let awaits_check = list_status.health == Health::Unhealthy && observed.state == starting;

        self.with_state(|state| {
            let invalidated_at = state.invalidated_at.get(&observed.id);
            if invalidated_at.is_some_and(|at| *at > requested_at) {
                return;
            }

            let entry = Entry {
                fresh: !awaits_check,
                list_status,
                observed,
            };
            state.entries.insert(entry.observed.id.clone(), entry);
        });
    }

    /// Drops what is stored about containers that are not in the list from `requested_at`. Keeps
    /// later invalidations, because that list may be older than their containers.
    fn retain_listed(&self, listed: &BTreeSet<&str>, requested_at: u64) {
        self.with_state(|state| {
            state.entries.retain(|id, _| listed.contains(id.as_str()));
            state.invalidated_at.retain(|id, invalidated_at| {
                listed.contains(id.as_str()) || *invalidated_at > requested_at
            });
        });
    }
}

impl DockerEngine {
    /// Returns the owner's containers, sorted by name.
    pub(super) async fn observe(
        &self,
        owner: ContainerOwner,
    ) -> Result<Vec<ObservedContainer>, OpError> {
        let requested_at = self.inner.cache.clock();
        let options = ListContainersOptionsBuilder::default()
            .all(true)
            .filters(&owner_filter(owner))
            .build();
        let client = self.client(LIST_TIMEOUT)?;
        let mut listed = client
            .list_containers(Some(options))
            .await
            .map_err(|error| to_op_error(&error))?;

        // Only the owner's containers may be repaired, and a repair can change a list entry.
        listed.retain(|summary| from_list_entry(owner, summary).is_some());
        if let Some(reporter) = self.inner.problems.get() {
            let problems = inherited_dns::problems(&listed);
            reporter.set(ConditionKind::DnsServerOutdated, problems);
        }

        let disconnected = self.repair_drift(owner, &mut listed).await;
        let owned: Vec<ListedContainer> = listed
            .iter()
            .filter_map(|summary| from_list_entry(owner, summary))
            .collect();

        let ids = owned
            .iter()
            .map(|listed| listed.partial.id.as_str())
            .collect();
        self.inner.cache.retain_listed(&ids, requested_at);
        self.inner.exits.retain_listed(&ids);

        let mut containers: Vec<ObservedContainer> = Vec::with_capacity(owned.len());
        let mut uncached = BTreeMap::new();
        for listed in owned {
            match self.inner.cache.get(&listed.partial.id, listed.list_status) {
                Some(observed) => containers.push(observed),
                // A created container has no further details, and inspecting it would block while
                // it starts.
                None if listed.list_status.state == ListState::CREATED => {
                    containers.push(listed.partial)
                }
                None => {
                    uncached.insert(listed.partial.id.clone(), listed);
                }
            }
        }
        containers.extend(self.inspect_all(owner, requested_at, uncached).await?);

        for container in &mut containers {
            if running(&container.state) && disconnected.contains(&container.id) {
                container.state = ContainerState::Running {
                    health: Health::Disconnected,
                };
            }
        }

        containers.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(containers)
    }

    /// Inspects containers concurrently. Late results are cached and trigger a change notification.
    async fn inspect_all(
        &self,
        owner: ContainerOwner,
        requested_at: u64,
        mut uncached: BTreeMap<String, ListedContainer>,
    ) -> Result<Vec<ObservedContainer>, OpError> {
        if uncached.is_empty() {
            return Ok(Vec::new());
        }

        let deadline = Instant::now() + INSPECTION_TIMEOUT;
        let (result_tx, mut result_rx) = mpsc::unbounded_channel();
        let semaphore = Arc::new(Semaphore::new(MAX_CONCURRENT_INSPECTIONS));
        for (id, listed) in &uncached {
            task::spawn(inspect_one(
                self.clone(),
                owner,
                requested_at,
                id.clone(),
                listed.list_status,
                result_tx.clone(),
                semaphore.clone(),
            ));
        }
        drop(result_tx);

        let mut observed = Vec::with_capacity(uncached.len());
        while !uncached.is_empty() {
            // The list entry is a good enough fallback only for running containers. An exited one
            // needs its exit code.
            let can_time_out = uncached
                .values()
                .all(|listed| running(&listed.partial.state));
            let result = if can_time_out {
                timeout_at(deadline, result_rx.recv()).await
            } else {
                Ok(result_rx.recv().await)
            };
            let Ok(Some((id, result))) = result else {
                break;
            };

            uncached.remove(&id);
            if let Some(container) = result? {
                observed.push(container);
            }
        }

        for listed in uncached.into_values() {
            let container = self.inner.cache.with_cached_pid(listed.partial);
            observed.push(self.inner.exits.apply_reported_exit(container));
        }
        Ok(observed)
    }
}

/// A container's id, and its state if it still exists.
type InspectionResult = (String, Result<Option<ObservedContainer>, OpError>);

/// Inspects a container and caches the result. Triggers a change notification if the list has
/// stopped waiting for it.
async fn inspect_one(
    engine: DockerEngine,
    owner: ContainerOwner,
    requested_at: u64,
    id: String,
    list_status: ListStatus,
    result_tx: mpsc::UnboundedSender<InspectionResult>,
    semaphore: Arc<Semaphore>,
) {
    // Cannot fail, because the semaphore is never closed.
    let _permit = semaphore.acquire().await;
    let inspected = engine.inspect(&id).await;
    if let Ok(Some(inspect)) = &inspected {
        engine.spawn_rule_update(owner, inspect);
        if engine.router().is_some() {
            lock(&engine.inner.drift.links).record_process(inspect);
        }
    }

    let result = inspected.map(|found| found.and_then(|inspect| from_inspection(owner, &inspect)));
    if let Ok(Some(observed)) = &result {
        engine
            .inner
            .cache
            .insert(requested_at, list_status, observed.clone());
    }

    if result_tx.send((id, result)).is_err() {
        engine.inner.cache.late_result.notify_one();
    }
}

/// Returns a Docker filter that matches the owner's containers.
pub(super) fn owner_filter(owner: ContainerOwner) -> HashMap<String, Vec<String>> {
    let labels = vec![
        format!("{LABEL_CLUSTER}={}", owner.cluster),
        format!("{LABEL_NODE}={}", owner.node),
    ];
    HashMap::from([("label".to_owned(), labels)])
}

/// Converts a list entry, which lacks the pid and exit details. Returns `None` for other owners'
/// containers.
fn from_list_entry(owner: ContainerOwner, summary: &ContainerSummary) -> Option<ListedContainer> {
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
        _ => ContainerState::Exited {
            code: 0,
            error: String::new(),
            at: WallTime(0),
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
fn parse_health(status: &str) -> Health {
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

fn from_inspection(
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

/// Returns true if a container counts as unhealthy although too few of its checks have failed. The
/// engine sets that status when it pauses a container, and keeps it until a check succeeds.
fn awaits_check_after_pause(inspect: &ContainerInspectResponse) -> bool {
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
    let retries = check
        .and_then(|check| check.retries)
        .filter(|retries| *retries > 0);
    failures.is_some_and(|failures| failures < retries.unwrap_or(DEFAULT_HEALTH_RETRIES))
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
fn state(docker: &DockerState) -> ContainerState {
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
            let error = match (error, docker.oom_killed) {
                ("", Some(true)) => "killed: out of memory",
                (error, _) => error,
            };
            let at = docker
                .finished_at
                .as_deref()
                .map_or(WallTime(0), parse_time);

            ContainerState::Exited {
                code: docker.exit_code.unwrap_or(0),
                error: truncate_message(error),
                at,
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

fn running(state: &ContainerState) -> bool {
    matches!(state, ContainerState::Running { .. })
}

/// Returns whether the container is running or paused.
pub(super) fn is_running(inspect: &ContainerInspectResponse) -> bool {
    inspect
        .state
        .as_ref()
        .is_some_and(|docker| running(&state(docker)))
}

/// Returns the container's most recent start time.
pub(super) fn started_at(inspect: &ContainerInspectResponse) -> WallTime {
    inspect
        .state
        .as_ref()
        .and_then(|docker| docker.started_at.as_deref())
        .map_or(WallTime(0), parse_time)
}

/// Returns the container's state for the readiness probe.
pub(super) fn probe_target(inspect: &ContainerInspectResponse) -> ProbeTarget {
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
pub(super) fn sandbox(inspect: &ContainerInspectResponse) -> Option<Sandbox> {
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
fn address(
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
fn parse_time(text: &str) -> WallTime {
    let ms = text
        .parse::<jiff::Timestamp>()
        .map_or(0, |at| at.as_millisecond());
    WallTime(u64::try_from(ms).unwrap_or(0))
}

fn bare_name(name: &str) -> String {
    name.strip_prefix('/').unwrap_or(name).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::TaskId;

    #[test]
    fn host_network_container_has_loopback_address() {
        let address_on = |name: &str, ip: &str| {
            let endpoint = EndpointSettings {
                ip_address: Some(ip.to_owned()),
                ..Default::default()
            };
            address(Some(&HashMap::from([(name.to_owned(), endpoint)])), None)
        };
        assert_eq!(address_on("host", ""), Some([127, 0, 0, 1].into()));
        assert_eq!(
            address_on("front", "172.18.0.2"),
            Some([172, 18, 0, 2].into())
        );
        assert_eq!(address_on("front", ""), None);
    }

    #[test]
    fn address_on_primary_network_is_preferred() {
        let endpoint = |ip: &str| EndpointSettings {
            ip_address: Some(ip.to_owned()),
            ..Default::default()
        };
        let networks = HashMap::from([
            ("back".to_owned(), endpoint("10.0.1.5")),
            ("front".to_owned(), endpoint("10.0.2.5")),
        ]);
        assert_eq!(
            address(Some(&networks), Some("front")),
            Some([10, 0, 2, 5].into())
        );
    }

    #[test]
    fn health_is_parsed_from_list_status() {
        assert_eq!(
            parse_health("Up 5 seconds (health: starting)"),
            Health::Starting
        );
        assert_eq!(parse_health("Up About a minute (healthy)"), Health::Healthy);
        assert_eq!(parse_health("Up 3 days (unhealthy)"), Health::Unhealthy);
        assert_eq!(parse_health("Up 3 days"), Health::None);
    }

    #[test]
    fn docker_states_map_to_container_states() {
        let docker = |status, exit_code| DockerState {
            status: Some(status),
            exit_code: Some(exit_code),
            finished_at: Some("2024-05-01T10:00:00.5Z".to_owned()),
            ..Default::default()
        };
        assert_eq!(state(&docker(Status::CREATED, 0)), ContainerState::Created);
        assert_eq!(
            state(&docker(Status::PAUSED, 0)),
            ContainerState::Running {
                health: Health::Paused
            }
        );
        let at = WallTime(1_714_557_600_500);
        for status in [
            Status::EXITED,
            Status::DEAD,
            Status::REMOVING,
            Status::RESTARTING,
        ] {
            assert_eq!(
                state(&docker(status, 3)),
                ContainerState::Exited {
                    code: 3,
                    error: String::new(),
                    at
                }
            );
        }
        let oom = DockerState {
            oom_killed: Some(true),
            ..docker(Status::EXITED, 137)
        };
        let error = "killed: out of memory".to_owned();
        assert_eq!(
            state(&oom),
            ContainerState::Exited {
                code: 137,
                error,
                at
            }
        );
    }

    #[test]
    fn unhealthy_status_counts_only_after_enough_failed_checks() {
        let awaits_check = |failures: u32, retries: u32| {
            let inspect = serde_json::json!({
                "State": {
                    "Status": "running",
                    "Health": {"Status": "unhealthy", "FailingStreak": failures},
                },
                "Config": {"Healthcheck": {"Retries": retries}},
            });
            awaits_check_after_pause(&serde_json::from_value(inspect).unwrap())
        };

        assert!(awaits_check(0, 1) && awaits_check(2, 0) && awaits_check(4, 5));
        assert!(!awaits_check(1, 1) && !awaits_check(3, 0));
    }

    #[test]
    fn docker_zero_time_parses_as_zero() {
        assert_eq!(parse_time("0001-01-01T00:00:00Z"), WallTime(0));
        assert_eq!(parse_time("nonsense"), WallTime(0));
    }

    #[test]
    fn inspection_older_than_event_is_not_cached() {
        let cache = InspectionCache::default();
        let list_status = ListStatus {
            state: ListState::RUNNING,
            health: Health::None,
            address: None,
            network_count: 0,
        };
        let container = ObservedContainer {
            name: "a".into(),
            id: "1".into(),
            task: TaskId::from_u128(1),
            attempt: 0,
            state: ContainerState::Running {
                health: Health::None,
            },
            pid: Some(1),
            address: None,
            named_resources: String::new(),
            bound_ports: Vec::new(),
            written_volumes: Vec::new(),
            anonymous_volumes: Vec::new(),
            failed_check: String::new(),
        };
        let requested_at = cache.clock();
        cache.invalidate("1");
        cache.insert(requested_at, list_status, container.clone());
        assert_eq!(cache.get("1", list_status), None);
        cache.insert(cache.clock(), list_status, container.clone());
        assert_eq!(cache.get("1", list_status), Some(container));
        let other = ListStatus {
            health: Health::Healthy,
            ..list_status
        };
        assert_eq!(
            cache.get("1", other),
            None,
            "a different list status must miss the cache"
        );
    }
}
