//! The cost of a standby volume, and what its failovers lose.

use crate::{Rounds, Target, run_on};
use anyhow::{Context, Result};
use netsim_lab::bench::results::Table;
use netsim_lab::bench::{children_cpu_s, median_and_range};
use netsim_lab::load::scenarios::wait_ready;
use netsim_lab::standby::{
    Client, Interruption, Pair, Program, SERVICE, TIMEOUT, Volume, delete_kept_copy,
};
use netsim_lab::{Lab, example_images, wait_patiently};
use std::time::{Duration, Instant};

const LAG_SAMPLE_INTERVAL: Duration = Duration::from_millis(900);
/// The step in which a volume is filled.
const FILES_MIB: u32 = 64;

/// Options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Duration of each measurement under load
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Sizes of the volume for the cost of copying
    #[arg(long, value_delimiter = ',', default_value = "64,2048")]
    mebibytes: Vec<u32>,
    #[command(flatten)]
    rounds: Rounds,
}

/// The results of one round with PostgreSQL.
struct DatabaseRound {
    plain_tps: f64,
    standby_tps: f64,
    max_lag_s: f64,
    planned: Interruption,
    power_cut: Interruption,
}

/// The cost of copying a volume with a constant rate of changes.
struct CopyCost {
    kib_per_s: f64,
    cpu_ms_per_s: f64,
    max_lag_s: f64,
}

pub fn run(target: &Target, options: &Options) -> Result<()> {
    example_images::build(&["postgres"])?;

    let database = measure_database(target, options)?;
    let copying = measure_copying(target, options)?;
    target.store(vec![database, copying])
}

/// Starts a lab whose service has a current standby, and a client of that service.
fn start(target: &Target, nodes: usize, program: Program, mode: &str) -> Result<(Lab, Client)> {
    let lab = Lab::up(target.lab_config(nodes))?;
    wait_ready(&lab, 1)?;
    program.import_image(&lab)?;
    program.create_service(&lab, &[&format!("--label=peer.standby={mode}")])?;

    let client = Client::start(&lab, program);
    client.wait_for_commit(|_| true)?;
    Pair::wait(&lab, 1)?;
    Ok((lab, client))
}

fn measure_database(target: &Target, options: &Options) -> Result<Table> {
    let (mut lab, client) = start(target, 3, Program::Postgres, "auto")?;
    create_plain_database(&lab)?;

    let mut rounds = Vec::new();
    for _ in 0..options.rounds.count {
        rounds.push(measure_database_round(&lab, &client, options.seconds)?);
    }
    drop(client);
    lab.down()?;

    let mut table = Table::new("PostgreSQL on a standby volume", &["Measurement", "Result"]);
    let mut add_row = |name: &str, decimals: usize, value: fn(&DatabaseRound) -> f64| {
        let cell = median_and_range(rounds.iter().map(value), decimals);
        table.rows.push(vec![name.to_owned(), cell]);
    };

    add_row("Transactions/s, plain volume", 0, |round| round.plain_tps);
    add_row("Transactions/s, with a standby", 0, |round| {
        round.standby_tps
    });
    add_row("Ratio", 2, |round| round.standby_tps / round.plain_tps);
    add_row("Highest reported lag (s)", 1, |round| round.max_lag_s);
    add_row("Planned failover: lost rows", 0, |round| {
        round.planned.lost_rows as f64
    });
    add_row("Planned failover: downtime (s)", 1, |round| {
        round.planned.downtime.as_secs_f64()
    });
    add_row("Power cut: lost writes (s)", 1, |round| {
        round.power_cut.lost_time.as_secs_f64()
    });
    add_row("Power cut: downtime (s)", 1, |round| {
        round.power_cut.downtime.as_secs_f64()
    });
    Ok(table)
}

/// Creates the service `plain`, which is the same as the labelled one.
fn create_plain_database(lab: &Lab) -> Result<()> {
    let script = format!(
        "peer service create -d --name plain --mount src=plain,dst=/var/lib/postgresql/data \
         -e POSTGRES_PASSWORD_FILE=/etc/hostname -e PGUSER=postgres \
         -e 'PGOPTIONS=-c synchronous_commit=on' {}",
        example_images::name("postgres")
    );
    run_on(lab, 1, &script)?;

    wait_patiently("the plain database responds", TIMEOUT, || {
        run_on(lab, 1, "peer service exec plain pg_isready").is_ok()
    })
}

fn measure_database_round(lab: &Lab, client: &Client, seconds: u64) -> Result<DatabaseRound> {
    for service in ["plain", SERVICE] {
        let script = format!("peer service exec {service} pgbench -q -i -s 20; sync");
        run_on(lab, 1, &script)?;
    }
    Pair::wait(lab, 1)?;

    let plain_tps = pgbench(lab, "plain", seconds)?;
    run_on(lab, 1, "peer service exec plain psql -c checkpoint")?;

    let (standby_tps, max_lag_s) = std::thread::scope(|scope| {
        let lag = scope.spawn(|| watch_lag(lab, seconds));
        (pgbench(lab, SERVICE, seconds), lag.join().unwrap())
    });

    let planned = fail_over_under_load(lab, client, seconds, |_| {
        run_on(lab, 1, "peer volume failover data").map(drop)
    })?;

    let lost_node = Pair::wait(lab, 1)?.primary;
    let power_cut = fail_over_under_load(lab, client, seconds, |node| lab.power_off(node))?;
    lab.power_on(lost_node)?;
    wait_ready(lab, 1)?;
    wait_patiently("the kept copy is deleted", TIMEOUT, || {
        delete_kept_copy(lab, lost_node).is_ok()
    })?;
    wait_patiently("the plain database responds", TIMEOUT, || {
        run_on(lab, 1, "peer service exec plain pg_isready").is_ok()
    })?;

    Ok(DatabaseRound {
        plain_tps,
        standby_tps: standby_tps?,
        max_lag_s: max_lag_s?,
        planned,
        power_cut,
    })
}

