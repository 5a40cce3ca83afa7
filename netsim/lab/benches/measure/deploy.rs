//! Benchmark of `peer deploy` on three nodes, with default settings.
//!
//! Its baselines are `docker compose up` on the engine that builds, and `docker save` from there.

use crate::{Rounds, Target, run_on, time_on};
use anyhow::Result;
use netsim_lab::bench::median_and_range;
use netsim_lab::bench::results::Table;
use netsim_lab::load::scenarios::wait_ready;
use netsim_lab::{ImageStore, Lab};

/// The node that builds the image. It leaves the cluster, so that it acts as a laptop.
const BUILDER: usize = 1;
const SERVERS: [usize; 3] = [2, 3, 4];
const LARGE_MEBIBYTES: usize = 1_000;

const COMPOSE_FILE: &str = "
services:
  web:
    build: .
    ports: ['$PORT:5000']
    healthcheck: {test: [CMD, /greeter, --check], interval: $INTERVAL}
    deploy: {replicas: $REPLICAS}
";

/// The seconds of peer and of its baseline in one round.
struct Round {
    peer: f64,
    baseline: f64,
}

/// Runs the benchmark in a new lab.
pub fn run(target: &Target, rounds: Rounds) -> Result<()> {
    let mut lab = Lab::up(target.lab_config(1 + SERVERS.len()))?;
    wait_ready(&lab, BUILDER)?;
    lab.peer_ok(BUILDER, &["leave"])?;

    let title = match lab.image_store(BUILDER)? {
        ImageStore::Classic => "Deploying: classic image store",
        ImageStore::Containerd => "Deploying: containerd image store",
    };
    let columns = ["Deploy", "peer (s)", "Baseline", "Baseline (s)", "Ratio"];
    let mut table = Table::new(title, &columns);
    let mut add_row = |case: &str, baseline: &str, results: &[Round]| {
        let column = |value: fn(&Round) -> f64, decimals| {
            median_and_range(results.iter().map(value), decimals)
        };
        table.rows.push(vec![
            case.to_owned(),
            column(|round| round.peer, 1),
            baseline.to_owned(),
            column(|round| round.baseline, 1),
            column(|round| round.peer / round.baseline, 2),
        ]);
    };

    let mut small = Project::create(&lab, "small", 9001, 0)?;
    small.deploy("1s")?;
    small.compose("1s")?;
    for interval in ["30s", "1s"] {
        let results = repeat(rounds, || {
            Ok(Round {
                peer: small.deploy(interval)?,
                baseline: small.compose(interval)?,
            })
        })?;
        add_row(
            &format!("One line, checks every {interval}"),
            "Compose",
            &results,
        );
    }

    let mut large = Project::create(&lab, "large", 9002, LARGE_MEBIBYTES)?;
    let first = Round {
        baseline: large.copy_to_all()?,
        peer: large.deploy("1s")?,
    };
    add_row(
        "The first of 1 GB",
        "`docker save` into three `docker load`",
        &[first],
    );

    let results = repeat(rounds, || {
        Ok(Round {
            peer: large.deploy("1s")?,
            baseline: small.deploy("1s")?,
        })
    })?;
    add_row("One line on 1 GB", "The small image", &results);

    lab.down()?;
    target.store(vec![table])
}

fn repeat(rounds: Rounds, mut measure: impl FnMut() -> Result<Round>) -> Result<Vec<Round>> {
    (0..rounds.count).map(|_| measure()).collect()
}

struct Project<'a> {
    lab: &'a Lab,
    name: &'static str,
    port: u16,
    /// The number in the line that changes. No two builds share one, so none is cached.
    version: usize,
}

impl<'a> Project<'a> {
    /// Creates the folder and the base image. Its hexadecimal digits compress about as well as
    /// programs do.
    fn create(lab: &'a Lab, name: &'static str, port: u16, mebibytes: usize) -> Result<Self> {
        let dir = lab.config.dir.join(name);
        std::fs::create_dir(&dir)?;
        std::fs::write(dir.join("compose.yaml"), COMPOSE_FILE)?;

        let script = format!(
            "cd {}; cp ../image/greeter .
            head -c {}M /dev/urandom | basenc --base16 --wrap=0 >data
            tar -c greeter data | docker import - {name}-base:1
            rm greeter data
            printf 'FROM {name}-base:1\\nCOPY version /\\nENTRYPOINT [\"/greeter\", \"1\"]' >Dockerfile",
            dir.display(),
            mebibytes / 2
        );
        run_on(lab, BUILDER, &script)?;

        let version = 0;
        Ok(Self {
            lab,
            name,
            port,
            version,
        })
    }

    fn deploy(&mut self, interval: &str) -> Result<f64> {
        let socket = self.lab.socket(SERVERS[0]);
        let replicas = SERVERS.len();
        let command = format!(
            "REPLICAS={replicas} peer -H unix://{} deploy",
            socket.display()
        );
        self.time_change(interval, &command)
    }

    fn compose(&mut self, interval: &str) -> Result<f64> {
        self.time_change(interval, "REPLICAS=1 docker-compose up --build --wait")
    }

    /// Changes one line, and times `command`. Both build with the classic builder, which needs no
    /// plugin.
    fn time_change(&mut self, interval: &str, command: &str) -> Result<f64> {
        self.version += 1;

        let script = format!(
            "cd {}; echo {} >version
            export DOCKER_BUILDKIT=0 PORT={} INTERVAL={interval}
            {command}",
            self.lab.config.dir.join(self.name).display(),
            self.version,
            self.port
        );
        time_on(self.lab, BUILDER, &script)
    }

    /// Times the copy of the base image to all servers at once, and removes it from them again.
    fn copy_to_all(&self) -> Result<f64> {
        let image = format!("{}-base:1", self.name);
        let dir = self.lab.config.dir.display();
        let on_each = |command: &str| {
            let sockets = SERVERS.map(|node| self.lab.engine_socket(node));
            let commands = SERVERS.iter().zip(sockets).map(|(node, socket)| {
                format!(
                    "PIPE={dir}/pipe{node}; export DOCKER_HOST=unix://{}; {command}\n",
                    socket.display()
                )
            });
            String::from_iter(commands)
        };

        run_on(self.lab, BUILDER, &on_each("mkfifo $PIPE"))?;
        let copy = format!(
            "docker save {image} | tee {dir}/pipe? >/dev/null &\n{}wait",
            on_each("docker load <$PIPE &")
        );
        let seconds = time_on(self.lab, BUILDER, &copy)?;

        // This also fails if a load has.
        run_on(self.lab, BUILDER, &on_each(&format!("docker rmi {image}")))?;
        Ok(seconds)
    }
}
