//! Migrates a real Swarm of three nodes to peer, with the example stack and rows in PostgreSQL.
//!
//! Swarm's virtual IPs and ingress ports need IPVS, which a test machine may lack. The stack
//! therefore uses DNS round robin and a host-mode port.

use crate::examples::{EXAMPLES, build_images, image_variables};
use crate::support::{Cluster, KillOnDrop, TIMEOUT, get};
use netsim_lab::{address, busybox_image, example_images, http, image};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const IMAGES: [&str; 4] = ["nginx", "python", "postgres", "redis"];
const NODES: [usize; 3] = [1, 2, 3];
const PASSWORD: &str = "pw-8c1f03b2";
/// Generous, because the machine may be busy. The test prints the measured time.
const MAX_DOWNTIME: Duration = Duration::from_secs(60);

const OVERRIDES: &str = r#"
version: "3.8"
services:
  proxy:
    ports: [{published: 8080, target: 80, mode: host}]
    deploy: {endpoint_mode: dnsrr}
  web:
    # The stand-in image commits asynchronously, so it loses acknowledged rows when it is killed.
    environment: {PGOPTIONS: -c synchronous_commit=on}
    deploy: {endpoint_mode: dnsrr, replicas: 2}
  db: {deploy: {endpoint_mode: dnsrr}}
  cache: {deploy: {endpoint_mode: dnsrr}}
"#;

/// Both clusters on the same machines. Nodes 1 and 2 are Swarm's managers.
struct Machines(Cluster);

impl Machines {
    fn engine(&self, node: usize) -> String {
        format!("unix://{}", self.0.lab.engine_socket(node).display())
    }

    /// Runs a script in which `docker` is connected to the node's engine.
    #[track_caller]
    fn on_engine(&self, node: usize, script: &str) -> String {
        self.0.run(node, &format!("set -e; {script}"))
    }

    /// Runs a script in which `docker` is connected to the agent of node 1.
    #[track_caller]
    fn on_agent(&self, script: &str) -> String {
        self.0.run(
            1,
            &format!("set -e; export DOCKER_HOST=$PEER_HOST; {script}"),
        )
    }

    fn migrate_command(&self, node: usize, args: &str) -> Command {
        let mut command = Command::new(self.0.lab.config.peer.as_ref().unwrap());
        command
            .env("PEER_HOST", self.0.lab.socket(node))
            .arg("migrate")
            .args(args.split_whitespace());
        command.args(["--yes", "--swarm", &self.engine(node)]);
        command
    }

    /// Runs `peer migrate`, checks whether it succeeds, and returns all its output.
    #[track_caller]
    fn migrate(&self, node: usize, args: &str, succeeds: bool) -> String {
        let started = Instant::now();
        let output = self.migrate_command(node, args).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        eprintln!("$ peer migrate {args} ({:.1?})\n{text}", started.elapsed());
        assert_eq!(output.status.success(), succeeds, "{}", self.describe());
        assert!(!text.contains(PASSWORD));
        text
    }

    fn describe(&self) -> String {
        let tasks = "for s in $(docker service ls -q); do docker service ps --no-trunc $s; done";
        format!(
            "Swarm:\n{}\npeer:\n{}\n{}",
            self.on_engine(1, tasks),
            self.on_agent(tasks),
            self.0.log_tails()
        )
    }