fn pgbench_command(seconds: u64) -> String {
    format!("pgbench -n -c 8 -j 2 -T {seconds}")
}

/// Returns the transactions per second at saturation.
fn pgbench(lab: &Lab, service: &str, seconds: u64) -> Result<f64> {
    let script = format!("peer service exec {service} {}", pgbench_command(seconds));
    let report = run_on(lab, 1, &script)?;

    let line = report.lines().find_map(|line| line.strip_prefix("tps = "));
    let rate = line.and_then(|line| line.split(' ').next());
    Ok(rate.context("pgbench has printed no rate")?.parse()?)
}

/// Returns the highest lag that is reported during this time, in seconds.
fn watch_lag(lab: &Lab, seconds: u64) -> Result<f64> {
    let started_at = Instant::now();
    let mut highest = Duration::ZERO;

    while started_at.elapsed().as_secs() < seconds {
        let standby = Volume::inspect(lab, 1)?.standby;
        let lag = standby.and_then(|standby| standby.lag());
        highest = highest.max(lag.context("the volume has lost its standby")?);
        std::thread::sleep(LAG_SAMPLE_INTERVAL);
    }
    Ok(highest.as_secs_f64())
}

/// Calls `trigger` with the primary's node, after `pgbench` has run for half of `seconds`.
fn fail_over_under_load(
    lab: &Lab,
    client: &Client,
    seconds: u64,
    trigger: impl FnOnce(usize) -> Result<()>,
) -> Result<Interruption> {
    let pair = Pair::wait(lab, 1)?;
    let container = format!("$(docker ps -q -f label=com.docker.swarm.service.name={SERVICE})");
    let load = format!(
        "docker exec -d {container} {}",
        pgbench_command(seconds * 10)
    );
    run_on(lab, pair.primary, &load)?;
    std::thread::sleep(Duration::from_secs(seconds) / 2);

    trigger(pair.primary)?;
    client.wait_for_commit(|node| node == pair.standby)?;
    client.history().last_failover().context("no failover")
}

/// Measures the copying of the same small changes while the volume grows.
fn measure_copying(target: &Target, options: &Options) -> Result<Table> {
    let (mut lab, client) = start(target, 2, Program::Files, "manual")?;
    let columns = [
        "MiB",
        "Traffic (KiB/s)",
        "CPU of the `btrfs` commands (ms/s)",
        "Highest reported lag (s)",
    ];
    let mut table = Table::new("Copying small changes to a standby", &columns);

    let mut stored_mib = 0;
    for &mebibytes in &options.mebibytes {
        while stored_mib < mebibytes {
            add_files(&lab, stored_mib)?;
            stored_mib += FILES_MIB;
        }

        let mut rounds = Vec::new();
        for _ in 0..options.rounds.count {
            rounds.push(measure_copy_cost(&lab, options.seconds / 3)?);
        }

        let column = |value: fn(&CopyCost) -> f64| median_and_range(rounds.iter().map(value), 1);
        table.rows.push(vec![
            stored_mib.to_string(),
            column(|cost| cost.kib_per_s),
            column(|cost| cost.cpu_ms_per_s),
            column(|cost| cost.max_lag_s),
        ]);
    }

    drop(client);
    lab.down()?;
    Ok(table)
}

/// Adds a directory with [`FILES_MIB`] of random data, in files of 128 KiB.
fn add_files(lab: &Lab, number: u32) -> Result<()> {
    let script = format!(
        "peer service exec {SERVICE} sh -ec 'mkdir -p /data/{number}; cd /data/{number}
         for file in $(seq {}); do head -c 128k /dev/urandom >$file; done'",
        FILES_MIB * 8
    );

    // The write fails if it is faster than the growth of the image.
    wait_patiently("the files are written", TIMEOUT, || {
        run_on(lab, 1, &script).is_ok()
    })
}

fn measure_copy_cost(lab: &Lab, seconds: u64) -> Result<CopyCost> {
    let pair = Pair::wait(lab, 1)?;
    let cpu_s = || -> Result<f64> {
        Ok(children_cpu_s(lab.agent_pid(1)?)? + children_cpu_s(lab.agent_pid(2)?)?)
    };

    let started_at = Instant::now();
    let bytes_before = lab.link_bytes(pair.standby)?;
    let cpu_before_s = cpu_s()?;
    let max_lag_s = watch_lag(lab, seconds)?;

    let elapsed_s = started_at.elapsed().as_secs_f64();
    let bytes = lab.link_bytes(pair.standby)? - bytes_before;
    Ok(CopyCost {
        kib_per_s: bytes as f64 / 1_024.0 / elapsed_s,
        cpu_ms_per_s: (cpu_s()? - cpu_before_s) * 1_000.0 / elapsed_s,
        max_lag_s,
    })
}
