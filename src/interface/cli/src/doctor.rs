//! `peer doctor`: checks the cluster or this machine, and prints a fix for each finding.
//!
//! The agent runs the checks. If no local agent can, this process checks its own machine through
//! a [`MachineCheck`], which the program supplies so that this crate does not depend on the agent.

mod text;

use crate::client::{ApiError, Client, default_data_dir, parse_socket_path};
use crate::console::Console;
use crate::error::CliError;
use crate::template;
use clap::Args;
use peer_api_types::{Check, Diagnosis, ErrorCode, Finding, Severity};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;
use text::format_report;

/// The agent ends its checks after 60 seconds.
const TIMEOUT: Duration = Duration::from_secs(75);

const EXAMPLES: &str = "\
Examples:
  peer doctor
  sudo peer doctor                         before the first start, or if the agent does not start
  peer doctor --format json
  peer doctor --format '{{len .Findings}}'";

/// Check the cluster for problems, and print a fix for each
///
/// Lists the conditions of the cluster, such as a service that lacks replicas. It also checks the
/// Docker Engine, kernel features, firewall, disks and clock of every node, and the ports and the
/// MTU between the nodes. On a worker or without a running agent, it checks only this machine. It
/// changes nothing. It exits with status 1 if it finds an error, and with 0 if it finds only
/// warnings.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DoctorArgs {
    /// Format the output: json, or a Go template such as '{{len .Findings}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Data directory to check if no agent is running [default: /var/lib/peer, or
    /// ~/.local/share/peer]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Docker Engine to check if no agent is running [default: that of the last start, or
    /// unix:///var/run/docker.sock]
    #[arg(long, value_name = "unix:///PATH")]
    engine: Option<String>,
}

/// The input of a [`MachineCheck`].
#[derive(Debug)]
pub struct MachineOptions {
    /// The agent's data directory, which may not exist.
    pub data_dir: PathBuf,
    /// The socket of the Docker Engine, if the user specified one.
    pub engine: Option<PathBuf>,
    /// True if the agent has not opened its UDP port, so that the port must be free.
    pub is_port_unused: bool,
}

/// Checks the machine on which this process runs.
pub type MachineCheck = fn(MachineOptions) -> Pin<Box<dyn Future<Output = Vec<Finding>>>>;

/// The result of the checks.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Report {
    #[serde(flatten)]
    diagnosis: Diagnosis,
    /// Information that is not a problem, such as a system on which peer is not tested.
    #[serde(default)]
    notes: Vec<Finding>,
}

/// Runs `peer doctor`.
pub async fn run(
    args: &DoctorArgs,
    client: &Client,
    console: &mut Console,
    check_machine: MachineCheck,
) -> Result<(), CliError> {
    let engine = args
        .engine
        .as_deref()
        .map(|text| parse_socket_path("--engine", text))
        .transpose()?;
    let format = args.format.as_deref().filter(|format| !format.is_empty());
    if format.is_none() {
        console.note("Running the checks...");
    }

    let report: Report = match client.get_with_timeout("/peer/doctor", None, TIMEOUT).await {
        Ok(report) => report,
        Err(error) => {
            // With a remote agent, this machine is not the one that the user wants to check.
            let Some(socket) = client.socket() else {
                return Err(error.into());
            };

            let data_dir = args.data_dir.clone().unwrap_or_else(default_data_dir);
            // The agent has started before if it has created its identity.
            let is_expected = client.has_explicit_host() || data_dir.join("identity.json").exists();
            let state = agent_state(error, socket, is_expected);
            let options = MachineOptions {
                data_dir,
                engine,
                is_port_unused: state.is_port_unused,
            };
            machine_report(check_machine(options).await, state)
        }
    };

    match format {
        None => console.print(&format_report(&report))?,
        Some("json") => console.line(&serde_json::json!(report).to_string())?,
        Some(format) => console.line(&template::render(format, &serde_json::json!(report))?)?,
    }

    let has_error = report
        .diagnosis
        .findings
        .iter()
        .any(|finding| finding.severity == Severity::Error);
    if has_error {
        Err(CliError::silent())
    } else {
        Ok(())
    }
}

/// Combines the `findings` for this machine with the reason why its agent did not run the checks.
fn machine_report(mut findings: Vec<Finding>, agent: AgentState) -> Report {
    if let Some(finding) = agent.finding {
        findings.push(finding);
    }
    findings.sort();

    let (problems, notes): (Vec<_>, Vec<_>) = findings.into_iter().partition(is_problem);
    let diagnosis = Diagnosis {
        machine_only: true,
        checked_nodes: 1,
        findings: problems,
    };
    Report { diagnosis, notes }
}

/// Returns false for a note.
fn is_problem(finding: &Finding) -> bool {
    matches!(finding.severity, Severity::Error | Severity::Warning)
}

/// The state of a local agent that did not run the checks.
struct AgentState {
    /// Why it did not run them. `None` if that is normal.
    finding: Option<Finding>,
    /// True if the agent has not opened its UDP port, so that the port must be free.
    is_port_unused: bool,
}

