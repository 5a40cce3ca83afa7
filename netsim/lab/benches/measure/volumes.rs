//! Benchmarks of the move and the backup of a volume, against plain tools on its files.

use crate::usage::peak_rss_mib;
use crate::{Rounds, Target, run_on, time_on};
use anyhow::{Context, Result, ensure};
use netsim_lab::bench::median_and_range;
use netsim_lab::bench::results::Table;
use netsim_lab::load::scenarios::wait_ready;
use netsim_lab::process::is_installed;
use netsim_lab::{Lab, address, busybox_image, host_address, wait_until};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
const REPOSITORY_PORT: u16 = 18_321;
const TAR_PORT: u16 = 7_000;

/// Options of both benchmarks.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Sizes of the volume
    #[arg(long, value_delimiter = ',', default_value = "256,1024")]
    mebibytes: Vec<u32>,
    #[command(flatten)]
    rounds: Rounds,
}

/// The durations in one round of a move, in seconds.
struct MoveRound {
    tar: f64,
    whole_move: f64,
    downtime: f64,
}

/// The durations in one round of a backup, in seconds.
struct BackupRound {
    restic: f64,
    peer: f64,
}

/// A process that is killed when dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Compares a move between the two nodes of a new lab with `tar` piped over TCP.
pub fn run_move(target: &Target, options: &Options) -> Result<()> {
    let mut lab = Lab::up(target.lab_config(2))?;
    wait_ready(&lab, 1)?;

    let columns = [
        "MiB",
        "`tar` over plain TCP (s)",
        "`peer volume move` (s)",
        "Ratio of the speeds",
        "Downtime (s)",
    ];
    let mut table = Table::new("Moving a volume", &columns);

    for &mebibytes in &options.mebibytes {
        let mut rounds = Vec::new();
        for round in 0..options.rounds.count {
            let name = format!("v{mebibytes}-{round}");
            rounds.push(measure_move(&lab, &name, mebibytes)?);
        }

        let column = |value: fn(&MoveRound) -> f64| median_and_range(rounds.iter().map(value), 2);
        table.rows.push(vec![
            mebibytes.to_string(),
            column(|round| round.tar),
            column(|round| round.whole_move),
            column(|round| round.tar / round.whole_move),
            column(|round| round.downtime),
        ]);
    }

    lab.down()?;
    target.store(vec![table])
}

