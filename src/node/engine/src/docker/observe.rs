//! Observation of container state through Docker's list and inspect calls.
//!
//! A list lacks pids, exit codes and error messages. It also lags behind an exit: the engine emits
//! `die`, tears down the network, and only then updates the state that lists use. An inspection
//! waits for that update, so it is authoritative.
//!
//! Inspections are cached until an event or a different list status invalidates them. A list waits
//! only briefly for inspections of running containers. A late result triggers a change
//! notification.
//!
//! `cache` holds the inspections, and `convert` interprets the responses.

mod cache;
mod convert;

use super::{DockerEngine, inherited_dns, lock, to_op_error};
use bollard::models::ContainerSummaryStateEnum as ListState;
use bollard::query_parameters::ListContainersOptionsBuilder;
use convert::{from_inspection, from_list_entry};
use peer_io_util::task;
use peer_model::engine::{
    ContainerOwner, ContainerState, Health, LABEL_CLUSTER, LABEL_NODE, ObservedContainer, OpError,
};
use peer_model::problem::ConditionKind;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};

pub(super) use cache::InspectionCache;
pub(super) use convert::{
    awaits_check_after_pause, is_running, probe_target, retries_of, sandbox, started_at,
};

/// Timeout for the response headers of a list or the event stream. They normally arrive
/// immediately.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent inspections per list.
const MAX_CONCURRENT_INSPECTIONS: usize = 8;
/// How long a list waits for inspections of running containers.
const INSPECTION_TIMEOUT: Duration = Duration::from_millis(250);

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

impl DockerEngine {
    /// Returns the owner's containers, sorted by name.
    pub(super) async fn observe(
        &self,
        owner: ContainerOwner,
    ) -> Result<Vec<ObservedContainer>, OpError> {
        // This is a counter, not a time. It orders this list against the cache's invalidations.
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

        // Drift is a manual change to a container. The result has the ids of the containers that
        // must be replaced.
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

        let mut containers = self.add_details(owner, requested_at, owned).await?;
        for container in &mut containers {
            self.inner.exits.apply_signal(container);

            if running(&container.state) && disconnected.contains(&container.id) {
                container.state = ContainerState::Running {
                    health: Health::Disconnected,
                };
            }
        }

        self.apply_early_checks(&mut containers);
        containers.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(containers)
    }

    /// Completes the list entries from the cache, or else by inspecting their containers.
    async fn add_details(
        &self,
        owner: ContainerOwner,
        requested_at: u64,
        owned: Vec<ListedContainer>,
    ) -> Result<Vec<ObservedContainer>, OpError> {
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
            // `Err` is the timeout, and `None` means that all inspections have ended.
            let Ok(Some((id, result))) = result else {
                break;
            };

            uncached.remove(&id);
            if let Some(container) = result? {
                observed.push(container);
            }
        }

        // These inspections are late. Use the list entry, with the last known pid and any exit that
        // an event has already reported.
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

fn running(state: &ContainerState) -> bool {
    matches!(state, ContainerState::Running { .. })
}

#[cfg(test)]
mod tests {
    use super::convert::{address, parse_health, parse_time, state};
    use super::*;
    use bollard::models::{
        ContainerState as DockerState, ContainerStateStatusEnum as Status, EndpointSettings,
    };
    use peer_model::ids::TaskId;
    use peer_model::time::WallTime;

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
                    at,
                    was_signalled: false,
                    is_out_of_memory: false,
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
                at,
                was_signalled: false,
                is_out_of_memory: true,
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
