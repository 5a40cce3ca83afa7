//! Tests of the plan and the journal. The lab test `migrate` runs the steps against a real Swarm.

use super::cluster_client::{ClusterClient, Inventory, is_running};
use super::handover::{Owner, describe_pending_port, is_owned_by_peer, set_owner};
use super::journal::{self, Journal, Phase};
use super::lock::{LOCK_CONFIG, SwarmLock};
use super::nodes::NodeMap;
use super::objects::check_subnets;
use super::plan::{Group, Plan, Progress};
use super::prepare::has_started;
use super::revert::count_current;
use super::service::{SOURCE_LABEL, ServicePlan};
use super::{MigrateArgs, Migration, Selection};
use crate::testing::{FakeAgent, console, from_json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{Availability, Node, NodeState, Service, ServiceSpec, Task};
use peer_model::services::PORT_OWNER_LABEL;
use peer_model::units::Nanos;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

fn node(id: &str, hostname: &str, address: &str, role: &str, state: &str) -> Node {
    from_json(json!({
        "ID": id,
        "Spec": {"Role": role, "Availability": "active"},
        "Description": {"Hostname": hostname},
        "Status": {"State": state, "Addr": address},
        "PeerStatus": {"Admission": {"Source": address}},
    }))
}

/// Returns a cluster of three nodes whose ids are `prefix` and a number.
fn cluster(prefix: &str, roles: [&str; 3]) -> Inventory {
    let nodes = (1..).zip(roles).map(|(n, role)| {
        node(
            &format!("{prefix}{n}"),
            &format!("node{n}"),
            &format!("10.0.0.{n}"),
            role,
            "ready",
        )
    });
    Inventory {
        local_node: format!("{prefix}1"),
        nodes: nodes.collect(),
        ..Inventory::default()
    }
}

fn swarm() -> Inventory {
    let mut swarm = cluster("s", ["manager", "worker", "worker"]);
    swarm.networks =
        from_json(json!([{"Id": "n1", "Name": "front", "Driver": "overlay", "Scope": "swarm"}]));
    swarm
}

fn peer() -> Inventory {
    cluster("p", ["manager"; 3])
}

/// Adds a service that has one running replica on each of `nodes`.
fn add<'a>(
    cluster: &'a mut Inventory,
    name: &str,
    nodes: &[&str],
    mut task: Value,
) -> &'a mut Service {
    task["ContainerSpec"]["Image"] = json!("app:1");
    let labels = name.split_once('_').map_or(
        json!({}),
        |(stack, _)| json!({"com.docker.stack.namespace": stack}),
    );
    let spec = json!({"Name": name, "Labels": labels, "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": nodes.len()}}});
    for (slot, node) in (1..).zip(nodes) {
        cluster.tasks.push(from_json(json!({
            "ServiceID": name, "Slot": slot, "NodeID": node, "DesiredState": "running", "Status": {"State": "running"},
        })));
    }
    cluster
        .services
        .push(from_json(json!({"ID": name, "Spec": spec})));
    cluster.services.last_mut().unwrap()
}

fn mount(kind: &str, source: &str) -> Value {
    json!({"ContainerSpec": {"Mounts": [{"Type": kind, "Source": source, "Target": "/data"}]}})
}

fn plan(swarm: Inventory) -> Plan {
    Plan::new(swarm, peer(), &[]).unwrap()
}

fn service<'a>(plan: &'a Plan, name: &str) -> &'a ServicePlan {
    plan.groups
        .iter()
        .flat_map(|group| &group.services)
        .find(|service| service.name == name)
        .unwrap()
}

/// Returns a Swarm that runs `shop_db` with a volume, and the journal that marks it as moved.
fn moved_database() -> (Inventory, Journal) {
    let inventory = || {
        let mut swarm = swarm();
        add(&mut swarm, "shop_db", &["s2"], mount("volume", "data"));
        swarm
    };
    let entry = Journal {
        phase: Phase::Moved,
        ..service(&plan(inventory()), "shop_db").journal.clone()
    };

    (inventory(), entry)
}

