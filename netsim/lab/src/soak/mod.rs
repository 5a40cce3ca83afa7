//! The soak test: real applications under a long series of planned changes and faults.
//!
//! # Invariants
//!
//! - No store loses a write that it has acknowledged.
//! - No request fails during a planned change, unless the change stops the store's only task.
//! - The cluster converges after each event.
//! - The agents use no more resources at the end than after one event of each kind.

mod clients;
mod events;
mod site;
mod usage;

use crate::faults::write_next_release;
use crate::process::is_installed;
use crate::wait::poll;
use crate::{Lab, LabConfig, StopOnDrop, example_images};
use anyhow::{Context, Result, ensure};
use clients::{Client, Target};
use events::{Event, Kind, reset_placement};
use netsim::rng::Rng;
use site::{NODES, PROGRAMS, Site};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(240);
/// The pause of a client between two requests.
const THINK_TIME: Duration = Duration::from_millis(300);
/// The time for which the clients continue after the cluster has converged.
const OBSERVATION_TIME: Duration = Duration::from_secs(10);
/// The idle time before a measurement, in which the remains of stopped tasks expire.
const IDLE_TIME: Duration = Duration::from_secs(45);
/// The number of consecutive successes that show that an application has recovered.
const RECOVERY_REQUESTS: usize = 18;

/// Settings of a soak run.
#[derive(Debug, Clone)]
pub struct SoakConfig {
    /// Directory for the lab's files.
    pub dir: PathBuf,
    /// Path of the `peer` binary.
    pub peer: PathBuf,
    /// The duration of the random events, which follow one event of each kind.
    pub duration: Duration,
    /// Seed for the events.
    pub seed: u64,
    /// Directory for the logs of a failed run.
    pub artifacts_dir: PathBuf,
}

/// Runs the soak test in a new lab, and prints its totals. Fails at the first violation.
pub fn run(config: &SoakConfig) -> Result<()> {
    ensure!(is_installed("restic"), "the soak test needs restic in PATH");
    example_images::build(&PROGRAMS)?;

    println!("Starting the lab and deploying the applications");
    let lab = Lab::up(LabConfig {
        nodes: NODES.len(),
        dir: config.dir.clone(),
        peer: Some(config.peer.clone()),
    })?;

    let result = Soak::start(&lab, config).and_then(|soak| soak.run(config.duration));
    if result.is_err() {
        let out = config.artifacts_dir.join(format!("seed-{}", config.seed));
        match save_logs(&lab, &out) {
            Ok(()) => println!("The logs are in {}", out.display()),
            Err(error) => println!("Cannot save the logs: {error:#}"),
        }
    }
    result
}

/// A run in progress.
struct Soak<'a> {
    site: Site<'a>,
    releases: [PathBuf; 2],
    rng: Rng,
    clients: [Client; 4],
    event_counts: BTreeMap<Kind, usize>,
    started_at: Instant,
}

impl<'a> Soak<'a> {
    fn start(lab: &'a Lab, config: &SoakConfig) -> Result<Self> {
        Ok(Self {
            site: Site::create(lab)?,
            releases: [
                config.peer.clone(),
                write_next_release(&config.dir, &config.peer)?,
            ],
            rng: Rng::for_purpose(config.seed, "soak"),
            clients: Target::ALL.map(Client::new),
            event_counts: BTreeMap::new(),
            started_at: Instant::now(),
        })
    }

    fn run(mut self, duration: Duration) -> Result<()> {
        // The first use of a feature allocates what the later ones reuse.
        self.await_recovery(&Target::ALL)?;
        for kind in Kind::ALL {
            self.run_event(kind)?;
        }

        self.settle()?;
        let start = usage::measure(&self.site)?;

        let end = Instant::now() + duration;
        while Instant::now() < end {
            let kind = Kind::ALL[self.rng.index(Kind::ALL.len())];
            self.run_event(kind)?;
        }

        self.settle()?;
        self.print_totals();

        // Idle connections and the records of stopped tasks take some time to expire.
        let report = retry(|| usage::compare(&start, &usage::measure(&self.site)?))?;
        println!("{report}ALL INVARIANTS HELD");
        Ok(())
    }

