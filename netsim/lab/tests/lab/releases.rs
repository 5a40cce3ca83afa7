//! Overlapping deploys of one stack, while a client or the leader's agent is killed.
//!
//! Each deploy has its own folder and Git commit, which identifies it in the stack's history. Its
//! containers have its name in the label `deploy`, so the engines show what really runs.

use crate::support::{Cluster, KillOnDrop, fresh_seed};
use netsim::rng::Rng;
use netsim_lab::busybox_image;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant, SystemTime};

const NODES: usize = 3;
const PAIRS: usize = 20;
/// The services of the containers of one release, sorted.
const TASKS: [&str; 4] = ["shop_db", "shop_web", "shop_web", "shop_worker"];
/// The exit status of a client that has lost its agent.
const OUTCOME_UNKNOWN: i32 = 5;

/// `NAME` stands for the deploy's name, `IMAGE` for busybox, and `PROGRAM` for the worker's
/// program. The worker is updated last, so its failure rolls back the other services.
const COMPOSE_FILE: &str = "\
name: shop
x-deploy: &deploy
  update_config: {parallelism: 0, monitor: 500ms}
  rollback_config: {parallelism: 0, monitor: 500ms}
  restart_policy: {delay: 500ms}
x-service: &service
  entrypoint: [sleep, '10000']
  stop_grace_period: 0s
  deploy: *deploy
services:
  db:
    <<: *service
    image: IMAGE
    labels: {deploy: NAME}
  web:
    <<: *service
    build: .
    depends_on: [db]
    deploy: {<<: *deploy, replicas: 2}
  worker:
    <<: *service
    image: IMAGE
    entrypoint: [PROGRAM, '10000']
    labels: {deploy: NAME}
    depends_on: [web]
";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Code {
    Working,
    /// The worker cannot start.
    Broken,
}

/// The process that is killed during a pair of deploys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// The client of the deploy at this position.
    Client(usize),
    Leader,
}

/// A folder with one commit of the stack.
struct Folder {
    name: String,
    code: Code,
    dir: PathBuf,
    commit: String,
}

impl Folder {
    fn create(cluster: &Cluster, name: String, code: Code) -> Self {
        let dir = cluster.lab.config.dir.join("deploys").join(&name);
        fs::create_dir_all(&dir).unwrap();

        let image = busybox_image();
        let program = match code {
            Code::Working => "sleep",
            Code::Broken => "/missing",
        };
        let compose_file = COMPOSE_FILE
            .replace("NAME", &name)
            .replace("IMAGE", &image)
            .replace("PROGRAM", program);
        fs::write(dir.join("compose.yaml"), compose_file).unwrap();
        let dockerfile = format!("FROM {image}\nLABEL deploy={name}\n");
        fs::write(dir.join("Dockerfile"), dockerfile).unwrap();

        let script = format!(
            "set -e; cd {}; git init -q; git add .
             git -c user.name=lab -c user.email=lab@example.com commit -qm {name}
             git rev-parse HEAD",
            dir.display()
        );
        let commit = cluster.run(1, &script).trim().to_owned();

        Self {
            name,
            code,
            dir,
            commit,
        }
    }

    /// Starts `peer deploy` on a node.
    fn deploy(self, cluster: &Cluster, node: usize) -> Deploy {
        let log_file = self.dir.with_extension("log");
        let log = File::create(&log_file).unwrap();

        let command = ["peer", "deploy"].map(str::to_owned);
        let mut process = cluster.lab.command(node, &command);
        process.current_dir(&self.dir).stdin(Stdio::null());
        process.stdout(log.try_clone().unwrap()).stderr(log);

        Deploy {
            folder: self,
            client: KillOnDrop(process.spawn().unwrap()),
            log_file,
        }
    }
}

/// One run of `peer deploy`.
struct Deploy {
    folder: Folder,
    client: KillOnDrop,
    log_file: PathBuf,
}

impl Deploy {
    fn has_exited(&mut self) -> bool {
        self.client.0.try_wait().unwrap().is_some()
    }

    /// Waits until the cluster has accepted the release, or the client has exited.
    fn wait_submitted(&mut self, cluster: &Cluster) {
        cluster.wait_until(1, "the client submits its release", || {
            self.has_exited() || self.release_in(&history(cluster, 1)).is_some()
        });
    }