#[test]
fn nodes_pair_by_hostname_or_address_and_prefer_ready_nodes() {
    let ready = |id, hostname, address| node(id, hostname, address, "manager", "ready");
    let old = node("s0", "a", "10.0.0.1", "worker", "down");
    let swarm = [
        old,
        ready("s1", "a", "10.0.0.1"),
        ready("s2", "b", "10.0.0.2"),
        ready("s3", "c", "10.0.0.3"),
    ];
    let peer = [
        ready("p1", "a", "10.9.0.1"),
        ready("p2", "b.example", "10.0.0.2"),
        ready("p4", "d", "10.0.0.4"),
    ];
    let map = NodeMap::new(&swarm, &peer);
    let pairs = Vec::from_iter(
        map.machines
            .iter()
            .map(|machine| (&*machine.swarm.id, &*machine.peer.id)),
    );
    assert_eq!(pairs, [("s1", "p1"), ("s2", "p2")]);
    assert_eq!(
        map.rewrite_constraint("node.id != s1").unwrap(),
        "node.id!=p1"
    );
    assert_eq!(
        map.rewrite_constraint("node.hostname==b").unwrap(),
        "node.hostname==b.example"
    );
    for unchanged in [
        "node.hostname==a",
        "node.role==manager",
        "node.labels.id==s1",
    ] {
        assert_eq!(map.rewrite_constraint(unchanged), None);
    }
}

#[test]
fn worker_that_joined_from_another_address_pairs_only_when_confirmed() {
    let swarm = [node("s1", "db", "10.0.0.1", "manager", "down")];
    let pair_count = |peer: &Node| {
        let map = NodeMap::new(&swarm, std::slice::from_ref(peer));
        map.machines.len()
    };
    assert_eq!(
        pair_count(&node("p1", "db", "10.0.0.1", "worker", "ready")),
        1
    );

    let mut claimant = node("p2", "db", "10.6.6.6", "worker", "ready");
    claimant.status.addr = "10.0.0.1".to_owned();
    assert_eq!(pair_count(&claimant), 0);

    claimant
        .spec
        .labels
        .insert("swarm-node".into(), "s1".into());
    assert_eq!(pair_count(&claimant), 1);
}

#[test]
fn stacks_that_share_a_network_or_a_volume_form_one_group() {
    let inventory = || {
        let mut swarm = swarm();
        let on_front = json!({"Networks": [{"Target": "n1"}]});
        add(&mut swarm, "a_web", &["s1"], on_front.clone());
        add(&mut swarm, "backup", &["s2"], mount("volume", "data"));
        add(&mut swarm, "b_db", &["s2"], mount("volume", "data"));
        add(&mut swarm, "b_web", &["s1"], on_front);
        add(
            &mut swarm,
            "c_web",
            &["s1"],
            mount("bind", "/var/run/docker.sock"),
        );
        add(
            &mut swarm,
            "d_web",
            &["s1"],
            mount("bind", "/var/run/docker.sock"),
        );
        swarm
    };
    let names = |plan: Plan| Vec::from_iter(plan.groups.iter().map(Group::name));
    assert_eq!(names(plan(inventory())), ["a + b + backup", "c", "d"]);
    assert_eq!(
        names(Plan::new(inventory(), peer(), &["b".to_owned()]).unwrap()),
        ["a + b + backup"]
    );
    assert!(Plan::new(inventory(), peer(), &["b_db".to_owned()]).is_err());
}

