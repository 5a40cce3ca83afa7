//! The binary and the machine that are measured.

use anyhow::{Context, Result, ensure};
use netsim_lab::bench::results::{Conditions, Results, Table};
use netsim_lab::process::{sh_ok, shell};
use netsim_lab::{EngineChoice, LabConfig};
use std::path::{Path, PathBuf};

/// What a benchmark measures, and where it keeps its files.
pub struct Target {
    /// The `peer` binary.
    pub peer: PathBuf,
    /// A directory for the cluster's files, which does not exist yet.
    pub dir: PathBuf,
    conditions: Conditions,
}

impl Target {
    /// Describes this run. Fails if `peer` or the stored results cannot be used.
    pub fn new(peer: PathBuf) -> Result<Self> {
        ensure!(
            peer.is_absolute() && peer.is_file(),
            "{} is not the absolute path of a file",
            peer.display()
        );

        // A damaged file must not be found only after hours of measurements.
        Results::load()?;

        let arguments = std::env::args().skip(1).filter(|word| word != "--bench");
        let conditions = Conditions {
            command: format!("scripts/bench {}", Vec::from_iter(arguments).join(" ")),
            build: describe_build(&peer)?,
            machine: describe_machine()?,
        };

        Ok(Self {
            peer,
            dir: format!("/tmp/peer-bench-{}", std::process::id()).into(),
            conditions,
        })
    }

    /// Returns the settings of a lab with this many nodes.
    pub fn lab_config(&self, nodes: usize) -> LabConfig {
        LabConfig {
            nodes,
            dir: self.dir.clone(),
            peer: Some(self.peer.clone()),
        }
    }

    /// Prints the tables, and replaces their stored versions.
    pub fn store(&self, tables: Vec<Table>) -> Result<()> {
        let mut results = Results::load()?;
        for table in tables {
            println!("{}\n\n{table}", table.title);
            results.insert(table, self.conditions.clone());
        }

        results.save()
    }
}

fn describe_build(peer: &Path) -> Result<String> {
    // Cargo names the directory after the profile.
    let profile = peer.parent().and_then(Path::file_name);
    let profile = profile.context("the binary is in no directory")?.display();

    let version = output_of(&format!("'{}' --version", peer.display()))?;
    Ok(format!("`{profile}` build of {version}"))
}

fn describe_machine() -> Result<String> {
    let cores = output_of("nproc")?;
    let processor = output_of("sed -n 's/^model name[^:]*: //p' /proc/cpuinfo")?;
    let memory = output_of("awk '/^MemTotal/ { printf \"%.0f\", $2 / 2^20 }' /proc/meminfo")?;
    let system = output_of(". /etc/os-release && echo $PRETTY_NAME")?;
    let kernel = output_of("uname -sr")?;

    let wireguard = if sh_ok("test -d /sys/module/wireguard || modinfo wireguard") {
        "with"
    } else {
        "without"
    };
    let mut description = format!(
        "{cores} cores of {processor}, {memory} GiB, {system}, {kernel} {wireguard} WireGuard"
    );

    // The scale benchmark also runs on a machine without Docker.
    let dockerd = EngineChoice::from_env()?.program(1, "dockerd");
    let engine = output_of(&format!("'{}' --version", dockerd.display()))?;
    if let Some((version, _build)) = engine.split_once(',') {
        description += &format!(", {version}");
    }
    Ok(description)
}

/// Returns the first line that a shell command prints, which is empty if the command fails.
fn output_of(command: &str) -> Result<String> {
    let output = shell(command)?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    Ok(stdout.lines().next().unwrap_or_default().trim().to_owned())
}