/// Derives the agent's state from the `error` of the request. `is_expected` is true if an agent
/// should be running. It is false before the first start.
fn agent_state(error: ApiError, socket: &Path, is_expected: bool) -> AgentState {
    // An agent on standby runs, but is in no cluster yet. That is normal.
    if error.is(ErrorCode::Standby) {
        return AgentState {
            finding: None,
            is_port_unused: true,
        };
    }

    // A locked agent needs the unlock key to read its state.
    if error.is(ErrorCode::Locked) {
        let finding = Finding::error(Check::Agent, "this node is locked", "run `peer unlock`");
        return AgentState {
            finding: Some(finding),
            is_port_unused: true,
        };
    }

    if matches!(error, ApiError::Unreachable { sent: false, .. }) && has_no_listener(socket) {
        let problem = format!("no agent is listening on {}", socket.display());
        let fix = "run `systemctl start peer`, or select the agent's socket with -H; if the agent \
                   exits, `journalctl -u peer` shows why";
        return AgentState {
            finding: is_expected.then(|| Finding::error(Check::Agent, problem, fix)),
            is_port_unused: true,
        };
    }

    let error = CliError::from(error);
    let fix = error
        .hint_text()
        .unwrap_or("read the agent's log with `journalctl -u peer`");
    AgentState {
        finding: Some(Finding::error(Check::Agent, error.message(), fix)),
        is_port_unused: false,
    }
}

/// Returns true if the socket is missing or stale, as opposed to forbidden.
fn has_no_listener(socket: &Path) -> bool {
    UnixStream::connect(socket).is_err_and(|error| {
        matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::ConnectionRefused
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, console, error_response};
    use peer_api_types::ErrorBody;
    use serde_json::json;

    /// Runs the command on a machine without problems. Returns whether it succeeds, and its output.
    async fn doctor(client: &Client, data_dir: &Path) -> (bool, String) {
        let (mut console, out, _) = console(false);
        let args = DoctorArgs {
            format: None,
            data_dir: Some(data_dir.to_owned()),
            engine: None,
        };
        (
            run(&args, client, &mut console, |_| {
                Box::pin(async { Vec::new() })
            })
            .await
            .is_ok(),
            out.text(),
        )
    }

    #[tokio::test]
    async fn warnings_are_printed_with_fixes_and_do_not_fail() {
        let finding = Finding::warning(Check::Clock, "the clock is wrong", "set\x1bit")
            .on("node1")
            .on("node2");
        let agent =
            FakeAgent::start(move |_| (200, json!({ "CheckedNodes": 3, "Findings": [finding] })));
        let expected = "warning [clock] on node1, node2: the clock is wrong\n  fix: set it\n\n\
                        Checked 3 nodes: 0 errors, 1 warning.\n";
        assert_eq!(
            doctor(&agent.client(), Path::new("/nonexistent")).await,
            (true, expected.to_owned())
        );
    }

    #[tokio::test]
    async fn missing_agent_is_error_only_after_first_start() {
        let dir = tempfile::tempdir().unwrap();
        let client = Client::new(dir.path().join("peer.sock"));
        let healthy = "Checked only this machine: no problems found.\n".to_owned();
        assert_eq!(doctor(&client, dir.path()).await, (true, healthy));
        std::fs::write(dir.path().join("identity.json"), "").unwrap();
        let (is_ok, text) = doctor(&client, dir.path()).await;
        assert!(
            !is_ok && text.starts_with("error [agent]: no agent is listening on"),
            "{text}"
        );
    }

    #[tokio::test]
    async fn locked_agent_is_error_and_machine_is_checked() {
        let agent =
            FakeAgent::start(|_| error_response(503, ErrorBody::new(ErrorCode::Locked, "locked")));
        let (is_ok, text) = doctor(&agent.client(), Path::new("/nonexistent")).await;
        assert!(
            !is_ok && text.contains("run `peer unlock`") && text.contains("only this machine"),
            "{text}"
        );
    }

    fn note() -> Finding {
        Finding {
            severity: Severity::from("info"),
            ..Finding::warning(Check::from("system"), "not tested", "none")
        }
    }

    #[tokio::test]
    async fn note_is_printed_and_is_not_problem() {
        let agent = FakeAgent::start(|_| (200, json!({ "CheckedNodes": 3, "Notes": [note()] })));
        let expected = "info [system]: not tested\n  fix: none\n\n\
                        Checked 3 nodes: no problems found.\n";
        assert_eq!(
            doctor(&agent.client(), Path::new("/nonexistent")).await,
            (true, expected.to_owned())
        );
    }

    #[test]
    fn note_of_machine_without_agent_is_not_among_findings() {
        let agent = AgentState {
            finding: None,
            is_port_unused: true,
        };

        let report = machine_report(vec![note()], agent);
        assert!(report.diagnosis.findings.is_empty());
        assert_eq!(report.notes, [note()]);
    }
}