#[test]
fn only_stateless_services_start_early_and_data_keeps_its_nodes() {
    let mut swarm = swarm();
    add(
        &mut swarm,
        "web",
        &["s1", "s2"],
        json!({"Placement": {"Constraints": ["node.role==worker"]}}),
    );
    add(&mut swarm, "cron", &["s1"], json!({}));
    add(
        &mut swarm,
        "shards",
        &["s3", "s2"],
        mount("volume", "shard{{.Task.Slot}}"),
    );
    add(&mut swarm, "files", &["s2"], mount("bind", "/srv/files"));
    add(
        &mut swarm,
        "mirrors",
        &["s1", "s3"],
        mount("volume", "mirror"),
    )
    .spec
    .labels_mut()
    .insert("peer.stateless".to_owned(), "true".to_owned());
    let plan = plan(swarm);
    assert_eq!(plan.problems(), [""; 0]);
    assert_eq!(
        Vec::from_iter(
            plan.unmoved_services()
                .filter(|s| s.may_run_twice)
                .map(|s| &s.name)
        ),
        ["web"]
    );
    assert_eq!(
        Vec::from_iter(service(&plan, "shards").bindings()),
        [("shard1", "s3"), ("shard2", "s2")]
    );
    assert_eq!(
        Vec::from_iter(service(&plan, "files").bindings()),
        [("host-directory.srv.files", "s2")]
    );
    for (name, constraint) in [
        ("web", "node.labels.swarm-role==worker"),
        ("mirrors", "node.labels.data-of.mirrors==true"),
    ] {
        assert_eq!(
            service(&plan, name)
                .spec
                .placement()
                .unwrap()
                .constraints
                .as_deref()
                .unwrap(),
            [constraint]
        );
        assert!(plan.render(false).contains(constraint));
    }
}

#[test]
fn plan_lists_each_problem_and_skips_jobs() {
    let mut swarm = swarm();
    let mut peer = peer();
    add(&mut swarm, "a", &["s1"], mount("volume", "data"));
    add(&mut swarm, "b", &["s2"], mount("volume", "data"));
    add(
        &mut swarm,
        "by-id",
        &["s1"],
        mount("volume", "data-{{.Node.ID}}"),
    );
    add(&mut swarm, "crashed", &[], mount("volume", "other"))
        .spec
        .mode = from_json(json!({"Replicated": {"Replicas": 1}}));
    add(&mut swarm, "job", &[], json!({})).spec.mode = from_json(json!({"ReplicatedJob": {}}));
    add(
        &mut swarm,
        "replicas",
        &["s1", "s2"],
        mount("bind", "/data"),
    );
    add(&mut swarm, "taken", &["s1"], json!({}));
    add(&mut peer, "taken", &[], json!({}));
    peer.nodes.pop();
    let plan = Plan::new(swarm, peer, &[]).unwrap();
    let problems = plan.problems();
    let expected = [
        "node3: no peer node",
        "b: the volume data is in use on node1 and on node2",
        "b: a writes to volume data too",
        "by-id: the mount source",
        "crashed: not all of its tasks run",
        "replicas: peer refuses its spec: Mode.Replicated.Replicas: 2 replicas would write to /data",
        "taken: peer already has a service",
    ];
    assert_eq!(problems.len(), expected.len(), "{problems:#?}");
    assert!(
        problems
            .iter()
            .zip(expected)
            .all(|(problem, start)| problem.starts_with(start)),
        "{problems:#?}"
    );
    assert!(plan.render(false).contains("job: a job is not moved"));
}

#[test]
fn config_template_that_peer_cannot_expand_is_a_problem() {
    let problems = |driver: &str, content: &[u8]| {
        let data = STANDARD.encode(content);
        let spec = json!({"Name": "app", "Data": data, "Templating": {"Name": driver}});
        let reference = json!({"ConfigID": "c1", "ConfigName": "app", "File": {"Name": "/app"}});

        let mut swarm = swarm();
        swarm.configs = from_json(json!([{"ID": "c1", "Spec": spec}]));
        let task = json!({"ContainerSpec": {"Configs": [reference]}});
        add(&mut swarm, "web", &["s1"], task);
        add(&mut swarm, "other", &["s1"], json!({}));
        plan(swarm).problems()
    };
    let unsupported = br#"{{printf "%x" (secret "key")}}"#;

    assert_eq!(problems("golang", b"\xff{{secret \"key\"}}"), [""; 0]);
    assert_eq!(problems("", unsupported), [""; 0]);

    let found = problems("golang", unsupported);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].starts_with("web: peer cannot expand"), "{found:?}");
}

