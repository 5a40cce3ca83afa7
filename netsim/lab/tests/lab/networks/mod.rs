//! Tests of the cluster network. Each test runs several checks on the same services.

mod changes;
mod compose_project;
mod forwarding;
mod manual_changes;
mod names;
mod nodes;
mod traffic;

use crate::support::{self, Cluster, run_checks};
use netsim_lab::busybox_image;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Deref;

const NODES: [usize; 3] = [1, 2, 3];
/// The first three octets of the network `front`.
const FRONT: &str = "10.201.0";
/// The first three octets of the internal network `back`.
const BACK: &str = "10.202.0";

/// Three nodes, each with a task of `web` on the network `front` and a task of `db` on `back`.
struct Fixture(Cluster);

impl Deref for Fixture {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

/// A running container of the busybox image.
struct Container<'a> {
    cluster: &'a Cluster,
    node: usize,
    id: String,
}

type Check = support::Check<Fixture>;

macro_rules! checks {
    ($($check:path),* $(,)?) => { &[$((stringify!($check), $check)),*] };
}

/// Runs all checks in order, even if one fails.
fn run(cluster: Cluster, checks: &[Check]) {
    let fixture = Fixture::new(cluster);
    let failed = run_checks(&fixture, checks);

    assert!(
        failed.is_empty(),
        "failed checks: {failed:?}\n{}",
        fixture.log_tails()
    );
    fixture.0.tear_down();
}

impl Fixture {
    fn new(cluster: Cluster) -> Self {
        let fixture = Self(cluster);
        fixture.run(
            1,
            &format!("peer network create --subnet {FRONT}.0/24 front"),
        );
        fixture.run(
            1,
            &format!("peer network create --subnet {BACK}.0/24 --internal back"),
        );

        // One test sends forged frames from these tasks.
        let flags = "--hostname 'host-{{.Node.Hostname}}' --cap-add NET_RAW";
        fixture.create_service(
            "web",
            &format!("--mode global --network name=front,alias=www {flags} -p 9000:5000"),
        );
        fixture.create_service(
            "db",
            "--mode global --network back --endpoint-mode dnsrr --cap-add NET_ADMIN",
        );

        fixture.wait_connected();
        fixture
    }

    /// Creates a service of the busybox image and waits until it runs.
    fn create_service(&self, name: &str, flags: &str) {
        let common = "--restart-delay 500ms --update-monitor 500ms";
        let image = busybox_image();
        self.run(
            1,
            &format!("timeout 90 peer service create -q --name {name} {common} {flags} {image}"),
        );
    }

    /// Waits until a container of `service` runs on `node`, and returns it.
    fn container(&self, node: usize, service: &str) -> Container<'_> {
        Container {
            cluster: self,
            node,
            id: self.wait_container(node, service),
        }
    }

    /// Returns the addresses of a global service's tasks on one network.
    fn addresses(&self, service: &str, network: &str) -> BTreeSet<Ipv4Addr> {
        NODES
            .iter()
            .map(|node| self.container(*node, service).address(network))
            .collect()
    }

    /// Waits until every task of `web` resolves and reaches all others.
    fn wait_connected(&self) {
        let addresses = self.addresses("web", FRONT);
        for node in NODES {
            let client = self.container(node, "web");
            client.wait_resolves("tasks.web", &addresses);
            for address in &addresses {
                client.wait_reaches(*address);
            }
        }
    }
}

impl Container<'_> {
    /// Runs a shell script and returns its trimmed stdout. Panics if the script fails.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        self.cluster
            .exec(self.node, &self.id, script)
            .trim()
            .to_owned()
    }

    fn succeeds(&self, script: &str) -> bool {
        self.cluster
            .try_exec(self.node, &self.id, script)
            .status
            .success()
    }

    /// Returns the container's address on the network with these first three octets.
    fn address(&self, network: &str) -> Ipv4Addr {
        let script = format!("ip -4 -o address | grep -o 'inet {network}.[0-9]*' | cut -c6-");
        self.run(&script).parse().unwrap()
    }

    /// Returns whether the greeter at `address` responds to an HTTP request.
    fn reaches(&self, address: Ipv4Addr) -> bool {
        self.succeeds(&format!("timeout 2 wget -qO- http://{address}:5000/"))
    }

    fn wait_reaches(&self, address: Ipv4Addr) {
        let description = format!("a task on node {} reaches {address}", self.node);
        self.cluster
            .wait_until(self.node, &description, || self.reaches(address));
    }

    /// Returns the A records of `name`, which are empty if the lookup fails.
    fn resolve(&self, name: &str) -> BTreeSet<Ipv4Addr> {
        let output = self.run(&format!("nslookup -type=a {name} || true"));
        output
            .lines()
            .filter_map(|line| line.strip_prefix("Address: ")?.parse().ok())
            .collect()
    }

    fn wait_resolves(&self, name: &str, expected: &BTreeSet<Ipv4Addr>) {
        let description = format!("{name} resolves to {expected:?} on node {}", self.node);
        self.cluster
            .wait_until(self.node, &description, || self.resolve(name) == *expected);
    }

    /// Sends a datagram that the greeter at `to` prints. Does not wait for the response.
    fn send_logged(&self, from: Ipv4Addr, to: Ipv4Addr, text: &str) {
        self.send_logged_to_port(from, to, 5_000, text);
    }

    fn send_logged_to_port(&self, from: Ipv4Addr, to: Ipv4Addr, port: u16, text: &str) {
        self.run(&format!(
            "timeout 1 /greeter --udp {to}:{port} 'log {text}' {from} || true"
        ));
    }

    fn log(&self) -> String {
        self.cluster.docker(self.node, &["logs", &self.id])
    }

    fn wait_logged(&self, text: &str) {
        let description = format!("a task has received {text}");
        self.cluster
            .wait_until(self.node, &description, || self.log().contains(text));
    }
}

