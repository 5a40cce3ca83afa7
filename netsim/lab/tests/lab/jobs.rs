//! Pre-start hooks, scheduled jobs and one-off commands on real engines, while nodes fail.

use crate::examples::build_images;
use crate::support::{Cluster, output_text, start_load};
use netsim_lab::{busybox_image, example_images, image};
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeSet;
use std::process::Output;

const NODES: [usize; 3] = [1, 2, 3];
const PASSWORD: &str = "s3cret";

/// Blocks until the table `released` has a row.
const WAIT_FOR_RELEASE: &str = "DO $$ BEGIN \
    WHILE NOT EXISTS (SELECT FROM released) LOOP PERFORM pg_sleep(0.1); END LOOP; \
    END $$";

/// The interval of the scheduled job.
const INTERVAL_SECS: u64 = 5;

/// One line of `peer service runs --format json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Run {
    scheduled: String,
    state: String,
    further_instants: u64,
}

fn runs(cluster: &Cluster, node: usize, service: &str) -> Vec<Run> {
    let output = cluster.peer(node, &["service", "runs", "--format", "json", service]);
    let lines = output.lines();

    lines
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn count_in_state(runs: &[Run], state: &str) -> usize {
    runs.iter().filter(|run| run.state == state).count()
}

/// Starts a cluster that survives the loss of any node.
fn three_voters() -> Cluster {
    let cluster = Cluster::own(NODES.len());
    cluster.wait_voters(1, NODES.len());
    cluster
}

/// Returns the node after `node`.
fn next(node: usize) -> usize {
    node % NODES.len() + 1
}

fn wait_new_leader(cluster: &Cluster, old_leader: usize) {
    let observer = next(old_leader);
    cluster.wait_until(observer, "another node is the leader", || {
        cluster
            .leader(observer)
            .is_some_and(|leader| leader != old_leader)
    });
}

/// Runs a shell script on a node. The script may fail.
fn try_run(cluster: &Cluster, node: usize, script: &str) -> Output {
    let command = ["timeout", "150", "bash", "-c", script].map(str::to_owned);
    cluster.lab.exec(node, &command).unwrap()
}

/// PostgreSQL as the service `db` on the network `back`.
struct Database<'a> {
    cluster: &'a Cluster,
    node: usize,
    container: String,
}

impl<'a> Database<'a> {
    fn start(cluster: &'a Cluster, node: usize) -> Self {
        example_images::import(&cluster.lab, &NODES, &["postgres"]).unwrap();

        let script = format!(
            "set -e
             echo {PASSWORD} | peer secret create password -
             peer network create -d overlay back
             peer service create -q --timeout 2m --name db --network back --no-resolve-image \
                 --constraint node.hostname==node{node} --secret password \
                 --env POSTGRES_PASSWORD_FILE=/run/secrets/password \
                 --mount type=volume,source=db,target=/var/lib/postgresql/data \
                 --health-cmd 'pg_isready -h 127.0.0.1 -U postgres' \
                 --health-interval 1s --health-start-period 1m {}",
            example_images::name("postgres")
        );
        cluster.run(node, &script);

        Self {
            cluster,
            node,
            container: cluster.wait_container(node, "db"),
        }
    }

    fn query(&self, sql: &str) -> String {
        let script = format!("psql -U postgres -At -c '{sql}'");
        let output = self.cluster.exec(self.node, &self.container, &script);
        output.trim().to_owned()
    }

    fn migration_count(&self) -> String {
        self.query("SELECT count(*) FROM migrations")
    }
}

/// Returns a hook that runs each SQL statement in a transaction of its own.
fn sql_hook(statements: &[&str]) -> String {
    let mut command = vec![
        "psql",
        "-h",
        "db",
        "-U",
        "postgres",
        "-v",
        "ON_ERROR_STOP=1",
    ];
    for statement in statements {
        command.extend(["-c", *statement]);
    }

    let step = json!({
        "image": example_images::name("postgres"),
        "command": command,
        "environment": {"PGPASSWORD": PASSWORD},
    });
    json!([step]).to_string()
}

fn web_containers(cluster: &Cluster, nodes: &[usize]) -> BTreeSet<String> {
    nodes
        .iter()
        .flat_map(|node| cluster.containers(*node, "web"))
        .collect()
}