#[test]
fn plan_reports_that_the_template_of_a_secret_is_not_checked() {
    let mut swarm = swarm();
    swarm.secrets = from_json(json!([
        {"ID": "k1", "Spec": {"Name": "url", "Templating": {"Name": "golang"}}},
        {"ID": "k2", "Spec": {"Name": "vault", "Driver": {"Name": "vault"}}},
    ]));

    let text = plan(swarm).render(false);

    assert!(text.contains("url: its template is not checked"), "{text}");
    assert!(!text.contains("vault: its template"), "{text}");
}

#[test]
fn journal_restores_the_spec_and_locates_the_data_of_a_stopped_service() {
    for mode in [
        json!({"Replicated": {"Replicas": 1}}),
        json!({"Global": {}}),
    ] {
        let inventory = || {
            let mut swarm = swarm();
            let spec = &mut add(&mut swarm, "shop_db", &["s2"], mount("volume", "data")).spec;
            spec.mode = from_json(mode.clone());
            spec.task_mut().placement =
                from_json(json!({"Constraints": ["node.labels.data==true"]}));
            add(&mut swarm, "shop_web", &["s1"], json!({}));
            swarm
        };
        let before = plan(inventory());
        let before = service(&before, "shop_db");
        let mut killed = inventory();
        killed.tasks.remove(0);
        let spec = &mut killed.services[0].spec;
        journal::stop(spec);
        before.journal.write(spec);
        assert!(journal::is_stopped(spec) && !journal::is_stopped(&before.original));
        assert_eq!(Journal::read(spec).unwrap().unwrap().phase, Phase::Stopped);

        let resumed = plan(killed);
        let after = service(&resumed, "shop_db");
        assert_eq!(
            (resumed.groups[0].progress(), resumed.problems()),
            (Progress::Moving, Vec::new())
        );
        assert_eq!(
            (&after.original, &after.spec),
            (&before.original, &before.spec)
        );
        assert!(after.bindings().eq(before.bindings()));
    }
}

#[test]
fn moved_service_that_was_scaled_up_in_swarm_is_a_problem() {
    let (mut scaled, entry) = moved_database();
    entry.write(&mut scaled.services[0].spec);

    let problems = plan(scaled).problems().concat();
    assert!(problems.contains("started again in Swarm"), "{problems}");
}

#[test]
fn owner_is_named_only_for_ingress_ports() {
    for (mode, expected) in [("ingress", Some("peer")), ("host", None)] {
        let port = json!({"PublishedPort": 80, "TargetPort": 80, "PublishMode": mode});
        let mut spec: ServiceSpec = from_json(json!({"EndpointSpec": {"Ports": [port]}}));

        set_owner(&mut spec, Owner::Peer);

        assert_eq!(spec.label(PORT_OWNER_LABEL), expected);
    }
}

#[test]
fn handover_is_pending_until_the_node_reports_the_new_owner() {
    let ports = BTreeSet::from([80]);
    let open: Node = from_json(json!({"PeerStatus": {}}));
    let blocked: Node = from_json(json!({"PeerStatus": {"BlockedPorts": {"80": "in use"}}}));

    assert!(describe_pending_port(&blocked, &ports, Owner::Peer).is_some());
    assert!(describe_pending_port(&open, &ports, Owner::Peer).is_none());
    assert!(describe_pending_port(&open, &ports, Owner::Swarm).is_some());
    assert!(describe_pending_port(&blocked, &ports, Owner::Swarm).is_none());
}

