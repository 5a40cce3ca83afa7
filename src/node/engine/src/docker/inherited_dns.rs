//! Detection of tasks that use a DNS server which their node no longer uses.
//!
//! The engine copies the node's servers into a container that is on no cluster network, and never
//! updates them. A label records that copy, and each container list is compared with the node.

use super::dns::RESOLV_CONF;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as ListState};
use peer_io_util::engine_config::EngineDns;
use peer_model::engine::ContainerPlan;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;

/// Container label that holds the inherited servers, separated by spaces.
pub const LABEL_SERVERS: &str = "peer.dns";
const LABEL_SERVICE_NAME: &str = "com.docker.swarm.service.name";
const LABEL_TASK_NAME: &str = "com.docker.swarm.task.name";

/// The address of systemd-resolved, which the engine's default network cannot reach.
const SYSTEMD_STUB: &str = "127.0.0.53";
/// The servers behind [`SYSTEMD_STUB`].
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Returns the value of [`LABEL_SERVERS`], or `None` if the container inherits no servers.
pub fn label(plan: &ContainerPlan) -> Option<String> {
    let container = &plan.spec.container;
    let uses_router = plan
        .networks
        .iter()
        .any(|network| network.overlay.is_some());
    let has_own_file = super::create::has_mount_at(plan, RESOLV_CONF);
    if uses_router || has_own_file || !container.dns.servers.is_empty() {
        return None;
    }

    let mut servers = node_servers();
    let is_on_default_network = plan.networks.is_empty() && !container.host_network;
    if is_on_default_network && servers == [SYSTEMD_STUB] {
        servers = servers_in(SYSTEMD_RESOLV_CONF);
    }
    if is_on_default_network {
        servers.retain(|server| is_usable_on_default_network(server));
    }
    Some(servers.join(" "))
}

/// Returns false for a server that a container on the engine's default network cannot reach.
fn is_usable_on_default_network(server: &str) -> bool {
    server
        .parse::<Ipv4Addr>()
        .is_ok_and(|address| !address.is_loopback())
}

/// Returns a problem for each service that has a running container with an outdated server.
pub fn problems(listed: &[ContainerSummary]) -> Vec<NodeProblem> {
    let has_label = |summary| label_of(summary, LABEL_SERVERS).is_some();
    if !listed.iter().any(has_label) {
        return Vec::new();
    }

    let mut current = node_servers();
    if current == [SYSTEMD_STUB] {
        current.extend(servers_in(SYSTEMD_RESOLV_CONF));
    }
    compare(listed, &current)
}

fn compare(listed: &[ContainerSummary], current: &[String]) -> Vec<NodeProblem> {
    // A new container would have no better server. The file may also be in the middle of a change.
    if current.is_empty() {
        return Vec::new();
    }

    let mut by_service = BTreeMap::new();
    for summary in listed {
        if summary.state != Some(ListState::RUNNING) {
            continue;
        }

        let mut inherited = label_of(summary, LABEL_SERVERS)
            .unwrap_or_default()
            .split_whitespace();
        let Some(server) = inherited.find(|server| !current.iter().any(|other| other == server))
        else {
            continue;
        };

        let service = label_of(summary, LABEL_SERVICE_NAME).unwrap_or_default();
        let task = label_of(summary, LABEL_TASK_NAME).unwrap_or_default();
        let problem = NodeProblem::warning(
            ConditionKind::DnsServerOutdated,
            format!("task {task} uses the DNS server {server}, which the node no longer uses"),
            format!("replace the service's tasks with `peer service update --force {service}`"),
        );
        by_service
            .entry(service)
            .or_insert(problem.about(Subject::service(service)));
    }
    by_service.into_values().collect()
}

/// Returns the servers of the engine's `dns` setting, or else those in the node's `resolv.conf`.
fn node_servers() -> Vec<String> {
    let engine = EngineDns::read();
    if engine.servers.is_empty() {
        servers_in(RESOLV_CONF)
    } else {
        engine.servers
    }
}

fn servers_in(path: &str) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines()
        .filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next())
        .map(str::to_owned)
        .collect()
}

fn label_of<'a>(summary: &'a ContainerSummary, key: &str) -> Option<&'a str> {
    summary.labels.as_ref()?.get(key).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn container(service: &str, state: &str, servers: &str) -> ContainerSummary {
        let labels = json!({
            LABEL_SERVICE_NAME: service,
            LABEL_TASK_NAME: format!("{service}.1"),
            LABEL_SERVERS: servers,
        });
        serde_json::from_value(json!({"State": state, "Labels": labels})).unwrap()
    }

    #[test]
    fn ipv6_and_loopback_servers_are_not_inherited() {
        assert!(is_usable_on_default_network("10.0.0.2"));
        for server in ["2001:db8::1", "fe80::1%eth0", "127.0.0.1"] {
            assert!(!is_usable_on_default_network(server), "{server}");
        }
    }

    #[test]
    fn running_task_with_removed_server_is_named() {
        let listed = [
            container("old", "running", "10.0.0.2 10.0.0.1"),
            container("new", "running", "10.0.0.2"),
            container("ended", "exited", "10.0.0.1"),
        ];

        let problems = compare(&listed, &["10.0.0.2".to_owned(), "10.0.0.3".to_owned()]);
        let causes: Vec<&str> = problems
            .iter()
            .map(|problem| problem.cause.as_str())
            .collect();
        assert_eq!(
            causes,
            ["task old.1 uses the DNS server 10.0.0.1, which the node no longer uses"]
        );
        assert!(compare(&listed, &[]).is_empty());
    }
}
