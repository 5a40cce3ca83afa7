//! Observation of container state through Docker's list and inspect calls.
//!
//! A list lacks pids, exit codes and error messages. It also lags behind an exit: the engine emits
//! `die`, tears down the network, and only then updates the state that lists use. An inspection
//! waits for that update, so it is authoritative.
//!
//! Inspections are cached until an event or a different list status invalidates them. A list waits
//! only briefly for inspections of running containers. A late result triggers a change
//! notification.

use super::{DockerEngine, failed, ours};
use crate::clip;
use crate::readiness::Seen;
use bollard::models::{
    ContainerInspectResponse, ContainerState as DockerState, ContainerStateStatusEnum as Status, ContainerSummary,
    ContainerSummaryStateEnum as ListState, EndpointSettings, HealthStatusEnum,
};
use bollard::query_parameters::ListContainersOptionsBuilder;
use peer_model::engine::{ContainerState, Health, LABEL_CLUSTER, LABEL_NODE, ObservedContainer, OpError, Owner};
use peer_model::generic_resources::NAMES;
use peer_model::spec::HOST_NETWORK;
use peer_model::time::Wall;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};

/// Timeout for the response headers of a list or the event stream. They normally arrive
/// immediately.
pub(super) const CALL_LIMIT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent inspections per list.
const INSPECTIONS: usize = 8;
/// How long a list waits for inspections of running containers.
const INSPECTION_LIMIT: Duration = Duration::from_millis(250);

/// Cache of inspection results, by container id.
#[derive(Default)]
pub(super) struct SeenContainers {
    state: Mutex<SeenState>,
    /// Notified when an inspection completes after its list has returned.
    pub(super) news: Notify,
}

#[derive(Default)]
struct SeenState {
    /// Logical clock, incremented by each invalidation.
    clock: u64,
    entries: BTreeMap<String, Entry>,
    /// The clock value at each container's last invalidation.
    touched: BTreeMap<String, u64>,
}

struct Entry {
    /// Whether the entry has not been invalidated.
    fresh: bool,
    /// The container's list status when it was inspected.
    words: Words,
    observed: ObservedContainer,
}

/// The fields of a list entry that change only when the container's state does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Words {
    state: ListState,
    health: Health,
}

