//! The nftables rules inside the network namespace of a container on the cluster network.
//!
//! - Table `peer-dns` redirects the queries for 127.0.0.11 to the node's router, which is the
//!   cluster's DNS server. The engine's own resolver has two faults. It answers with any local
//!   container that has the name as its hostname, even one of another stack or one that is not
//!   ready. It also forwards nothing to the router for a container that joined the network later.
//! - Table `peer-sources` drops the frames whose source address is not the container's. The router
//!   identifies a DNS client by that address. The table needs Linux 5.16.
//!
//! The engine has no hook before a container's process starts, so the rules follow shortly after.
//! Until then, the engine's resolver forwards the names that it does not know to the router. For a
//! task, it also forwards the hostnames that were known when its container was created: see
//! `dns::hiding_links`.
//!
//! This file updates the rules. `selection` chooses them, and `nft` writes them.

#[cfg(target_os = "linux")]
mod nft;
mod selection;

use super::{DockerEngine, lock, observe, refused};
use bollard::models::ContainerInspectResponse;
#[cfg(target_os = "linux")]
use nft::{install, remove_leftovers};
use parking_lot::Mutex;
use peer_io_util::engine_config::engine_path;
use peer_io_util::task;
use peer_model::backoff::Backoff;
use peer_model::engine::{ContainerOwner, OpError};
use peer_model::problem::{ConditionKind, NodeProblem};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

/// The delays between the retries of a failed update.
const RETRY_BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(30),
};

/// The rules that were last installed, by the path of the namespace. A namespace without an entry
/// may have rules from an earlier run of the agent, or from a failed update.
pub(super) type InstalledRules = tokio::sync::Mutex<BTreeMap<PathBuf, Rules>>;

/// The containers whose update is being retried, by id. The value is `None` until a retry has
/// failed, and then the problem to report.
pub(super) type Retries = Mutex<BTreeMap<String, Option<NodeProblem>>>;

/// The rules of one container. The default value is no rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rules {
    /// The container's addresses.
    sources: Vec<Ipv4Addr>,
    /// `None` if only the engine can answer some of the container's queries.
    redirect: Option<Redirect>,
}

/// The two ends of a redirected DNS query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Redirect {
    source: Ipv4Addr,
    router: Ipv4Addr,
}

impl DockerEngine {
    /// Updates the rules of an inspected container in the background.
    pub(super) fn spawn_rule_update(
        &self,
        owner: ContainerOwner,
        inspect: &ContainerInspectResponse,
    ) {
        if self.router().is_none() || !observe::is_running(inspect) {
            return;
        }

        let engine = self.clone();
        let inspect = inspect.clone();
        task::spawn(async move { engine.update_rules_with_retries(owner, &inspect).await });
    }

    /// Updates the rules of an inspected container, until that succeeds or the container has
    /// stopped. No event would trigger another try.
    async fn update_rules_with_retries(
        &self,
        owner: ContainerOwner,
        inspect: &ContainerInspectResponse,
    ) {
        let Err(error) = self.update_rules(owner, inspect).await else {
            return;
        };

        let id = inspect.id.as_deref().unwrap_or_default();
        if !self.start_retries(id) {
            return;
        }
        tracing::warn!(container = id, %error, "cannot update a container's rules; will retry");

        let mut delays = RETRY_BACKOFF.delays();
        loop {
            tokio::time::sleep(delays.next_delay()).await;
            match self.inspect_and_update_rules(owner, id).await {
                Ok(()) => break,
                Err(OpError::Refused(reason)) => {
                    let problem = redirect_problem(inspect, &reason);
                    lock(&self.inner.rule_retries).insert(id.to_owned(), Some(problem));
                    self.report_rule_problems();
                }
                // An engine that does not respond has a condition of its own.
                Err(_) => {}
            }
        }

        lock(&self.inner.rule_retries).remove(id);
        self.report_rule_problems();
    }

    /// Records that the update of the container `id` is being retried. Returns false if it already
    /// was.
    fn start_retries(&self, id: &str) -> bool {
        let mut retries = lock(&self.inner.rule_retries);
        if retries.contains_key(id) {
            return false;
        }

        retries.insert(id.to_owned(), None);
        true
    }

    fn report_rule_problems(&self) {
        if let Some(reporter) = self.inner.problems.get() {
            let retries = lock(&self.inner.rule_retries);
            let problems = retries.values().flatten().cloned();
            reporter.set(ConditionKind::DnsRedirectFailed, problems);
        }
    }

    /// Updates the rules of the container `id`, if it is running.
    pub(super) async fn inspect_and_update_rules(
        &self,
        owner: ContainerOwner,
        id: &str,
    ) -> Result<(), OpError> {
        match self.inspect(id).await? {
            Some(inspect) if observe::is_running(&inspect) => {
                self.update_rules(owner, &inspect).await
            }
            _ => Ok(()),
        }
    }

    async fn update_rules(
        &self,
        owner: ContainerOwner,
        inspect: &ContainerInspectResponse,
    ) -> Result<(), OpError> {
        let settings = inspect.network_settings.as_ref();
        // The sandbox key is the path of the container's network namespace.
        let key = settings.and_then(|settings| settings.sandbox_key.as_deref());
        let Some(key) = key.filter(|key| !key.is_empty()) else {
            return Ok(());
        };

        let mut installed = self.inner.container_rules.lock().await;
        let networks = if selection::has_named_network(inspect) {
            self.list_networks().await?
        } else {
            Vec::new()
        };
        let rules = Rules::new(owner, inspect, &networks).unwrap_or_default();
        let path = engine_path(key);
        if installed.get(&path) == Some(&rules) {
            return Ok(());
        }

        installed.retain(|path, _| path.exists());
        let previous = installed.remove(&path);
        // The container needs no rules, and this agent knows of none. The namespace may be another
        // program's, so it is changed only if it has rules from an earlier run.
        let result = if previous.is_none() && rules == Rules::default() {
            remove_leftovers(&path).await
        } else {
            install(&path, &rules).await
        };

        match result {
            Ok(()) => {
                installed.insert(path, rules);
                Ok(())
            }
            // The container has exited.
            Err(_) if !path.exists() => Ok(()),
            Err(error) => Err(refused(error.to_string())),
        }
    }
}

fn redirect_problem(inspect: &ContainerInspectResponse, reason: &str) -> NodeProblem {
    let name = inspect.name.as_deref().unwrap_or_default();
    let name = name.trim_start_matches('/');

    NodeProblem::warning(
        ConditionKind::DnsRedirectFailed,
        format!("container {name} may resolve names wrongly: cannot update its rules: {reason}"),
        "check that the agent can run `nft` in a container's network namespace",
    )
}

/// Fails, because other systems have no network namespaces.
#[cfg(not(target_os = "linux"))]
async fn install(_: &std::path::Path, _: &Rules) -> std::io::Result<()> {
    Err(std::io::ErrorKind::Unsupported.into())
}

/// Does nothing, because other systems have no network namespaces.
#[cfg(not(target_os = "linux"))]
async fn remove_leftovers(_: &std::path::Path) -> std::io::Result<()> {
    Ok(())
}