#[test]
fn hook_runs_once_when_leader_is_killed_and_its_failure_fails_no_request() {
    build_images(&["postgres"]);
    let cluster = three_voters();
    let leader = cluster.leader(1).unwrap();
    let client = next(leader);
    let survivors = [client, next(client)];

    let database = Database::start(&cluster, client);
    database.query("CREATE TABLE migrations (); CREATE TABLE released ()");

    // The hook inherits the constraint, so it survives the leader.
    let elsewhere = format!("--constraint=node.hostname!=node{leader}");
    let hook = sql_hook(&["INSERT INTO migrations DEFAULT VALUES", WAIT_FOR_RELEASE]);
    let pre_start = format!("--pre-start={hook}");
    let flags = [
        "-d",
        "--replicas=3",
        "--network=back",
        &elsewhere,
        &pre_start,
    ];
    cluster.create(client, "web", 9000, &flags);
    cluster.wait_until(client, "the hook has inserted its row", || {
        database.migration_count() != "0"
    });

    cluster.lab.power_off(leader).unwrap();
    wait_new_leader(&cluster, leader);
    assert!(web_containers(&cluster, &survivors).is_empty());

    database.query("INSERT INTO released DEFAULT VALUES");
    cluster.wait_running(client, "web", "1", 3);
    assert_eq!(database.migration_count(), "1");

    // A failing hook leaves the old tasks as they are.
    for node in survivors {
        cluster.wait_response(node, 9000);
    }
    let before = web_containers(&cluster, &survivors);
    let loads = survivors.map(|node| start_load(node, 9000));

    let update = format!(
        "peer service update --image {} --pre-start '{}' web",
        image("2"),
        sql_hook(&["DROP TABLE no_such_table"])
    );
    let output = try_run(&cluster, client, &update);
    let text = output_text(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("\"no_such_table\" does not exist"), "{text}");

    for load in loads {
        assert_eq!(load.stop(), BTreeSet::from(["1".to_owned()]));
    }
    assert_eq!(web_containers(&cluster, &survivors), before);
    cluster.tear_down();
}

/// Returns the node on which a container runs `sleep`.
fn sleeping_node(cluster: &Cluster) -> Option<usize> {
    NODES.into_iter().find(|node| {
        let commands = cluster.docker(*node, &["ps", "--no-trunc", "--format", "{{.Command}}"]);
        commands.contains("sleep")
    })
}

#[test]
fn hook_on_lost_node_has_unknown_outcome_and_is_not_repeated() {
    let cluster = three_voters();

    // The client's node must survive, so the hook runs on another one.
    let create = format!(
        "peer service create -q --name web --constraint 'node.hostname!=node1' {}",
        busybox_image()
    );
    cluster.run(1, &create);

    let update = "peer service update --env-add RELEASE=2 --pre-start 'sleep 600' web";
    let (victim, output) = std::thread::scope(|scope| {
        let client = scope.spawn(|| try_run(&cluster, 1, update));

        cluster.wait_until(1, "the hook runs", || sleeping_node(&cluster).is_some());
        let victim = sleeping_node(&cluster).unwrap();
        cluster.lab.power_off(victim).unwrap();

        (victim, client.join().unwrap())
    });

    let text = output_text(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("outcome unknown"), "{text}");

    cluster.lab.power_on(victim).unwrap();
    cluster.wait_ready(1, NODES.len());
    cluster.wait_running(1, "web", "1", 1);

    let history = runs(&cluster, 1, "web");
    assert_eq!(history.len(), 1, "{history:?}");
    assert_eq!(history[0].state, "unknown");
    assert_eq!(sleeping_node(&cluster), None);
    cluster.tear_down();
}

/// Waits until two more runs of `tick` have succeeded.
fn wait_for_ticks(cluster: &Cluster, node: usize) {
    let successes = || count_in_state(&runs(cluster, node, "tick"), "succeeded");
    let before = successes();

    cluster.wait_until(node, "two more runs have succeeded", || {
        successes() >= before + 2
    });
}

/// Checks that the history has each instant exactly once, whether it has run or not.
fn assert_consecutive_instants(cluster: &Cluster, history: &[Run]) {
    let mut expected = None;

    for run in history {
        let seconds = cluster.run(1, &format!("date +%s -d {}", run.scheduled));
        let instant: u64 = seconds.trim().parse().unwrap();
        assert_eq!(instant, expected.unwrap_or(instant), "{history:#?}");

        expected = Some(instant + INTERVAL_SECS * (1 + run.further_instants));
    }
}