impl SeenContainers {
    fn with<T>(&self, f: impl FnOnce(&mut SeenState) -> T) -> T {
        f(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Invalidates a container's entry after an event or an operation changed the container.
    pub(super) fn touch(&self, id: &str) {
        self.with(|state| {
            state.clock += 1;
            if let Some(entry) = state.entries.get_mut(id) {
                entry.fresh = false;
            }
            state.touched.insert(id.to_owned(), state.clock);
        });
    }

    /// Invalidates all entries, because events may have been missed.
    pub(super) fn forget_all(&self) {
        self.with(|state| {
            state.clock += 1;
            for (id, entry) in &mut state.entries {
                entry.fresh = false;
                state.touched.insert(id.clone(), state.clock);
            }
        });
    }

    fn clock(&self) -> u64 {
        self.with(|state| state.clock)
    }

    fn remembered(&self, id: &str, words: Words) -> Option<ObservedContainer> {
        self.with(|state| state.entries.get(id).filter(|e| e.fresh && e.words == words).map(|e| e.observed.clone()))
    }

    /// Adds the last known pid to a list entry of a running container.
    fn best_guess(&self, sketch: ObservedContainer) -> ObservedContainer {
        let pid = self.with(|state| state.entries.get(&sketch.id).and_then(|e| e.observed.pid));
        ObservedContainer { pid: pid.filter(|_| running(&sketch.state)), ..sketch }
    }

    /// Caches an inspection, unless the container was invalidated after `requested_at`. In that
    /// case the result may be stale.
    fn remember(&self, asked: u64, words: Words, observed: ObservedContainer) {
        self.with(|state| {
            if state.touched.get(&observed.id).is_none_or(|touched| *touched <= asked) {
                state.entries.insert(observed.id.clone(), Entry { fresh: true, words, observed });
            }
        });
    }

    fn forget_all_but(&self, listed: &BTreeSet<&str>, asked: u64) {
        self.with(|state| {
            state.entries.retain(|id, _| listed.contains(id.as_str()));
            state.touched.retain(|id, touched| listed.contains(id.as_str()) || *touched > asked);
        });
    }
}

impl DockerEngine {
    /// Returns the owner's containers, sorted by name.
    pub(super) async fn observe(&self, owner: Owner) -> Result<Vec<ObservedContainer>, OpError> {
        let asked = self.inner.seen.clock();
        let options = ListContainersOptionsBuilder::default().all(true).filters(&owner_filter(owner)).build();
        let client = self.client(CALL_LIMIT)?;
        let listed = client.list_containers(Some(options)).await.map_err(|error| failed(&error))?;
        let mine: Vec<(Words, ObservedContainer)> = listed.iter().filter_map(|line| sketch(owner, line)).collect();
        let ids = mine.iter().map(|(_, c)| c.id.as_str()).collect();
        self.inner.seen.forget_all_but(&ids, asked);
        self.inner.deaths.forget_all_but(&ids);

        let mut known: Vec<ObservedContainer> = Vec::with_capacity(mine.len());
        let mut unknown = BTreeMap::new();
        for (words, sketch) in mine {
            match self.inner.seen.remembered(&sketch.id, words) {
                Some(observed) => known.push(observed),
                // A created container has no further details, and inspecting it would block while
                // it starts.
                None if words.state == ListState::CREATED => known.push(sketch),
                None => {
                    unknown.insert(sketch.id.clone(), (words, sketch));
                }
            }
        }
        known.extend(self.inspect_all(owner, asked, unknown).await?);
        known.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(known)
    }

    /// Inspects containers concurrently. Late results are cached and trigger a change notification.
    async fn inspect_all(
        &self,
        owner: Owner,
        asked: u64,
        mut unknown: BTreeMap<String, (Words, ObservedContainer)>,
    ) -> Result<Vec<ObservedContainer>, OpError> {
        if unknown.is_empty() {
            return Ok(Vec::new());
        }
        let deadline = Instant::now() + INSPECTION_LIMIT;
        let (answers, mut answered) = mpsc::unbounded_channel();
        let places = Arc::new(Semaphore::new(INSPECTIONS));
        for (id, (words, _)) in &unknown {
            tokio::spawn(inspect_one(self.clone(), owner, asked, id.clone(), *words, answers.clone(), places.clone()));
        }
        drop(answers);
        let mut observed = Vec::with_capacity(unknown.len());
        while !unknown.is_empty() {
            // The list entry is a good enough fallback only for running containers. An exited one
            // needs its exit code.
            let bounded = unknown.values().all(|(_, sketch)| running(&sketch.state));
            let answer = if bounded { timeout_at(deadline, answered.recv()).await } else { Ok(answered.recv().await) };
            let Ok(Some((id, answer))) = answer else { break };
            unknown.remove(&id);
            observed.extend(answer?);
        }
        let guess = |(_, sketch)| self.inner.deaths.correct(self.inner.seen.best_guess(sketch));
        observed.extend(unknown.into_values().map(guess));
        Ok(observed)
    }
}

type Answer = (String, Result<Option<ObservedContainer>, OpError>);

async fn inspect_one(
    engine: DockerEngine,
    owner: Owner,
    asked: u64,
    id: String,
    words: Words,
    answers: mpsc::UnboundedSender<Answer>,
    places: Arc<Semaphore>,
) {
    // Cannot fail, because the semaphore is never closed.
    let _place = places.acquire().await;
    let answer = engine.inspect(&id).await.map(|found| found.and_then(|inspect| observed(owner, &inspect)));
    if let Ok(Some(observed)) = &answer {
        engine.inner.seen.remember(asked, words, observed.clone());
    }
    if answers.send((id, answer)).is_err() {
        engine.inner.seen.news.notify_one();
    }
}

/// Returns a Docker filter that matches the owner's containers.
pub(super) fn owner_filter(owner: Owner) -> HashMap<String, Vec<String>> {
    let labels = vec![format!("{LABEL_CLUSTER}={}", owner.cluster), format!("{LABEL_NODE}={}", owner.node)];
    HashMap::from([("label".to_owned(), labels)])
}

/// Converts a list entry, which lacks the pid and exit details. Returns `None` for other owners'
/// containers.
fn sketch(owner: Owner, line: &ContainerSummary) -> Option<(Words, ObservedContainer)> {
    let labels = line.labels.as_ref();
    let (task, attempt) = ours(owner, |key| labels?.get(key).map(String::as_str))?;
    let words = Words { state: line.state?, health: health_in(line.status.as_deref().unwrap_or_default()) };
    let state = match words.state {
        ListState::CREATED => ContainerState::Created,
        ListState::RUNNING | ListState::PAUSED | ListState::STOPPING => {
            ContainerState::Running { health: words.health }
        }
        _ => ContainerState::Exited { code: 0, error: String::new(), at: Wall(0) },
    };
    let networks = line.network_settings.as_ref().and_then(|n| n.networks.as_ref());
    let observed = ObservedContainer {
        name: bare_name(line.names.as_ref()?.first()?),
        id: line.id.clone()?,
        task,
        attempt,
        pid: None,
        address: running(&state).then(|| address(networks)).flatten(),
        state,
        pieces: pieces(labels),
    };
    Some((words, observed))
}

fn pieces(labels: Option<&HashMap<String, String>>) -> String {
    labels.and_then(|labels| labels.get(NAMES)).cloned().unwrap_or_default()
}

/// Parses the health from a status such as "Up 5 seconds (health: starting)" or "Up 2 minutes
/// (healthy)".
fn health_in(status: &str) -> Health {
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

fn observed(owner: Owner, inspect: &ContainerInspectResponse) -> Option<ObservedContainer> {
    let labels = inspect.config.as_ref().and_then(|c| c.labels.as_ref());
    let (task, attempt) = ours(owner, |key| labels?.get(key).map(String::as_str))?;
    let docker = inspect.state.as_ref()?;
    let state = state(docker);
    let is_running = running(&state);
    Some(ObservedContainer {
        name: bare_name(inspect.name.as_deref()?),
        id: inspect.id.clone()?,
        task,
        attempt,
        pid: docker.pid.filter(|pid| is_running && *pid > 0),
        address: is_running.then(|| address_of(inspect)).flatten(),
        state,
        pieces: pieces(labels),
    })
}

/// Maps Docker's container state. A paused container counts as running, because it keeps its
/// resources and is expected to resume. Restarting, dead and partly removed containers count as
/// exited.
fn state(docker: &DockerState) -> ContainerState {
    match docker.status {
        Some(Status::RUNNING | Status::PAUSED | Status::STOPPING) => ContainerState::Running { health: health(docker) },
        Some(Status::CREATED) => ContainerState::Created,
        _ => {
            let error = docker.error.as_deref().unwrap_or_default();
            let error = match (error, docker.oom_killed) {
                ("", Some(true)) => "killed: out of memory",
                (error, _) => error,
            };
            let at = docker.finished_at.as_deref().map_or(Wall(0), wall);
            ContainerState::Exited { code: docker.exit_code.unwrap_or(0), error: clip(error), at }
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
    inspect.state.as_ref().is_some_and(|docker| running(&state(docker)))
}

/// Returns the container's most recent start time.
pub(super) fn started(inspect: &ContainerInspectResponse) -> Wall {
    inspect.state.as_ref().and_then(|docker| docker.started_at.as_deref()).map_or(Wall(0), wall)
}

/// Returns the container's state for the readiness probe.
pub(super) fn seen(inspect: &ContainerInspectResponse) -> Seen {
    match inspect.state.as_ref().map(state) {
        None | Some(ContainerState::Created) => Seen::NotYet,
        Some(ContainerState::Running { .. }) => match address_of(inspect) {
            Some(ip) => Seen::At(ip),
            None => Seen::Never("the container has no address on this machine".to_owned()),
        },
        Some(ContainerState::Exited { code, error, .. }) if error.is_empty() => {
            Seen::Never(format!("the container exited with {code}"))
        }
        Some(ContainerState::Exited { code, error, .. }) => {
            Seen::Never(format!("the container exited with {code}: {error}"))
        }
    }
}

fn address_of(inspect: &ContainerInspectResponse) -> Option<IpAddr> {
    address(inspect.network_settings.as_ref().and_then(|settings| settings.networks.as_ref()))
}

/// Returns the container's address on the default bridge, or else on the first network that has
/// one. A container on the host network is reached through loopback.
fn address(networks: Option<&HashMap<String, EndpointSettings>>) -> Option<IpAddr> {
    let networks: BTreeMap<&String, &EndpointSettings> = networks?.iter().collect();
    if networks.keys().any(|name| *name == HOST_NETWORK) {
        return Some(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }
    let bridge = networks.iter().find(|(name, _)| name.as_str() == "bridge").map(|(_, network)| *network);
    bridge.into_iter().chain(networks.values().copied()).find_map(|network| {
        let v4 = network.ip_address.as_deref().and_then(|ip| ip.parse().ok());
        v4.or_else(|| network.global_ipv6_address.as_deref().and_then(|ip| ip.parse().ok()))
    })
}

/// Parses a timestamp. Docker's zero time (the year 1) and invalid text become 0.
fn wall(text: &str) -> Wall {
    let ms = text.parse::<jiff::Timestamp>().map_or(0, |at| at.as_millisecond());
    Wall(u64::try_from(ms).unwrap_or(0))
}

fn bare_name(name: &str) -> String {
    name.strip_prefix('/').unwrap_or(name).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::TaskId;

    #[test]
    fn on_the_nodes_network_a_container_is_reached_on_this_machine() {
        let on = |name: &str, ip: &str| {
            let endpoint = EndpointSettings { ip_address: Some(ip.to_owned()), ..Default::default() };
            address(Some(&HashMap::from([(name.to_owned(), endpoint)])))
        };
        assert_eq!(on("host", ""), Some([127, 0, 0, 1].into()));
        assert_eq!(on("front", "172.18.0.2"), Some([172, 18, 0, 2].into()));
        assert_eq!(on("front", ""), None);
    }

    #[test]
    fn health_is_read_from_the_words_of_a_list() {
        assert_eq!(health_in("Up 5 seconds (health: starting)"), Health::Starting);
        assert_eq!(health_in("Up About a minute (healthy)"), Health::Healthy);
        assert_eq!(health_in("Up 3 days (unhealthy)"), Health::Unhealthy);
        assert_eq!(health_in("Up 3 days"), Health::None);
    }

    #[test]
    fn states_are_mapped() {
        let docker = |status, exit_code| DockerState {
            status: Some(status),
            exit_code: Some(exit_code),
            finished_at: Some("2024-05-01T10:00:00.5Z".to_owned()),
            ..Default::default()
        };
        assert_eq!(state(&docker(Status::CREATED, 0)), ContainerState::Created);
        assert_eq!(state(&docker(Status::PAUSED, 0)), ContainerState::Running { health: Health::None });
        let at = Wall(1_714_557_600_500);
        for status in [Status::EXITED, Status::DEAD, Status::REMOVING, Status::RESTARTING] {
            assert_eq!(state(&docker(status, 3)), ContainerState::Exited { code: 3, error: String::new(), at });
        }
        let oom = DockerState { oom_killed: Some(true), ..docker(Status::EXITED, 137) };
        let error = "killed: out of memory".to_owned();
        assert_eq!(state(&oom), ContainerState::Exited { code: 137, error, at });
    }

    #[test]
    fn dockers_zero_time_is_zero() {
        assert_eq!(wall("0001-01-01T00:00:00Z"), Wall(0));
        assert_eq!(wall("nonsense"), Wall(0));
    }

    #[test]
    fn an_answer_older_than_an_event_is_not_kept() {
        let seen = SeenContainers::default();
        let words = Words { state: ListState::RUNNING, health: Health::None };
        let container = ObservedContainer {
            name: "a".into(),
            id: "1".into(),
            task: TaskId::from_u128(1),
            attempt: 0,
            state: ContainerState::Running { health: Health::None },
            pid: Some(1),
            address: None,
            pieces: String::new(),
        };
        let asked = seen.clock();
        seen.touch("1");
        seen.remember(asked, words, container.clone());
        assert_eq!(seen.remembered("1", words), None);
        seen.remember(seen.clock(), words, container.clone());
        assert_eq!(seen.remembered("1", words), Some(container));
        let other = Words { health: Health::Healthy, ..words };
        assert_eq!(seen.remembered("1", other), None, "a different list status must miss the cache");
    }
}
