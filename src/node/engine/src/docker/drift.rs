//! Detection and repair of manual changes to tasks' containers.
//!
//! The core's executor handles containers that have exited or disappeared. The other changes are
//! specific to Docker, so the driver checks each container list for them:
//!
//! - A renamed container gets its name back, because its files and its API socket are stored by
//!   name.
//! - A container that has lost a network or its address is reported as disconnected, and is
//!   replaced. So is one whose [link](super::links) to its bridge is broken.
//! - The secrets and the API socket of a removed container are deleted.
//!
//! Such a change is called *drift*.

use super::links::LinkTracker;
use super::{CALL_TIMEOUT, DockerEngine, lock, to_op_error};
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as ListState, EndpointSettings};
use bollard::query_parameters::RenameContainerOptionsBuilder;
use parking_lot::{Mutex, MutexGuard};
use peer_model::engine::{ContainerOwner, OpError};
use peer_model::secrets::ResolvedNetwork;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Container label that holds the name with which the container was created.
pub const LABEL_NAME: &str = "peer.name";
/// Container label that holds the result of [`networks_label`].
pub const LABEL_NETWORKS: &str = "peer.networks";

/// How long a list waits for renames.
const RENAME_TIMEOUT: Duration = Duration::from_secs(1);

/// Lists a container's networks as `NAME=ADDRESS,...`. The address is empty if the engine assigns
/// it.
pub fn networks_label(networks: &[ResolvedNetwork]) -> String {
    let mut entries = Vec::new();
    for network in networks {
        let address = network.overlay.as_ref().and_then(|overlay| overlay.address);
        entries.push(match address {
            Some(address) => format!("{}={address}", network.name),
            None => format!("{}=", network.name),
        });
    }
    entries.join(",")
}

/// The history of the listed containers, by id.
#[derive(Default)]
pub(super) struct DriftTracker {
    histories: Mutex<BTreeMap<String, ContainerHistory>>,
    pub(super) links: Mutex<LinkTracker>,
}

#[derive(Default)]
struct ContainerHistory {
    /// The name with which the container was created.
    name: String,
    /// Whether a list has shown the running container with any network.
    had_network: bool,
    /// These flags limit the log to one line for each change.
    is_renamed: bool,
    is_disconnected: bool,
}

/// The changes that one list shows.
#[derive(Debug, Default, PartialEq)]
struct Drift {
    /// The ids of renamed containers, each with its original name.
    renamed: BTreeMap<String, String>,
    /// The ids of containers that have lost a network.
    disconnected: BTreeSet<String>,
    /// The names of containers that have disappeared.
    removed: Vec<String>,
}

impl DriftTracker {
    fn histories(&self) -> MutexGuard<'_, BTreeMap<String, ContainerHistory>> {
        lock(&self.histories)
    }

    /// Drops the history of a container that the agent has removed. Its name can then be reused.
    pub fn forget(&self, name: &str) {
        self.histories().retain(|_, history| history.name != name);
    }

    /// Compares a list of the agent's containers with their labels and history, and logs new
    /// changes.
    fn detect(&self, listed: &[ContainerSummary]) -> Drift {
        let mut histories = self.histories();
        let mut unlisted = std::mem::take(&mut *histories);
        let mut drift = Drift::default();

        for summary in listed {
            let Some(id) = &summary.id else { continue };
            let Some(listed_name) = own_name(summary) else {
                continue;
            };

            let mut history = unlisted.remove(id).unwrap_or_default();
            // Without the label, the listed name counts as the original one.
            history.name = label(summary, LABEL_NAME).unwrap_or(listed_name).to_owned();

            if history.track_name(listed_name) {
                drift.renamed.insert(id.clone(), history.name.clone());
            }
            if history.track_networks(summary) {
                drift.disconnected.insert(id.clone());
            }
            histories.insert(id.clone(), history);
        }

        for history in unlisted.into_values() {
            // Files are stored by name, so they belong to the new container if the name was reused.
            let is_name_reused = histories.values().any(|other| other.name == history.name);
            if !is_name_reused {
                drift.removed.push(history.name);
            }
        }
        drift
    }
}

impl ContainerHistory {
    /// Records the container's current name. Returns true if it was renamed.
    fn track_name(&mut self, listed_name: &str) -> bool {
        let was_renamed = self.is_renamed;
        self.is_renamed = listed_name != self.name;

        if self.is_renamed && !was_renamed {
            tracing::warn!(
                container = self.name,
                "a task's container was renamed to {listed_name}; restoring its name"
            );
        }
        self.is_renamed
    }

    /// Records the container's networks. Returns true if it is running and has lost one.
    fn track_networks(&mut self, summary: &ContainerSummary) -> bool {
        if summary.state != Some(ListState::RUNNING) {
            return false;
        }
        if has_any_network(summary) {
            self.had_network = true;
        }

        let Some(network) = self.lost_network(summary) else {
            return false;
        };

        if !self.is_disconnected {
            self.is_disconnected = true;
            tracing::warn!(
                container = self.name,
                network,
                "a task's container was disconnected; replacing it"
            );
        }
        true
    }

    /// Returns a network that a running container has left, or on which it has the wrong address.
    fn lost_network<'a>(&self, summary: &'a ContainerSummary) -> Option<&'a str> {
        let endpoints = summary.network_settings.as_ref()?.networks.as_ref();

        let entries = label(summary, LABEL_NETWORKS)
            .unwrap_or_default()
            .split(',');
        for (name, expected) in entries.filter_map(|entry| entry.split_once('=')) {
            let endpoint = endpoints.and_then(|endpoints| endpoints.get(name));
            if endpoint.is_none_or(|endpoint| has_wrong_address(endpoint, expected)) {
                return Some(name);
            }
        }

        // The label omits the engine's default network, because an engine may have none.
        (self.had_network && !has_any_network(summary)).then_some("default")
    }
}