    /// Waits for the client, which has its own timeout. Prints its output for a failed test.
    fn wait_exit(&mut self) -> ExitStatus {
        let status = self.client.0.wait().unwrap();

        let output = fs::read_to_string(&self.log_file).unwrap();
        eprintln!("Deploy {} ended with {status}:\n{output}", self.folder.name);
        status
    }

    /// Returns the deploy's release. Panics if it has several.
    fn release_in<'a>(&self, history: &'a [Release]) -> Option<&'a Release> {
        let mut releases = history.iter().filter(|it| it.commit == self.folder.commit);
        let release = releases.next();
        assert_eq!(releases.next(), None, "{history:#?}");
        release
    }
}

/// One row of `peer stack history`.
#[derive(Debug, PartialEq, Eq)]
struct Release {
    commit: String,
    state: String,
}

impl Release {
    fn is_active(&self) -> bool {
        matches!(self.state.as_str(), "waiting" | "running" | "rolling_back")
    }

    fn has_succeeded(&self) -> bool {
        self.state == "succeeded"
    }
}

/// Returns the releases, oldest first. The list is empty if the node does not respond.
fn history(cluster: &Cluster, node: usize) -> Vec<Release> {
    let format = "{{.Commit}} {{.State}}";
    let output = cluster.try_peer(node, &["stack", "history", "--format", format, "shop"]);

    let mut releases = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let (commit, state) = line.split_once(' ').unwrap();
        releases.push(Release {
            commit: commit.to_owned(),
            state: state.to_owned(),
        });
    }
    releases
}

/// Waits until no release is active and all nodes report the same history. Returns it.
fn wait_final_history(cluster: &Cluster) -> Vec<Release> {
    let mut releases = Vec::new();
    cluster.wait_until(1, "all nodes report that the releases have ended", || {
        releases = history(cluster, 1);
        if releases.is_empty() || releases.iter().any(Release::is_active) {
            return false;
        }
        (2..=NODES).all(|node| history(cluster, node) == releases)
    });
    releases
}

/// Waits until the engines run all containers of one deploy, and no other task.
fn wait_only_containers_of(cluster: &Cluster, name: &str) {
    let expected = TASKS.map(|service| format!("{service} {name}"));
    let format = r#"{{.Label "com.docker.swarm.service.name"}} {{.Label "deploy"}}"#;
    let args = ["ps", "--filter", "label=deploy", "--format", format];

    cluster.wait_until(1, &format!("the engines run only deploy {name}"), || {
        let tables = Vec::from_iter((1..=NODES).map(|node| cluster.docker(node, &args)));
        let mut running = Vec::from_iter(tables.iter().flat_map(|table| table.lines()));
        running.sort_unstable();
        running == expected
    });
}

/// Returns true if, at some moment, each service ran all of its containers from one deploy. The
/// engines' events show that even after the next release has replaced those containers.
fn has_run_completely(cluster: &Cluster, name: &str) -> bool {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let script = format!(
        "docker events --since 1 --until {now:.3} -f label=deploy={name} -f event=start \
         -f event=die --format '{{{{.TimeNano}}}} {{{{.Action}}}} \
         {{{{index .Actor.Attributes \"com.docker.swarm.service.name\"}}}}'"
    );

    // All engines share one clock, and the times have the same number of digits.
    let tables = Vec::from_iter((1..=NODES).map(|node| cluster.run(node, &script)));
    let mut events = Vec::from_iter(tables.iter().flat_map(|table| table.lines()));
    events.sort_unstable();

    let mut missing = BTreeMap::<&str, i32>::new();
    for service in TASKS {
        *missing.entry(service).or_default() += 1;
    }
    for event in events {
        let service = event.rsplit(' ').next().unwrap();
        let change = if event.contains(" start ") { -1 } else { 1 };
        *missing.entry(service).or_default() += change;

        if missing.values().all(|count| *count <= 0) {
            return true;
        }
    }
    false
}

/// Kills the leader's agent, and starts it again once the other nodes have elected a leader.
fn kill_leader(cluster: &Cluster, leader: usize) {
    cluster.lab.kill_agent(leader).unwrap();

    let other = 1 + leader % NODES;
    cluster.wait_until(other, "another node is the leader", || {
        cluster.leader(other).is_some_and(|node| node != leader)
    });

    cluster.lab.start_agent(leader, None).unwrap();
}