const TRAFFIC_AND_NAMES: &[Check] = checks![
    traffic::tcp_and_udp_keep_source_address,
    traffic::virtual_ip_balances_over_all_tasks,
    traffic::networks_are_isolated_even_with_forged_address,
    traffic::node_does_not_forward_between_networks,
    traffic::recreated_network_waits_for_stopping_tasks,
    traffic::full_subnet_leaves_task_pending,
    traffic::overlapping_subnet_is_refused,
    names::every_kind_of_name_resolves,
    names::names_do_not_cross_networks,
    names::stack_services_resolve_by_short_name,
    names::outside_names_resolve_except_on_internal_network,
    traffic::payload_is_visible_only_without_encryption,
];

const DISCOVERY: &[Check] = checks![
    names::task_cannot_send_from_foreign_address,
    names::container_that_joins_later_resolves_names,
    names::own_stack_and_service_name_win_over_local_hostname,
    names::names_resolve_with_any_dns_option,
    names::restarted_container_resolves_by_name_and_short_id,
    manual_changes::paused_task_leaves_routes_and_survives,
    names::members_find_each_other_before_they_are_ready,
];

const FIRST_LOOKUPS: &[Check] = checks![
    names::first_lookup_of_task_finds_own_stack_with_any_c_library,
    names::first_lookup_of_standalone_container_uses_all_its_networks,
    names::failed_redirect_is_reported_until_it_succeeds,
];

const FAULTS: &[Check] = checks![
    nodes::killed_network_daemon_is_replaced,
    nodes::crashed_container_keeps_address_without_leader,
    nodes::power_cut_ends_daemon_and_node_reconnects,
    nodes::network_check_names_blocked_node,
    nodes::large_responses_cross_path_that_drops_large_frames,
    nodes::removed_node_loses_access,
    nodes::leave_removes_devices_routes_rules_and_daemon,
];

const MANUAL_CHANGES: &[Check] = checks![
    manual_changes::renamed_and_disconnected_containers_are_repaired,
    manual_changes::pruned_container_image_and_network_are_restored,
    manual_changes::engine_swarm_mode_does_not_disturb_tasks,
    manual_changes::new_address_is_announced_or_reported,
];

const FORWARDING: &[Check] = checks![
    forwarding::node_that_drops_packets_is_named_and_avoided,
    forwarding::list_of_allowed_ports_is_a_fault_only_without_the_tasks_port,
    forwarding::port_opens_although_the_node_cannot_connect_to_containers,
    forwarding::devices_routes_and_settings_are_repaired,
    forwarding::flushed_rules_are_replaced_and_reported,
    forwarding::missing_rule_stays_reported_by_a_new_daemon,
    forwarding::idle_clients_leave_the_agent_some_open_files,
    forwarding::killed_agent_resets_proxied_connections,
    forwarding::network_is_inspected_while_the_engine_is_frozen,
];

const LOST_DEVICES: &[Check] = checks![
    forwarding::tasks_without_their_devices_are_replaced,
    forwarding::task_that_lost_its_device_without_an_agent_is_replaced,
];

const PLANNED_CHANGES: &[Check] = checks![changes::no_request_between_services_fails];

#[test]
fn tasks_reach_and_resolve_only_their_own_networks() {
    check_traffic_and_names(Cluster::shared(3));
}

pub fn check_traffic_and_names(cluster: Cluster) {
    run(cluster, TRAFFIC_AND_NAMES);
}

#[test]
fn names_resolve_in_every_setting() {
    run(Cluster::own(3), DISCOVERY);
}

#[test]
fn names_resolve_from_the_first_query() {
    run(Cluster::own(3), FIRST_LOOKUPS);
}

#[test]
fn network_recovers_from_faults_and_excludes_former_members() {
    run(Cluster::own(3), FAULTS);
}

#[test]
fn nodes_follow_manual_changes() {
    run(Cluster::own(3), MANUAL_CHANGES);
}

#[test]
fn forwarding_faults_are_repaired_or_named() {
    run(Cluster::own(3), FORWARDING);
}

#[test]
fn forwarding_recovers_from_deleted_devices() {
    run(Cluster::own(3), LOST_DEVICES);
}

#[test]
fn no_request_between_services_fails_during_planned_changes() {
    run(Cluster::shared(3), PLANNED_CHANGES);
}

#[test]
fn one_node_runs_200_networks() {
    let cluster = Cluster::own(1);
    let fixture = Fixture(cluster);

    // Ten services with twenty networks each need fewer containers than one service per network.
    for service in 0..10 {
        let networks: Vec<String> = (0..20)
            .map(|number| format!("net{service}-{number}"))
            .collect();
        for network in &networks {
            fixture.peer(1, &["network", "create", network]);
        }
        fixture.create_service(
            &format!("s{service}"),
            &format!("--network {}", networks.join(" --network ")),
        );
    }

    for service in 0..10 {
        let request = format!("timeout 5 wget -qO- http://s{service}.net{service}-$n:5000/");
        let task = fixture.container(1, &format!("s{service}"));
        task.run(&format!(
            "for n in $(seq 0 19); do {request} || exit 1; done"
        ));
    }

    fixture.0.tear_down();
}