fn has_any_network(summary: &ContainerSummary) -> bool {
    let settings = summary.network_settings.as_ref();
    let endpoints = settings.and_then(|settings| settings.networks.as_ref());
    endpoints.is_some_and(|endpoints| !endpoints.is_empty())
}

/// Returns a container's name. A link from another container adds one of the form `/OTHER/ALIAS`.
fn own_name(summary: &ContainerSummary) -> Option<&str> {
    let names = summary.names.as_ref()?;
    names
        .iter()
        .filter_map(|name| name.strip_prefix('/'))
        .find(|name| !name.contains('/'))
}

fn label<'a>(summary: &'a ContainerSummary, key: &str) -> Option<&'a str> {
    summary.labels.as_ref()?.get(key).map(String::as_str)
}

/// Returns true if the endpoint has another address than `expected`, which is empty if the engine
/// assigns the address.
fn has_wrong_address(endpoint: &EndpointSettings, expected: &str) -> bool {
    // The address of a container that is exiting is empty.
    let actual = endpoint.ip_address.as_deref().unwrap_or_default();
    !expected.is_empty() && !actual.is_empty() && actual != expected
}

impl DockerEngine {
    /// Repairs the manual changes that a list of the owner's containers shows, and updates the
    /// list. Returns the ids of the containers that must be replaced.
    pub(super) async fn repair_drift(
        &self,
        owner: ContainerOwner,
        listed: &mut [ContainerSummary],
    ) -> BTreeSet<String> {
        let mut drift = self.inner.drift.detect(listed);

        // Only a node with a router is known to share its network namespace with the engine.
        if self.router().is_some() {
            let broken = lock(&self.inner.drift.links).check(listed);
            drift.disconnected.extend(broken);
        }

        for name in &drift.removed {
            self.inner.api_sockets.close(name);
            self.inner.files.remove(owner, name);
        }

        let deadline = Instant::now() + RENAME_TIMEOUT;
        for summary in listed {
            let renamed = summary
                .id
                .as_ref()
                .and_then(|id| drift.renamed.get_key_value(id));
            let Some((id, name)) = renamed else {
                continue;
            };

            // After a failure, the executor uses the listed name, and the next list tries again.
            if timeout_at(deadline, self.rename(id, name)).await == Ok(Ok(())) {
                summary.names = Some(vec![format!("/{name}")]);
            }
            self.inner.cache.invalidate(id);
        }

        drift.disconnected
    }

    async fn rename(&self, id: &str, name: &str) -> Result<(), OpError> {
        let options = RenameContainerOptionsBuilder::default().name(name).build();
        self.client(CALL_TIMEOUT)?
            .rename_container(id, options)
            .await
            .map_err(|error| to_op_error(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::bridge_spec::tests::overlay;
    use serde_json::{Value, json};

    /// Returns a list with one running container on the networks `front` and `local`.
    fn list(changes: Value) -> [ContainerSummary; 1] {
        let local = ResolvedNetwork {
            overlay: None,
            ..overlay("local", 2, false)
        };
        let mut summary = json!({
            "Id": "1", "Names": ["/other/link", "/web.1"], "State": "running",
            "Labels": {LABEL_NAME: "web.1", LABEL_NETWORKS: networks_label(&[overlay("front", 1, false), local])},
            "NetworkSettings": {"Networks": {"front": {"IPAddress": "10.0.1.5"}, "local": {"IPAddress": "172.18.0.2"}}},
        });
        summary
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        [serde_json::from_value(summary).unwrap()]
    }

    #[test]
    fn renamed_container_is_tracked_by_its_original_name() {
        let tracker = DriftTracker::default();
        assert_eq!(tracker.detect(&list(json!({}))), Drift::default());
        let renamed = tracker.detect(&list(json!({"Names": ["/mine"]}))).renamed;
        assert_eq!(renamed, [("1".to_owned(), "web.1".to_owned())].into());
        assert_eq!(tracker.detect(&[]).removed, ["web.1"]);
    }

    #[test]
    fn files_are_kept_when_the_name_is_reused() {
        let tracker = DriftTracker::default();
        tracker.detect(&list(json!({})));
        assert_eq!(tracker.detect(&list(json!({"Id": "2"}))), Drift::default());
        tracker.forget("web.1");
        assert_eq!(tracker.detect(&[]), Drift::default());
    }

    #[test]
    fn missing_network_or_wrong_address_is_a_disconnect() {
        let is_disconnected = |state: &str, networks: Value| {
            let listed = list(json!({"State": state, "NetworkSettings": {"Networks": networks}}));
            !DriftTracker::default()
                .detect(&listed)
                .disconnected
                .is_empty()
        };
        assert!(is_disconnected(
            "running",
            json!({"front": {"IPAddress": "10.0.1.5"}})
        ));
        assert!(is_disconnected(
            "running",
            json!({"front": {"IPAddress": "10.0.1.6"}, "local": {}})
        ));
        assert!(!is_disconnected(
            "running",
            json!({"front": {"IPAddress": ""}, "local": {}, "extra": {}})
        ));
        assert!(!is_disconnected("created", json!({})));
    }

    #[test]
    fn default_network_is_lost_only_if_it_existed() {
        let tracker = DriftTracker::default();
        let is_disconnected = |networks: Value| {
            let listed = list(json!({"Labels": {}, "NetworkSettings": {"Networks": networks}}));
            !tracker.detect(&listed).disconnected.is_empty()
        };
        assert_eq!(
            [json!({}), json!({"bridge": {}}), json!({})].map(is_disconnected),
            [false, false, true]
        );
    }
}
