//! `peer demo`: runs a complete cluster on the local machine.
//!
//! The demo uses the local Docker Engine if possible, and the built-in simulated engine otherwise.
//! Each node is a real agent in its own process, so the user can kill it; the demo then restarts
//! it. The demo runs the same commands that it prints, and cleans up when it exits.

/// Like `println!`, but returns an error instead of panicking if stdout is closed (`peer demo |
/// head -3`). The demo can then clean up.
macro_rules! outln {
    ($($text:tt)*) => { $crate::demo::print(&format!($($text)*)) };
}

mod addresses;
mod archive;
mod chaos;
mod cluster;
mod greeter;
mod image;
mod node;
mod self_bundle;
mod temp_dir;
mod tour;

use super::start::{parse_dashboard, runtime, to_cli_error};
use crate::logging::{LogArgs, log_to_stderr};
use clap::Args;
use cluster::LocalCluster;
use greeter::Greeter;
use peer_cli::{CliError, Console};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

const MAX_NODES: u16 = 50;
const MAX_PACE_S: u16 = 600;

const EXAMPLES: &str = "\
Examples:
  peer demo
  peer demo --tour                        run a guided tour
  peer demo --chaos --nodes 5             kill and freeze nodes at random
  peer demo --nodes 7 --port 9100
  peer demo --engine demo                 do not use Docker, even if it is available
  peer demo --engine unix:///run/user/1000/docker.sock";

/// Run a demo cluster on this machine
///
/// Starts several agents, deploys a sample service (greeters) on a published port and suggests
/// commands to try. Press Ctrl-C to stop the demo and clean up.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DemoArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = |text: &str| parse_in_range(text, 1..=MAX_NODES))]
    nodes: u16,
    /// Published port of the sample service
    #[arg(long, value_name = "PORT", default_value_t = 9000)]
    #[arg(value_parser = |text: &str| parse_in_range(text, 1..=u16::MAX))]
    port: u16,
    /// Container engine: a Docker Engine socket, demo (simulated containers), or auto (Docker if
    /// available)
    #[arg(long, value_name = "auto|demo|unix:///PATH", default_value = "auto")]
    engine: EngineArg,
    /// Address of node1's dashboard, or none to disable all dashboards; other nodes use free ports
    /// [default: 127.0.0.1:7373, or a free port]
    #[arg(long, value_name = "IP[:PORT]|none")]
    dashboard: Option<String>,
    /// Run a guided tour: scaling, an update, a failed update, a canary release, a drain and a node
    /// crash
    #[arg(long)]
    tour: bool,
    /// Kill and freeze random nodes while keeping a majority alive (requires 3 or more nodes)
    #[arg(long, conflicts_with = "tour")]
    chaos: bool,
    /// Seconds between tour steps; faults are about twice as far apart
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    #[arg(value_parser = |text: &str| parse_in_range(text, 0..=MAX_PACE_S))]
    pace: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum EngineArg {
    Auto,
    BuiltIn,
    Docker(PathBuf),
}

/// An invalid value of a flag.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum FlagError {
    #[error("expected an integer from {} to {}", .0.start(), .0.end())]
    NotInRange(RangeInclusive<u16>),
    #[error("expected auto, demo, or a Docker Engine socket such as unix:///var/run/docker.sock")]
    UnknownEngine,
}

fn parse_in_range(text: &str, range: RangeInclusive<u16>) -> Result<u16, FlagError> {
    match text.parse() {
        Ok(number) if range.contains(&number) => Ok(number),
        _ => Err(FlagError::NotInRange(range)),
    }
}

impl DemoArgs {
    fn has_dashboard(&self) -> bool {
        self.dashboard.as_deref() != Some("none")
    }

    fn pace(&self) -> Duration {
        Duration::from_secs(self.pace.into())
    }

    /// Returns how long a killed node stays down. This is long enough to watch the other nodes take
    /// over.
    fn restart_delay(&self) -> Duration {
        self.pace() * 3 + Duration::from_secs(5)
    }
}

impl FromStr for EngineArg {
    type Err = FlagError;