#[test]
fn node_without_status_confirms_no_port() {
    let node = Node::default();

    for owner in [Owner::Swarm, Owner::Peer] {
        assert!(describe_pending_port(&node, &BTreeSet::from([80]), owner).is_some());
        assert!(describe_pending_port(&node, &BTreeSet::new(), owner).is_none());
    }
}

#[test]
fn resumed_move_waits_for_a_service_whose_tasks_have_failed_in_swarm() {
    let expected_tasks = |nodes: &[&str], has_copy: bool| {
        let mut swarm = swarm();
        add(&mut swarm, "web", nodes, json!({}));
        swarm.tasks.clear();

        let mut peer = peer();
        if has_copy {
            let copy = add(&mut peer, "web", &[], json!({}));
            let labels = copy.spec.labels_mut();
            labels.insert(SOURCE_LABEL.to_owned(), "web".to_owned());
        }

        let plan = Plan::new(swarm, peer, &[]).unwrap();
        service(&plan, "web").journal.running
    };

    assert_eq!(expected_tasks(&["s1", "s2"], true), 1);
    assert_eq!(expected_tasks(&["s1", "s2"], false), 0);

    // A service without replicas never gets a task.
    assert_eq!(expected_tasks(&[], true), 0);
}

#[test]
fn ports_count_as_taken_only_after_the_handover_to_peer() {
    let port = json!({"PublishedPort": 80, "TargetPort": 80});
    let mut spec: ServiceSpec = from_json(json!({"EndpointSpec": {"Ports": [port]}}));
    assert!(!is_owned_by_peer(&spec));

    set_owner(&mut spec, Owner::Swarm);
    assert!(!is_owned_by_peer(&spec));

    set_owner(&mut spec, Owner::Peer);
    assert!(is_owned_by_peer(&spec));
}

#[test]
fn revert_counts_only_the_current_tasks_of_swarm() {
    let task = |desired: &str, state: &str| -> Task {
        from_json(json!({"DesiredState": desired, "Status": {"State": state}}))
    };
    let tasks = [
        // The move has stopped these two.
        task("shutdown", "shutdown"),
        task("shutdown", "running"),
        task("running", "preparing"),
        task("running", "rejected"),
        task("running", "starting"),
        task("running", "running"),
    ];

    assert_eq!(count_current(&tasks, has_started), 2);
    assert_eq!(count_current(&tasks, is_running), 1);
}

#[test]
fn revert_that_is_killed_while_both_clusters_run_a_service_still_finds_its_copy() {
    let inventory = || {
        let mut swarm = swarm();
        add(&mut swarm, "web", &["s1", "s2"], json!({}));
        swarm
    };
    let entry = service(&plan(inventory()), "web").journal.clone();

    let mut killed = inventory();
    journal::stop(&mut killed.services[0].spec);
    entry.restart(&mut killed.services[0].spec);
    assert_eq!(killed.services[0].spec.replicas(), Some(2));

    // A deploy on peer has removed the label that names Swarm's service.
    let mut peer = peer();
    add(&mut peer, "web", &["p1", "p2"], json!({}));
    let resumed = Plan::new(killed, peer, &[]).unwrap();

    assert_eq!(resumed.groups[0].progress(), Progress::Reverting);
    assert!(service(&resumed, "web").is_on_peer);
}

#[test]
fn unavailable_machine_names_the_cluster_that_has_the_fault() {
    let mut swarm = swarm();
    let mut peer = peer();
    swarm.nodes[0].status.state = NodeState::Down;
    peer.nodes[1].status.state = NodeState::Disconnected;
    swarm.nodes[2].spec.availability = Availability::Drain;

    let map = NodeMap::new(&swarm.nodes, &peer.nodes);

    for (id, expected) in [
        ("s1", "node1 is not ready in Swarm"),
        ("s2", "peer's agent on node2 is stopped"),
        ("s3", "node3 is not active in Swarm"),
    ] {
        let obstacle = map.by_swarm_id(id).unwrap().obstacle().unwrap();
        assert!(obstacle.starts_with(expected), "{obstacle}");
    }
}