/// Moves a new volume whose task appends the time to a file, ten times per second.
fn measure_move(lab: &Lab, name: &str, mebibytes: u32) -> Result<MoveRound> {
    let task = "sh -c 'while cat /proc/uptime >>/d/times; do sleep 0.1; done'";
    let source = create_service(lab, name, task)?;
    fill(lab, &source, mebibytes)?;

    run_on(lab, 2, "docker volume create plain")?;
    let plain = volume_dir(lab, 2, "plain")?;
    let tar = time_tar_over_tcp(lab, &source, &plain)?;

    // The pre-copy skips files that have changed recently.
    let recent = format!("find {source} -size +50k -newerct '11 seconds ago'");
    wait_until("the files are old enough", TIMEOUT, || {
        run_on(lab, 1, &recent).is_ok_and(|files| files.is_empty())
    })?;

    let whole_move = time_on(lab, 1, &format!("peer volume move {name} node2"))?;
    let copy = volume_dir(lab, 2, name)?;
    let downtime = read_downtime(&source, &copy)?;

    // All nodes share the lab's file system.
    let compare_and_remove = format!(
        "diff -r -x times {plain} {copy}; peer service rm {name}
         rm {plain}/* {copy}/part* {source}/part*"
    );
    run_on(lab, 1, &compare_and_remove)?;

    Ok(MoveRound {
        tar,
        whole_move,
        downtime,
    })
}

/// Returns the seconds until `tar` has put the directory `source` of node 1 on the disk of node 2.
fn time_tar_over_tcp(lab: &Lab, source: &str, destination: &str) -> Result<f64> {
    let receive = format!(
        "busybox nc -l -p {TAR_PORT} -e tar -C {destination} -xf - && sync -f {destination}"
    );
    let command = ["bash", "-c", &receive].map(str::to_owned);
    let mut receiver = Server(lab.command(2, &command).spawn()?);
    wait_until("the receiver listens", TIMEOUT, || {
        run_on(lab, 2, &format!("ss -ltn | grep ':{TAR_PORT} '")).is_ok()
    })?;

    let started_at = Instant::now();
    let receiver_address = address(2);
    let send = format!("cd {source}; tar -c part* >/dev/tcp/{receiver_address}/{TAR_PORT}");
    run_on(lab, 1, &send)?;

    ensure!(receiver.0.wait()?.success(), "`{receive}` failed");
    Ok(started_at.elapsed().as_secs_f64())
}

/// Returns the seconds between the task's last line in `source` and its first new line in `copy`.
fn read_downtime(source: &str, copy: &str) -> Result<f64> {
    let before = read_times(source)?;
    wait_until("the task has resumed", TIMEOUT, || {
        read_times(copy).is_ok_and(|times| times.len() > before.len())
    })?;

    let stopped_at = before.last().context("the task has written nothing")?;
    Ok(read_times(copy)?[before.len()] - stopped_at)
}

fn read_times(dir: &str) -> Result<Vec<f64>> {
    let mut times = Vec::new();
    for line in std::fs::read_to_string(format!("{dir}/times"))?.lines() {
        let (uptime, _idle) = line.split_once(' ').context("an incomplete line")?;
        times.push(uptime.parse()?);
    }
    Ok(times)
}

/// Compares a backup of new data in a new lab with restic on the volume's files.
pub fn run_backup(target: &Target, options: &Options) -> Result<()> {
    for program in ["restic", "rclone"] {
        ensure!(is_installed(program), "{program} is not in PATH");
    }

    let mut lab = Lab::up(target.lab_config(1))?;
    wait_ready(&lab, 1)?;
    let server = start_repository_server(&lab)?;
    let volume = create_service(&lab, "data", "sleep 99999")?;

    let dir = target.dir.display();
    let url = format!("rest:http://{}:{REPOSITORY_PORT}/", host_address());
    let add_repository = format!(
        "echo benchmark >{dir}/password
         peer volume repo add offsite --init --url {url} --password-file {dir}/password
         peer cluster backup --repo offsite --schedule off"
    );
    run_on(&lab, 1, &add_repository)?;
    let restic = format!(
        "cd {volume}; restic -r {url} -p {dir}/password --cache-dir {dir}/cache backup --quiet ."
    );

    let columns = [
        "MiB",
        "restic (s)",
        "`peer volume backup` (s)",
        "Ratio",
        "Agent's peak RSS (MiB)",
    ];
    let mut table = Table::new("Backing up a volume", &columns);

    for &mebibytes in &options.mebibytes {
        let time_on_new_data = |script: &str| {
            fill(&lab, &volume, mebibytes)?;
            wait_for_task(&lab, "data")?;
            time_on(&lab, 1, script)
        };

        let mut rounds = Vec::new();
        for _ in 0..options.rounds.count {
            rounds.push(BackupRound {
                restic: time_on_new_data(&restic)?,
                peer: time_on_new_data("peer volume backup data")?,
            });
        }

        let column = |value: fn(&BackupRound) -> f64| median_and_range(rounds.iter().map(value), 1);
        table.rows.push(vec![
            mebibytes.to_string(),
            column(|round| round.restic),
            column(|round| round.peer),
            column(|round| round.peer / round.restic),
            peak_rss_mib(&lab, 1)?.to_string(),
        ]);
    }

    drop(server);
    lab.down()?;
    target.store(vec![table])
}

/// Starts `rclone serve restic` outside the nodes, and waits until it listens.
fn start_repository_server(lab: &Lab) -> Result<Server> {
    let address = format!("{}:{REPOSITORY_PORT}", host_address());

    let mut command = lab.marked_command("rclone");
    command
        .args(["serve", "restic", "--addr", &address])
        .arg(lab.config.dir.join("repository"))
        .stderr(Stdio::null());
    let server = Server(command.spawn()?);

    wait_until("the server listens", TIMEOUT, || {
        TcpStream::connect(&address).is_ok()
    })?;
    Ok(server)
}

/// Creates a volume on node 1, and a service of the same name that has it at `/d`. Returns the
/// volume's directory.
fn create_service(lab: &Lab, name: &str, command: &str) -> Result<String> {
    let script = format!(
        "head -c 1024 /dev/zero | peer volume import --node node1 {name} -
         peer service create -d --name {name} --stop-signal KILL --mount src={name},dst=/d \
         {} {command}",
        busybox_image()
    );
    run_on(lab, 1, &script)?;

    wait_for_task(lab, name)?;
    volume_dir(lab, 1, name)
}

fn wait_for_task(lab: &Lab, service: &str) -> Result<()> {
    let states = format!(
        "peer service ps -f desired-state=running --format '{{{{.CurrentState}}}}' {service}"
    );
    wait_until("the task runs", TIMEOUT, || {
        run_on(lab, 1, &states).is_ok_and(|state| state.starts_with("Running"))
    })
}

fn volume_dir(lab: &Lab, node: usize, name: &str) -> Result<String> {
    let inspect = format!("docker volume inspect -f '{{{{.Mountpoint}}}}' {name}");
    run_on(lab, node, &inspect)
}

/// Writes new random data to a directory, in files of 16 MiB.
fn fill(lab: &Lab, dir: &str, mebibytes: u32) -> Result<()> {
    let script = format!("head -c {mebibytes}M /dev/urandom | split -b 16M - {dir}/part; sync");
    run_on(lab, 1, &script)?;
    Ok(())
}