#[test]
fn schedule_accounts_for_each_instant_once_while_leaders_are_killed() {
    let cluster = three_voters();

    // All engines see the lab's directory. Each execution appends a line to this file.
    let executions = cluster.lab.config.dir.join("executions");
    std::fs::write(&executions, "").unwrap();
    let create = format!(
        "peer service create --name tick --mode replicated-job --label peer.stateless=true \
         --schedule '*/{INTERVAL_SECS} * * * * *' --mount type=bind,source={},target=/executions \
         {} sh -c 'date >>/executions'",
        executions.display(),
        busybox_image()
    );
    cluster.run(1, &create);
    wait_for_ticks(&cluster, 1);

    for _ in 0..3 {
        let leader = cluster.leader(1).unwrap();
        cluster.lab.kill_agent(leader).unwrap();
        wait_new_leader(&cluster, leader);

        cluster.lab.start_agent(leader, None).unwrap();
        cluster.wait_ready(leader, NODES.len());
        cluster.wait_voters(leader, NODES.len());
        wait_for_ticks(&cluster, next(leader));
    }

    cluster.run(1, "peer service update -d --schedule-suspend tick");
    let mut history = Vec::new();
    cluster.wait_until(1, "every run has ended", || {
        history = runs(&cluster, 1, "tick");
        count_in_state(&history, "pending") + count_in_state(&history, "running") == 0
    });
    assert_consecutive_instants(&cluster, &history);

    // A run whose agent was down for too long may or may not have executed.
    let succeeded = count_in_state(&history, "succeeded");
    let at_most = succeeded + count_in_state(&history, "unknown");
    let lines = std::fs::read_to_string(executions).unwrap();
    assert!(
        (succeeded..=at_most).contains(&lines.lines().count()),
        "{lines}\n{history:#?}"
    );
    cluster.tear_down();
}

#[test]
fn command_on_another_node_returns_status_and_output_and_reads_stdin() {
    let cluster = Cluster::shared(2);
    let create = format!(
        "peer service create -q --name web --constraint node.hostname==node2 --env COLOR=blue {}",
        busybox_image()
    );
    cluster.run(1, &create);

    // The command exits at once, so a client that attached after the start would miss its output.
    let script = "peer run web sh -c 'echo $COLOR; echo early error >&2; exit 7'";
    let output = try_run(&cluster, 1, script);
    assert_eq!(output.status.code(), Some(7), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "blue\n");
    assert!(String::from_utf8_lossy(&output.stderr).contains("early error\n"));

    // `wc` ends only if the end of the input reaches it.
    let output = try_run(&cluster, 1, "seq 100000 | peer run -i web wc -l");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "100000");

    cluster.tear_down();
}

#[test]
fn command_continues_when_agents_restart() {
    let cluster = Cluster::shared(NODES.len());
    let create = format!(
        "peer service create -q --name web --replicas 0 --constraint node.hostname==node2 {}",
        busybox_image()
    );
    cluster.run(1, &create);

    let log = cluster.lab.config.dir.join("run.log");
    let read_log = || std::fs::read_to_string(&log).unwrap_or_default();
    let script = format!(
        "peer run web sh -c 'echo first; until [ -e /tmp/end ]; do sleep 0.1; done; echo last' \
         >{} 2>&1",
        log.display()
    );

    let output = std::thread::scope(|scope| {
        let client = scope.spawn(|| try_run(&cluster, 1, &script));
        cluster.wait_until(1, "the command runs", || read_log().contains("first\n"));

        // Node 1 has the client, and node 2 has the task.
        for node in [1, 2] {
            cluster.restart_agent(node);
            cluster.wait_until(1, "the client has reconnected", || {
                read_log().matches("reconnected").count() >= node
            });
        }

        let container = cluster.wait_container(2, "web.run-1");
        cluster.try_exec(2, &container, "touch /tmp/end");
        client.join().unwrap()
    });

    let text = read_log();
    assert!(text.contains("last\n"), "{text}");
    assert!(text.contains("the command has succeeded"), "{text}");
    assert_eq!(output.status.code(), Some(125), "{text}");
    cluster.tear_down();
}