#[tokio::test]
async fn dry_run_of_revert_fails_while_agent_with_data_is_stopped() {
    let (mut moved, entry) = moved_database();
    journal::stop(&mut moved.services[0].spec);
    entry.write(&mut moved.services[0].spec);

    let mut peer = peer();
    add(&mut peer, "shop_db", &["p2"], mount("volume", "data"));
    peer.nodes[1].status.state = NodeState::Disconnected;

    let agent = FakeAgent::start(|_| (200, json!([])));
    let migration = Migration {
        swarm: ClusterClient::swarm(agent.socket()),
        peer: ClusterClient::peer(agent.client()),
        lock: None,
        plan: Plan::new(moved, peer, &[]).unwrap(),
        timeout: Duration::ZERO,
        with_registry_auth: false,
    };
    let args = MigrateArgs {
        step: None,
        selection: Selection { stacks: Vec::new() },
        with_registry_auth: false,
        dry_run: true,
        yes: false,
        timeout: Nanos(0),
        swarm: String::new(),
    };
    let (mut console, _, _) = console(false);

    let result = super::run_revert(&migration, &args, &mut console).await;

    let error = result.unwrap_err();
    assert!(error.message().contains("peer's agent on node2 is stopped"));
    assert!(error.hint_text().unwrap().contains("nothing was changed"));
}

#[test]
fn overlapping_subnets_of_the_two_clusters_prevent_the_migration() {
    let problems = |subnet_on_peer: &str| {
        let overlay = |name: &str, subnet: &str| json!([{"Name": name, "Driver": "overlay", "IPAM": {"Config": [{"Subnet": subnet}]}}]);
        let mut swarm = swarm();
        swarm.networks = from_json(overlay("front", "10.0.1.0/24"));
        let mut peer = peer();
        peer.networks = from_json(overlay("back", subnet_on_peer));

        Plan::new(swarm, peer, &[]).unwrap().problems().concat()
    };

    assert_eq!(problems("10.192.0.0/20"), "");
    for subnet in ["10.0.0.0/20", "10.0.1.128/25"] {
        let problem = problems(subnet);
        assert!(problem.contains("overlaps 10.0.1.0/24"), "{problem}");
    }
}

#[tokio::test]
async fn copied_network_with_an_overlapping_subnet_ends_the_migration() {
    let overlay = |config: Value| {
        let ipam = json!({"Config": config});
        json!([{"Name": "front", "Driver": "overlay", "IPAM": ipam}])
    };
    let mut swarm = swarm();
    swarm.networks = from_json(overlay(json!([{"Subnet": "10.192.1.0/24"}])));
    let plan = plan(swarm);

    // The first response has no subnet yet.
    let mut config = json!([]);
    let agent = FakeAgent::start(move |_| {
        let current = std::mem::replace(&mut config, json!([{"Subnet": "10.192.0.0/20"}]));
        (200, overlay(current))
    });

    let peer = ClusterClient::peer(agent.client());
    let error = check_subnets(&plan, &peer).await.unwrap_err();

    assert!(error.message().contains("overlaps 10.192.1.0/24"));
}

#[tokio::test]
async fn lock_that_is_being_renewed_refuses_another_command() {
    let mut version = 0;
    let manager = FakeAgent::start(move |_| {
        version += 1;
        let spec = json!({"Name": LOCK_CONFIG});
        (
            200,
            json!([{"ID": "a", "Version": {"Index": version}, "Spec": spec}]),
        )
    });

    let swarm = ClusterClient::swarm(manager.socket());
    let error = SwarmLock::acquire(&swarm).await.err().unwrap();

    assert!(error.message().contains("another peer migrate command"));
    assert!(
        manager
            .requests()
            .iter()
            .all(|request| request.starts_with("GET"))
    );
}