/// Asserts that a deploy's exit status agrees with its release and with the engines.
fn assert_status_is_true(
    cluster: &Cluster,
    deploy: &Deploy,
    status: ExitStatus,
    history: &[Release],
    victim: Victim,
) {
    let name = &deploy.folder.name;
    let release = deploy.release_in(history);
    let has_succeeded = release.is_some_and(Release::has_succeeded);

    match status.code() {
        Some(0) => assert!(has_succeeded, "{name}: {release:?}"),
        Some(OUTCOME_UNKNOWN) => assert_eq!(victim, Victim::Leader, "{name}"),
        Some(_) => assert!(!has_succeeded, "{name}: {status}"),
        None => assert_ne!(victim, Victim::Leader, "{name}: {status}"),
    }

    // An accepted release survives both kinds of kills, so only its code determines its outcome.
    if release.is_some() {
        let should_succeed = deploy.folder.code == Code::Working;
        assert_eq!(has_succeeded, should_succeed, "{name}: {release:?}");
    }
    if has_succeeded {
        assert!(has_run_completely(cluster, name), "{name}");
    }
}

/// Delays the next step of a pair by a random time.
fn pause(rng: &mut Rng, max_millis: u64) {
    std::thread::sleep(Duration::from_millis(rng.below(max_millis)));
}

/// Runs and checks one pair of deploys. Returns the name of the later one that has succeeded.
fn run_pair(cluster: &Cluster, pair: usize, rng: &mut Rng) -> Option<String> {
    let started_at = Instant::now();
    let leader = cluster.leader(1).expect("the cluster should have a leader");
    let victim = if rng.permille(500) {
        Victim::Leader
    } else {
        Victim::Client(rng.index(2))
    };
    let [first, second] = ["a", "b"].map(|letter| {
        let code = if rng.permille(200) {
            Code::Broken
        } else {
            Code::Working
        };
        Folder::create(cluster, format!("r{pair}{letter}"), code)
    });

    // The second client either races with the first, or starts during its release.
    let mut first = first.deploy(cluster, 1 + rng.index(NODES));
    if rng.permille(500) {
        first.wait_submitted(cluster);
    }
    let second = second.deploy(cluster, 1 + rng.index(NODES));
    let mut deploys = [first, second];

    // The kill follows the submission of none, one or both of the releases.
    for deploy in &mut deploys[..rng.index(5).min(2)] {
        deploy.wait_submitted(cluster);
    }
    pause(rng, 2_000);
    let releases = history(cluster, leader);
    let active = releases.iter().filter(|it| it.is_active()).count();
    match victim {
        Victim::Client(position) => deploys[position].client.0.kill().unwrap(),
        Victim::Leader => kill_leader(cluster, leader),
    }

    let statuses = deploys.each_mut().map(Deploy::wait_exit);
    cluster.wait_ready(1, NODES);
    let history = wait_final_history(cluster);

    let mut summary = format!("Pair {pair}: killed {victim:?} with {active} active releases");
    for (deploy, status) in deploys.iter().zip(statuses) {
        assert_status_is_true(cluster, deploy, status, &history, victim);

        let state = deploy.release_in(&history).map_or("none", |it| &it.state);
        summary += &format!("; {:?}, {status}, release {state}", deploy.folder.code);
    }
    println!("{summary}; {:.0?}", started_at.elapsed());

    let last = history.iter().rfind(|release| release.has_succeeded())?;
    let deploy = deploys.iter().find(|it| it.folder.commit == last.commit)?;
    Some(deploy.folder.name.clone())
}

#[test]
fn overlapping_deploys_with_kills_end_on_one_release_with_true_exit_statuses() {
    let mut rng = Rng::for_purpose(fresh_seed(), "overlapping deploys");
    let cluster = Cluster::own(NODES);
    cluster.wait_voters(1, NODES);

    let mut current = "first".to_owned();
    let folder = Folder::create(&cluster, current.clone(), Code::Working);
    assert!(folder.deploy(&cluster, 1).wait_exit().success());

    for pair in 1..=PAIRS {
        if let Some(name) = run_pair(&cluster, pair, &mut rng) {
            current = name;
        }
        wait_only_containers_of(&cluster, &current);
    }

    cluster.tear_down();
}
