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

mod chaos;
mod node;
mod cluster;
mod tour;

use super::start::{dashboard, failed, runtime};
use crate::logging::{LogArgs, log_to_stderr};
use clap::Args;
use peer_cli::CliError;
use peer_cli::console::Console;
use peer_demo::greeter::{self, Greeter};
use cluster::Stage;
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
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = |text: &str| number(text, 1..=MAX_NODES))]
    nodes: u16,
    /// Published port of the sample service
    #[arg(long, value_name = "PORT", default_value_t = 9000, value_parser = |text: &str| number(text, 1..=u16::MAX))]
    port: u16,
    /// Container engine: a Docker Engine socket, demo (simulated containers), or auto (Docker if
    /// available)
    #[arg(long, value_name = "auto|demo|unix:///PATH", default_value = "auto")]
    engine: Engine,
    /// Address of node1's dashboard, or none to disable all dashboards; other nodes use free ports
    /// [default: 127.0.0.1:7373, or a free port]
    #[arg(long, value_name = "IP[:PORT]|none")]
    dashboard: Option<String>,
    /// Run a guided tour: scaling, an update, a failed update, a drain and a node crash
    #[arg(long)]
    tour: bool,
    /// Kill and freeze random nodes while keeping a majority alive (requires 3 or more nodes)
    #[arg(long, conflicts_with = "tour")]
    chaos: bool,
    /// Seconds between tour steps; faults are about twice as far apart
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = |text: &str| number(text, 0..=MAX_PACE_S))]
    pace: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Engine {
    Auto,
    BuiltIn,
    Docker(PathBuf),
}

fn number(text: &str, range: RangeInclusive<u16>) -> Result<u16, String> {
    let wanted = || format!("expected an integer from {} to {}", range.start(), range.end());
    text.parse().ok().filter(|number| range.contains(number)).ok_or_else(wanted)
}

impl DemoArgs {
    fn pace(&self) -> Duration {
        Duration::from_secs(self.pace.into())
    }

    /// Returns how long a killed node stays down. This is long enough to watch the other nodes take
    /// over.
    fn away(&self) -> Duration {
        self.pace() * 3 + Duration::from_secs(5)
    }
}

impl FromStr for Engine {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.strip_prefix("unix://").unwrap_or(text) {
            "auto" => Ok(Self::Auto),
            "demo" => Ok(Self::BuiltIn),
            path if path.starts_with('/') => Ok(Self::Docker(PathBuf::from(path))),
            _ => Err("expected auto, demo, or a Docker Engine socket such as unix:///var/run/docker.sock".to_owned()),
        }
    }
}

fn print(line: &str) -> Result<(), CliError> {
    Console::of_process().line(line)
}

/// Runs `peer demo` until it fails or receives a shutdown signal.
pub fn run(args: &DemoArgs) -> Result<(), CliError> {
    log_to_stderr(&LogArgs::default(), "error");
    // Validate the flag before starting anything.
    args.dashboard.as_deref().map(dashboard).transpose()?;
    runtime()?.block_on(until_told_to_end(args)).map_err(failed)
}

async fn until_told_to_end(args: &DemoArgs) -> anyhow::Result<()> {
    let mut ending = Ending::new()?;
    let mut stage = Stage::new(args.port, args.away())?;
    let played = tokio::select! {
        played = stage.play(args) => played,
        () = ending.come() => Ok(()),
    };
    if stage.is_set() {
        // Clean up even if stdout is closed.
        let _ = outln!("\nStopping and cleaning up.");
    }
    let left = if stage.uses_docker() { ": some containers may remain" } else { "" };
    let cleared = tokio::select! {
        cleared = stage.clear() => cleared,
        // A second signal aborts the cleanup.
        () = ending.come() => Err(anyhow::anyhow!("interrupted while cleaning up{left}")),
    };
    played.and(cleared)
}

/// Listeners for SIGINT (Ctrl-C), SIGTERM and SIGHUP (terminal closed).
struct Ending([Signal; 3]);

impl Ending {
    fn new() -> anyhow::Result<Self> {
        Ok(Self([signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?]))
    }

    async fn come(&mut self) {
        let [int, term, hup] = &mut self.0;
        tokio::select! {
            _ = int.recv() => {}
            _ = term.recv() => {}
            _ = hup.recv() => {}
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
    #[arg(value_name = "1|2|bad|sick")]
    which: Greeter,
    /// Run the health check instead of the server; it fails for the sick variant
    #[arg(long)]
    check: bool,
}

/// Runs the hidden command `peer greeter`.
pub fn greet(args: &GreeterArgs) -> Result<(), CliError> {
    if args.check && args.which == Greeter::Sick {
        return Err(CliError::new("the sick greeter always fails its health check"));
    }
    if args.check {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CliError::new(format!("cannot start the async runtime: {error}")))?;
    match runtime.block_on(greeter::run(args.which)).map_err(failed)? {
        0 => Ok(()),
        _ => Err(CliError::silent()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_out_of_range_is_told_the_range() {
        for bad in ["x", "0", "51", "-1", ""] {
            assert_eq!(number(bad, 1..=MAX_NODES), Err("expected an integer from 1 to 50".to_owned()), "{bad}");
        }
        assert_eq!(number("50", 1..=MAX_NODES), Ok(50));
    }

    #[test]
    fn engines_are_parsed() {
        assert_eq!("auto".parse(), Ok(Engine::Auto));
        assert_eq!("demo".parse(), Ok(Engine::BuiltIn));
        let docker = Engine::Docker("/run/docker.sock".into());
        assert_eq!("unix:///run/docker.sock".parse(), Ok(docker.clone()));
        assert_eq!("/run/docker.sock".parse(), Ok(docker));
        assert!("tcp://10.0.0.1:2375".parse::<Engine>().unwrap_err().contains("unix:///var/run/docker.sock"));
    }
}