/// Plans a Swarm whose service `db` has an anonymous volume at `/data` in its task on each of `nodes`.
fn plan_with_anonymous_volume(nodes: &[&str], task: Value, adopted: Value) -> Plan {
    let mut swarm = swarm();
    let mut peer = peer();
    add(&mut swarm, "db", nodes, task);

    for task in &mut swarm.tasks {
        task.id = format!("task-on-{}", task.node_id);
        let volumes = json!([
            {"TaskID": task.id, "Path": "/data", "Name": "4f1c"},
            {"TaskID": "other", "Path": "/other", "Name": "09ab"},
        ]);
        let report = from_json(json!({"OfSwarm": volumes, "EngineNames": adopted}));
        let node = task.node_id.replace('s', "p");
        peer.anonymous_volumes.insert(node, Ok(report));
    }
    Plan::new(swarm, peer, &[]).unwrap()
}

#[test]
fn anonymous_volume_of_a_single_replica_is_adopted_and_bound() {
    let after_revert = json!({"db.anonymous.data": "4f1c"});
    for (task, adopted) in [
        (json!({}), json!({})),
        (mount("volume", ""), json!({})),
        (mount("volume", "4f1c"), after_revert),
    ] {
        let plan = plan_with_anonymous_volume(&["s2"], task, adopted);
        let db = service(&plan, "db");

        assert_eq!(plan.problems(), [""; 0]);
        assert_eq!(db.journal.anonymous_paths, ["/data"]);
        assert_eq!(Vec::from_iter(db.bindings()), [("db.anonymous.data", "s2")]);
        assert_eq!(db.adoptions[0].name, "4f1c");
        assert!(!json!(db.spec).to_string().contains("4f1c"));
    }

    let named = plan_with_anonymous_volume(&["s2"], mount("volume", "4f1c"), json!({}));
    assert!(service(&named, "db").adoptions.is_empty());
}

#[test]
fn anonymous_volumes_of_several_replicas_are_a_problem_until_declared_stateless() {
    let problems = |task| plan_with_anonymous_volume(&["s1", "s2"], task, json!({})).problems();

    let found = problems(json!({}));
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].contains("dst=/data,volume-label=peer.stateless=true db"));

    let mut declared = mount("volume", "");
    declared["ContainerSpec"]["Mounts"][0]["VolumeOptions"] =
        json!({"Labels": {"peer.stateless": "true"}});
    assert_eq!(problems(declared), [""; 0]);
}

#[test]
fn agent_that_cannot_list_anonymous_volumes_is_a_problem() {
    let mut swarm = swarm();
    let mut peer = peer();
    add(&mut swarm, "db", &["s2"], json!({}));
    let error = crate::error::CliError::new("too old");
    peer.anonymous_volumes.insert("p2".to_owned(), Err(error));

    let problems = Plan::new(swarm, peer, &[]).unwrap().problems().concat();

    assert!(
        problems.contains("agent on node2 cannot list"),
        "{problems}"
    );
}

#[test]
fn service_with_an_ingress_port_is_late_if_an_engine_needs_the_port_free() {
    for (version, is_late) in [
        ("20.10.24+dfsg1", false),
        ("29.7.2", false),
        ("29.8.0-rc.1", true),
        ("29.10.2", true),
        ("30.0.0", true),
    ] {
        let mut swarm = swarm();
        swarm.nodes[2].description.engine.engine_version = version.to_owned();
        let port = json!({"PublishedPort": 8080, "TargetPort": 80});
        let web = add(&mut swarm, "web", &["s1", "s2"], json!({}));
        web.spec.endpoint_spec = from_json(json!({"Ports": [port]}));
        add(&mut swarm, "worker", &["s1", "s2"], json!({}));

        let plan = plan(swarm);

        assert_eq!(service(&plan, "web").is_late(), is_late, "{version}");
        assert!(service(&plan, "worker").is_early());
    }
}