    fn from_str(text: &str) -> Result<Self, FlagError> {
        match text.strip_prefix("unix://").unwrap_or(text) {
            "auto" => Ok(Self::Auto),
            "demo" => Ok(Self::BuiltIn),
            path if path.starts_with('/') => Ok(Self::Docker(PathBuf::from(path))),
            _ => Err(FlagError::UnknownEngine),
        }
    }
}

fn print(line: &str) -> Result<(), CliError> {
    Console::stdio().line(line)
}

/// Runs `peer demo` until it fails or receives a shutdown signal.
pub fn run(args: &DemoArgs) -> Result<(), CliError> {
    log_to_stderr(&LogArgs::default(), "error");

    // Validate the flag before starting anything.
    if let Some(dashboard) = &args.dashboard {
        parse_dashboard(dashboard)?;
    }

    runtime()?
        .block_on(run_until_signal(args))
        .map_err(to_cli_error)
}

async fn run_until_signal(args: &DemoArgs) -> anyhow::Result<()> {
    let mut signals = ShutdownSignals::new()?;
    let mut cluster = LocalCluster::new(args.port, args.restart_delay())?;

    let run_result = tokio::select! {
        run_result = cluster.run(args) => run_result,
        () = signals.recv() => Ok(()),
    };

    if cluster.needs_cleanup() {
        // Clean up even if stdout is closed.
        let _ = outln!("\nStopping and cleaning up.");
    }

    let leftover_note = if cluster.uses_docker() {
        ": some containers may remain"
    } else {
        ""
    };
    let cleanup_result = tokio::select! {
        cleanup_result = cluster.clean_up() => cleanup_result,
        // A second signal aborts the cleanup.
        () = signals.recv() => Err(anyhow::anyhow!("interrupted while cleaning up{leftover_note}")),
    };

    run_result.and(cleanup_result)
}

/// Listeners for SIGINT (Ctrl-C), SIGTERM and SIGHUP (terminal closed).
struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl ShutdownSignals {
    fn new() -> anyhow::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

const GREETER_EXAMPLES: &str = "\
Examples:
  peer greeter 1                          serve on port 5000 until SIGTERM
  PORT=8000 GREETING=Moin peer greeter 2";

/// Run the HTTP server of the demo's containers
#[derive(Debug, Args)]
#[command(after_help = GREETER_EXAMPLES)]
pub struct GreeterArgs {
    /// Variant to run
    #[arg(value_name = "1|2|bad|sick|flaky|slow")]
    variant: Greeter,
    /// Run the health check instead of the server; it fails for the sick variant
    #[arg(long)]
    check: bool,
}

/// Runs the hidden command `peer greeter`.
pub fn run_greeter(args: &GreeterArgs) -> Result<(), CliError> {
    if args.check {
        return match args.variant {
            Greeter::Sick => Err(CliError::new(
                "the sick greeter always fails its health check",
            )),
            _ => Ok(()),
        };
    }

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::new(format!("cannot start the async runtime: {error}")))?;
    let exit_code = runtime
        .block_on(greeter::run(args.variant))
        .map_err(to_cli_error)?;

    match exit_code {
        0 => Ok(()),
        _ => Err(CliError::silent()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_range_number_error_states_range() {
        for bad in ["x", "0", "51", "-1", ""] {
            let error = parse_in_range(bad, 1..=MAX_NODES).unwrap_err();
            assert_eq!(
                error.to_string(),
                "expected an integer from 1 to 50",
                "{bad}"
            );
        }
        assert_eq!(parse_in_range("50", 1..=MAX_NODES), Ok(50));
    }

    #[test]
    fn engine_flag_accepts_auto_demo_and_socket() {
        assert_eq!("auto".parse(), Ok(EngineArg::Auto));
        assert_eq!("demo".parse(), Ok(EngineArg::BuiltIn));
        let docker = EngineArg::Docker("/run/docker.sock".into());
        assert_eq!("unix:///run/docker.sock".parse(), Ok(docker.clone()));
        assert_eq!("/run/docker.sock".parse(), Ok(docker));
        assert!(
            "tcp://10.0.0.1:2375"
                .parse::<EngineArg>()
                .unwrap_err()
                .to_string()
                .contains("unix:///var/run/docker.sock")
        );
    }
}
