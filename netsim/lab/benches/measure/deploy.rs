//! Benchmark of the deploy of a small change to a large image.
//!
//! The baseline is one `docker save` of the image, without which no engine gives out a layer.

use crate::{Rounds, Target, run_on, time_on};
use anyhow::{Result, anyhow};
use netsim_lab::bench::median_and_range;
use netsim_lab::bench::results::Table;
use netsim_lab::load::scenarios::wait_ready;
use netsim_lab::{ImageStore, Lab, address, http, wait_until};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The node that builds the image. It leaves the cluster, so that it acts as a laptop.
pub const BUILDER: usize = 1;
pub const SERVERS: [usize; 3] = [2, 3, 4];
const TIMEOUT: Duration = Duration::from_secs(120);
const COMPOSE_FILE: &str = "services: {web: {build: ., image: 'layered:1', ports: ['9000:5000'], \
                            deploy: {replicas: 3, update_config: {order: start-first, monitor: 1s}}}}";

/// The durations in one round, in seconds.
struct Round {
    first_response: f64,
    export: f64,
}

/// Runs the benchmark in a new lab.
pub fn run(target: &Target, rounds: Rounds) -> Result<()> {
    let mut lab = start_lab(target)?;
    let project = create_project(&lab, COMPOSE_FILE)?;
    let deploy = format!(
        "peer -H unix://{} deploy --no-build -c {project}/compose.yaml",
        lab.socket(SERVERS[0]).display()
    );
    build(&lab, &project, 0)?;
    run_on(&lab, BUILDER, &deploy)?;

    let mut results = Vec::new();
    for version in 1..=rounds.count {
        build(&lab, &project, version)?;
        results.push(Round {
            first_response: time_until(&lab, &deploy, || greetings(version).any(|is_new| is_new))?,
            export: time_on(&lab, BUILDER, "docker save layered:1 >/dev/null")?,
        });
    }

    let title = match lab.image_store(BUILDER)? {
        ImageStore::Classic => "Deploying a small change: classic image store",
        ImageStore::Containerd => "Deploying a small change: containerd image store",
    };
    lab.down()?;

    let column = |value: fn(&Round) -> f64| median_and_range(results.iter().map(value), 1);
    let mut table = Table::new(title, &["First response (s)", "`docker save` (s)", "Ratio"]);
    table.rows.push(vec![
        column(|round| round.first_response),
        column(|round| round.export),
        column(|round| round.first_response / round.export),
    ]);
    target.store(vec![table])
}

/// Starts the servers and the builder.
pub fn start_lab(target: &Target) -> Result<Lab> {
    let lab = Lab::up(target.lab_config(1 + SERVERS.len()))?;
    wait_ready(&lab, BUILDER)?;
    lab.peer_ok(BUILDER, &["leave"])?;
    Ok(lab)
}

/// Creates the project and its base image, which does not compress. Returns its directory.
pub fn create_project(lab: &Lab, compose_file: &str) -> Result<String> {
    let project = format!("{}/layered", lab.config.dir.display());
    let script = format!(
        "mkdir {project}; cd {project}; cp ../image/greeter .
         head -c 100M /dev/urandom >random-data
         tar -c greeter random-data | docker import - base:1
         rm greeter random-data"
    );
    run_on(lab, BUILDER, &script)?;

    std::fs::write(format!("{project}/compose.yaml"), compose_file)?;
    Ok(project)
}

/// Returns a script that enters the project and sets its version, which is one small layer.
pub fn write_version(project: &str, version: usize) -> String {
    format!(
        r#"cd {project}; echo {version} >version
        printf '%s\n' 'FROM base:1' 'COPY version /' 'ENTRYPOINT ["/greeter", "{version}"]' \
            >Dockerfile"#
    )
}

fn build(lab: &Lab, project: &str, version: usize) -> Result<()> {
    let change = write_version(project, version);
    let script = format!("{change}; DOCKER_BUILDKIT=0 docker build -q -t layered:1 .");
    run_on(lab, BUILDER, &script)?;
    Ok(())
}

/// Runs `deploy` to its end, and returns the seconds after which `is_live` first held.
pub fn time_until(lab: &Lab, deploy: &str, is_live: impl Fn() -> bool) -> Result<f64> {
    std::thread::scope(|scope| {
        let started_at = Instant::now();
        let deploying = scope.spawn(|| run_on(lab, BUILDER, deploy));

        let responded = wait_until("the release responds", TIMEOUT, is_live);
        let seconds = started_at.elapsed().as_secs_f64();

        let deployed = deploying.join().map_err(|_| anyhow!("a thread panicked"))?;
        deployed.and(responded)?;
        Ok(seconds)
    })
}

/// Sends a few requests to each node, and yields for each whether this version has responded.
pub fn greetings(version: usize) -> impl Iterator<Item = bool> {
    let greeting = format!("Hello from greeter {version} ");

    SERVERS.repeat(4).into_iter().map(move |node| {
        let port: SocketAddr = format!("{}:9000", address(node))
            .parse()
            .expect("a node has an IPv4 address");
        http::get(port, Duration::from_secs(5)).is_ok_and(|body| body.starts_with(&greeting))
    })
}