    fn settle(&mut self) -> Result<()> {
        reset_placement(&self.site)?;
        self.await_recovery(&Target::ALL)?;

        thread::sleep(IDLE_TIME);
        Ok(())
    }

    /// Applies a random event of this kind under load, and checks the invariants.
    fn run_event(&mut self, kind: Kind) -> Result<()> {
        let site = &self.site;
        let event = Event::random(kind, site, &mut self.rng)?;
        let interrupted = event.interrupted_targets(site)?;

        println!("[{:4} s] {event}", self.started_at.elapsed().as_secs());
        *self.event_counts.entry(kind).or_default() += 1;

        let stop = &AtomicBool::new(false);
        thread::scope(|scope| {
            let stop_clients = StopOnDrop(stop);
            let mut threads = Vec::new();
            for client in &mut self.clients {
                let may_fail = interrupted.contains(&client.target);
                threads.push(scope.spawn(move || send_until(stop, client, site, may_fail)));
            }

            event.apply(site, &self.releases)?;
            retry(|| site.check_converged()).context("the cluster did not converge")?;
            thread::sleep(OBSERVATION_TIME);

            drop(stop_clients);
            for thread in threads {
                thread.join().expect("a client has panicked")?;
            }
            anyhow::Ok(())
        })?;

        self.await_recovery(&interrupted)
    }

    /// Waits until the `interrupted` applications respond again, and checks the data of all.
    fn await_recovery(&mut self, interrupted: &[Target]) -> Result<()> {
        for client in &mut self.clients {
            if interrupted.contains(&client.target) {
                retry(|| (0..RECOVERY_REQUESTS).try_for_each(|_| client.send(&self.site)))
                    .context("an application did not recover")?;
            }

            client.check_nothing_lost(&self.site)?;
        }
        Ok(())
    }

    fn print_totals(&self) {
        println!("Events: {:?}", self.event_counts);

        for client in &self.clients {
            let acknowledged = client.acknowledged.len();
            println!(
                "{:?}: {acknowledged} requests acknowledged, {} failed during faults and stops",
                client.target,
                client.sent - acknowledged
            );
        }
    }
}

fn send_until(
    stop: &AtomicBool,
    client: &mut Client,
    site: &Site<'_>,
    may_fail: bool,
) -> Result<()> {
    let started_at = Instant::now();

    while !stop.load(Ordering::Relaxed) {
        let offset = started_at.elapsed();
        let result = client.send(site);
        if !may_fail {
            result
                .with_context(|| format!("a request failed {offset:.1?} into a planned change"))?;
        }

        thread::sleep(THINK_TIME);
    }
    Ok(())
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`CONVERGENCE_TIMEOUT`].
fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut last = None;
    poll(
        CONVERGENCE_TIMEOUT,
        |_| Duration::from_secs(2),
        || Ok(last.insert(attempt()).is_ok()),
    )?;

    last.context("no attempt was made")?
}

/// Saves the logs of the agents, the engines and the containers.
fn save_logs(lab: &Lab, out: &Path) -> Result<()> {
    const DESCRIBE: &str = "exec 2>&1; peer status; peer stack ps --no-trunc visits
        for name in $(docker ps -a --format '{{.Names}}'); do
            echo \"== $name\"; docker logs --timestamps --tail 300 $name
        done";

    for node in NODES {
        let dir = out.join(format!("node{node}"));
        fs::create_dir_all(&dir)?;

        let tasks = lab.exec(
            node,
            &["timeout", "60", "sh", "-c", DESCRIBE].map(str::to_owned),
        )?;
        fs::write(dir.join("tasks.log"), tasks.stdout)?;
        lab.sh(&format!(
            "cp {}/*.log '{}'",
            lab.node_dir(node).display(),
            dir.display()
        ))?;
    }
    Ok(())
}
