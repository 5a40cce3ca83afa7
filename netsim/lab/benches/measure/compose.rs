//! Benchmark of `peer deploy` on three nodes against `docker compose up` on one engine.
//!
//! Both build the same project on the same engine, and wait for the same health check.

use crate::deploy::{
    BUILDER, SERVERS, create_project, greetings, start_lab, time_until, write_version,
};
use crate::{Rounds, Target, run_on, time_on};
use anyhow::Result;
use netsim_lab::Lab;
use netsim_lab::bench::median_and_range;
use netsim_lab::bench::results::Table;
use std::time::Instant;

const COMPOSE_FILE: &str = "
services:
  web:
    build: .
    image: layered:1
    ports: ['9000:5000']
    healthcheck: {test: [CMD, /greeter, --check], interval: 1s}
    deploy: {replicas: $REPLICAS, update_config: {parallelism: $PARALLELISM}}
";
/// The classic builder needs no plugin.
const BUILDER_CHOICE: &str = "export DOCKER_BUILDKIT=0";
const COLUMNS: [&str; 7] = [
    "Replicas at a time",
    "Compose (s)",
    "Live on three nodes (s)",
    "Live / Compose",
    "`peer deploy` exits (s)",
    "Unchanged deploy (s)",
    "Unchanged / cached build",
];

/// The durations in one round, in seconds.
struct Round {
    compose: f64,
    live: f64,
    exit: f64,
    unchanged: f64,
    cached_build: f64,
}

/// Runs the benchmark in a new lab.
pub fn run(target: &Target, rounds: Rounds) -> Result<()> {
    let mut lab = start_lab(target)?;
    let folder = create_project(&lab, COMPOSE_FILE)?;
    let mut project = Project {
        lab: &lab,
        folder,
        version: 0,
    };
    let mut table = Table::new("Deploying against Compose", &COLUMNS);

    // The first round creates the containers and sends the base image.
    project.measure(1)?;

    for parallelism in [1, SERVERS.len()] {
        let results = (0..rounds.count).map(|_| project.measure(parallelism));
        let results = results.collect::<Result<Vec<_>>>()?;

        let column = |value: fn(&Round) -> f64| median_and_range(results.iter().map(value), 2);
        table.rows.push(vec![
            parallelism.to_string(),
            column(|round| round.compose),
            column(|round| round.live),
            column(|round| round.live / round.compose),
            column(|round| round.exit),
            column(|round| round.unchanged),
            column(|round| round.unchanged / round.cached_build),
        ]);
    }

    lab.down()?;
    target.store(vec![table])
}

struct Project<'a> {
    lab: &'a Lab,
    folder: String,
    /// The number in the line that changes. No two builds share one, so none is cached.
    version: usize,
}

impl Project<'_> {
    fn measure(&mut self, parallelism: usize) -> Result<Round> {
        let lab = self.lab;
        let prelude = format!(
            "cd {}; {BUILDER_CHOICE} PARALLELISM={parallelism}",
            self.folder
        );
        let up = format!("{prelude}; REPLICAS=1 docker-compose up --build --wait");
        let build = format!("{prelude}; docker build -q -t layered:1 .");
        let deploy = format!(
            "{prelude}; REPLICAS={} peer -H unix://{} deploy",
            SERVERS.len(),
            lab.socket(SERVERS[0]).display()
        );

        self.change_line()?;
        let compose = time_on(lab, BUILDER, &up)?;

        self.change_line()?;
        let started_at = Instant::now();
        let live = time_until(lab, &deploy, || {
            greetings(self.version).all(|is_new| is_new)
        })?;

        Ok(Round {
            compose,
            live,
            exit: started_at.elapsed().as_secs_f64(),
            unchanged: time_on(lab, BUILDER, &deploy)?,
            cached_build: time_on(lab, BUILDER, &build)?,
        })
    }

    fn change_line(&mut self) -> Result<()> {
        self.version += 1;
        let script = write_version(&self.folder, self.version);
        run_on(self.lab, BUILDER, &script)?;
        Ok(())
    }
}