    /// Returns the specs of Swarm's services and nodes.
    fn swarm_specs(&self) -> BTreeSet<String> {
        let script = "for kind in service node; do docker $kind inspect \
                      -f '{{json .Spec}}' $(docker $kind ls -q); done";
        self.on_engine(1, script)
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// Returns the running tasks with local data as `NAME NODE`, from Swarm or from peer.
    fn placement(&self, on_swarm: bool) -> BTreeSet<String> {
        let script = "docker service ps -f desired-state=running \
                      --format '{{.Name}} {{.Node}}' shop_db shop_cache shards";
        let table = if on_swarm {
            self.on_engine(1, script)
        } else {
            self.on_agent(script)
        };
        table.lines().map(str::to_owned).collect()
    }

    /// Returns the node and the id of the only running container of a service, in either cluster.
    #[track_caller]
    fn only_container(&self, service: &str) -> (usize, String) {
        let list = |node| {
            self.on_engine(
                node,
                &format!("docker ps -qf label=com.docker.swarm.service.name={service}"),
            )
        };
        let on_node = |node| Vec::from_iter(list(node).lines().map(|id| (node, id.to_owned())));
        let mut found = Vec::from_iter(NODES.into_iter().flat_map(on_node));
        assert_eq!(found.len(), 1, "{service}: {found:?}");
        found.remove(0)
    }

    /// Checks that PostgreSQL has a row for every acknowledged visit.
    #[track_caller]
    fn assert_rows(&self, visitor: &Visitor) {
        let visits = visitor.visits();
        let (node, db) = self.only_container("shop_db");
        let rows = self.on_engine(
            node,
            &format!("docker exec {db} psql -U postgres -Atc 'SELECT id FROM visits'"),
        );
        let rows: BTreeSet<u64> = rows.lines().map(|id| id.parse().unwrap()).collect();

        assert!(
            visits.is_sorted_by(|a, b| a.row_id < b.row_id),
            "an id was used twice: the database was replaced"
        );
        let missing = Vec::from_iter(visits.iter().filter(|visit| !rows.contains(&visit.row_id)));
        assert!(
            missing.is_empty(),
            "rows are missing at {:?}: {missing:?}",
            Instant::now()
        );
        eprintln!("all {} acknowledged rows are present", visits.len());
    }

    /// Runs `step`, and returns the longest time without a successful visit.
    fn downtime(&self, visitor: &Visitor, step: impl FnOnce()) -> Duration {
        let wait_for_visits = || {
            let before = visitor.visits().len();
            let waited = netsim_lab::wait_until("the stack responds", TIMEOUT, || {
                visitor.visits().len() > before + 5
            });
            waited.unwrap_or_else(|error| panic!("{error}\n{}", self.describe()));
        };

        wait_for_visits();
        let first = visitor.visits().len() - 1;
        step();
        wait_for_visits();
        self.assert_rows(visitor);
        visitor.visits()[first..]
            .windows(2)
            .map(|pair| pair[1].at - pair[0].at)
            .max()
            .unwrap()
    }
}

/// A request that the stack has acknowledged.
#[derive(Debug, Clone)]
struct Visit {
    at: Instant,
    /// The id of the row that the request has added to PostgreSQL.
    row_id: u64,
}

/// A client that keeps visiting the stack, through each node in turn.
struct Visitor {
    visits: Arc<Mutex<Vec<Visit>>>,
    stop: Arc<AtomicBool>,
}

impl Visitor {
    fn start() -> Self {
        let visitor = Self {
            visits: Arc::default(),
            stop: Arc::default(),
        };
        let visits = visitor.visits.clone();
        let stop = visitor.stop.clone();
        std::thread::spawn(move || {
            for node in NODES
                .into_iter()
                .cycle()
                .take_while(|_| !stop.load(Ordering::Relaxed))
            {
                let target = SocketAddr::new(address(node).parse().unwrap(), 8_080);
                let body = http::get(target, Duration::from_secs(1)).unwrap_or_default();
                let id = body
                    .split_once("visit ")
                    .and_then(|(_, rest)| rest.split(',').next()?.parse().ok());
                if let Some(row_id) = id {
                    visits.lock().unwrap().push(Visit {
                        at: Instant::now(),
                        row_id,
                    });
                }

                // This limits the request rate.
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        visitor
    }

    fn visits(&self) -> Vec<Visit> {
        self.visits.lock().unwrap().clone()
    }
}

impl Drop for Visitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn deploy_on_swarm(machines: &Machines) {
    let lab = &machines.0.lab;
    example_images::import(lab, &NODES, &["nginx", "python"]).unwrap();
    // Two nodes can run the databases, so only the migration keeps them with their data.
    example_images::import(lab, &[2, 3], &["postgres", "redis"]).unwrap();

    machines.on_engine(
        1,
        &format!("docker swarm init --advertise-addr {}", address(1)),
    );
    for (node, role) in [(2, "manager"), (3, "worker")] {
        let token = machines.on_engine(1, &format!("docker swarm join-token -q {role}"));
        machines.on_engine(
            node,
            &format!(
                "docker swarm join --token {} {}:2377",
                token.trim(),
                address(1)
            ),
        );
    }

    let overrides = lab.config.dir.join("overrides.yml");
    std::fs::write(&overrides, OVERRIDES).unwrap();
    let variables = image_variables(&IMAGES);
    let busybox = busybox_image();
    let create = "docker service create -d --stop-signal SIGKILL --name";
    let script = format!(
        "docker node update --label-add data=true node2
         docker node update --label-add data=true node3
         echo {PASSWORD} | docker secret create db_password -
         printf 'a\\0\\377\\n\\n' | docker secret create binary -
         {variables} docker stack deploy --resolve-image never \
             -c {EXAMPLES}/three-tier/stack.yml -c {} shop
         {create} shards --replicas 3 --constraint node.role==manager \
             --mount 'src=shard{{{{.Task.Slot}}}},dst=/d' {busybox}
         {create} probe --mode global --constraint node.role==worker \
             --network host --secret binary {busybox}
         {create} hello --replicas 2 \
             --constraint node.id==$(docker info -f '{{{{.Swarm.NodeID}}}}') -p 5000 {busybox}",
        overrides.display()
    );
    machines.on_engine(1, &script);

    machines.0.wait_until(1, "Swarm runs all tasks", || {
        let replicas = machines.on_engine(1, "docker service ls --format '{{.Replicas}}'");
        replicas.lines().all(|line| {
            line.split_once('/')
                .is_some_and(|(running, all)| running == all && all != "0")
        })
    });
}

#[test]
fn swarm_migrates_with_its_data_and_survives_failure_kill_and_revert() {
    build_images(&IMAGES);
    let cluster = Cluster::own(3);
    let machines = Machines(cluster);
    let cluster = &machines.0;
    deploy_on_swarm(&machines);

    let specs = machines.swarm_specs();
    let placement = machines.placement(true);
    let visitor = Visitor::start();
    let peer_objects = || {
        cluster.run(
            1,
            "for kind in service secret config; do peer $kind ls -q; done",
        )
    };

    let plan = machines.migrate(1, "--dry-run", true);
    let db_node = machines.only_container("shop_db").0;
    assert!(plan.contains(&format!("volume shop_db stays on node{db_node}")));
    assert_eq!(
        (machines.swarm_specs(), peer_objects()),
        (specs.clone(), String::new())
    );

    // peer must not start on a volume that another container uses. The failed move is reverted.
    let shard = placement
        .iter()
        .find_map(|task| task.strip_prefix("shards.1 node"))
        .unwrap()
        .parse()
        .unwrap();
    machines.on_engine(
        shard,
        &format!("docker run -d --name user -v shard1:/d {}", image("1")),
    );
    assert!(
        machines
            .migrate(1, "shards", false)
            .contains("still uses the volume shard1")
    );
    machines.on_engine(shard, "docker rm -f user");
    assert_eq!(
        (machines.swarm_specs(), machines.placement(true)),
        (specs.clone(), placement.clone())
    );

    // The command is killed while the stack is stopped, and another manager resumes.
    machines.downtime(&visitor, || {
        let mut command = KillOnDrop(machines.migrate_command(1, "shop").spawn().unwrap());
        cluster.wait_until(1, "the database is stopped in Swarm", || {
            assert!(
                command.0.try_wait().unwrap().is_none(),
                "the command has ended"
            );
            machines.on_engine(
                1,
                "docker service inspect -f '{{.Spec.Mode.Replicated.Replicas}}' shop_db",
            ) == "0\n"
        });

        assert!(
            machines
                .migrate(1, "revert", false)
                .contains("another peer migrate command")
        );
        drop(command);

        // The next command takes over the lock of the killed one, and releases it.
        let locks = || machines.on_engine(2, "docker config ls -q -f name=peer-migrate-lock");
        assert_ne!(locks(), "");
        assert!(
            machines
                .migrate(2, "finalize", false)
                .contains("not completely moved")
        );
        assert_eq!(locks(), "");
        assert!(machines.migrate(2, "", true).contains("Resume shop"));
    });

    assert_eq!(machines.placement(false), placement);
    assert!(
        cluster
            .wait_response(3, 30_000)
            .starts_with("Hello from greeter")
    );

    let (node, probe) = machines.only_container("probe");
    let secret = machines.on_engine(
        node,
        &format!("docker exec {probe} base64 /run/secrets/binary"),
    );
    assert_eq!((node, secret.trim()), (3, "YQD/Cgo="));

    // A revert does not start Swarm's database while another service can use its volume.
    cluster.run(
        1,
        &format!(
            "peer service create -d --name other --replicas 0 --mount src=shop_db,dst=/d \
             --label peer.volume.owner=shop {}",
            image("1")
        ),
    );
    assert!(
        machines
            .migrate(1, "revert shop", false)
            .contains("also mounts the volume shop_db")
    );
    cluster.peer(1, &["service", "rm", "other"]);

    // The revert follows a volume that has moved in the meantime.
    let other_node = 5 - db_node;
    cluster.peer(
        1,
        &["volume", "move", "shop_db", &format!("node{other_node}")],
    );
    let revert = machines.downtime(&visitor, || drop(machines.migrate(1, "revert", true)));
    let moved = |task: &String| {
        task.replace(
            &format!("db.1 node{db_node}"),
            &format!("db.1 node{other_node}"),
        )
    };
    let placement = BTreeSet::from_iter(placement.iter().map(moved));
    assert_eq!(
        (machines.swarm_specs(), machines.placement(true)),
        (specs, placement.clone())
    );
    assert_eq!(cluster.peer(1, &["service", "ls", "-q"]), "");

    let downtime = machines.downtime(&visitor, || drop(machines.migrate(1, "", true)));
    eprintln!("DOWNTIME of port 8080: {downtime:.1?} for the move, {revert:.1?} for the revert");
    assert!(downtime < MAX_DOWNTIME);
    assert_eq!(machines.placement(false), placement);

    // A standalone container joins peer's network, although Swarm has one of the same name.
    machines.on_engine(1, "docker network create -d overlay tools");
    cluster.peer(1, &["network", "create", "--attachable", "tools"]);
    machines.on_agent(&format!(
        "docker run -d --name tool --network tools {}",
        image("1")
    ));

    let networks =
        "docker inspect -f '{{range $name, $n := .NetworkSettings.Networks}}{{$name}}{{end}}' tool";
    assert_eq!(machines.on_engine(1, networks), "tools.peer\n");
    assert_eq!(
        machines.on_agent("docker network ls --format '{{.Name}}' -f name=tools"),
        "tools\n"
    );

    // Removing Swarm does not disturb peer's containers.
    let db = machines.only_container("shop_db");
    machines.downtime(&visitor, || {
        machines.migrate(2, "finalize", true);
        assert_eq!(
            machines.on_engine(
                1,
                "docker service ls -q; docker images -q peer-migrate-secrets"
            ),
            ""
        );
        assert!(
            machines
                .migrate(1, "revert", true)
                .contains("nothing to revert")
        );
        for node in [3, 2, 1] {
            machines.on_engine(node, "docker swarm leave --force");
        }
    });
    assert_eq!(machines.only_container("shop_db"), db);
    assert!(get(1, 30_000).is_ok());

    let logs = format!(
        "grep -l {PASSWORD} {}/*/*.log || true",
        cluster.lab.config.dir.display()
    );
    assert_eq!(cluster.run(1, &logs), "");
    drop(visitor);
    machines.0.tear_down();
}
