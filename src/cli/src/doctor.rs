//! `peer doctor`: checks the cluster or this machine, and prints a fix for each finding.
//!
//! The agent runs the checks. If no local agent can, this process checks its own machine through
//! a [`MachineCheck`], which the program supplies so that this crate does not depend on the agent.

use crate::client::{ApiError, Client, default_data_dir, parse_socket_path};
use crate::console::Console;
use crate::error::CliError;
use crate::template;
use clap::Args;
use peer_api_types::{Check, Diagnosis, ErrorCode, Finding, Severity};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

/// The agent ends its checks after 60 seconds.
const TIMEOUT: Duration = Duration::from_secs(75);
/// Maximum number of findings in the output for people.
const MAX_FINDINGS: usize = 50;
/// Maximum number of node names in the heading of a finding.
const MAX_NODES: usize = 8;

const EXAMPLES: &str = "\
Examples:
  peer doctor
  sudo peer doctor                         before the first start, or if the agent does not start
  peer doctor --format json
  peer doctor --format '{{len .Findings}}'";

/// Check the cluster for problems, and print a fix for each
///
/// Checks the Docker Engine, kernel features, firewall, disks, clock and version of every node, the
/// ports and the MTU between the nodes, and the quorum. On a worker or without a running agent, it
/// checks only this machine. It changes nothing. It exits with status 1 if it finds an error, and
/// with 0 if it finds only warnings.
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
    let diagnosis = match (
        client.get_with_timeout("/peer/doctor", None, TIMEOUT).await,
        client.local_socket(),
    ) {
        (Ok(diagnosis), _) => diagnosis,
        // This machine is not the one that the user wants to check.
        (Err(error), None) => return Err(error.into()),
        (Err(error), Some(socket)) => {
            let data_dir = args.data_dir.clone().unwrap_or_else(default_data_dir);
            let is_expected = client.has_explicit_host() || data_dir.join("identity.json").exists();
            let (finding, is_port_unused) = agent_state(error, socket, is_expected);
            let mut findings = check_machine(MachineOptions {
                data_dir,
                engine,
                is_port_unused,
            })
            .await;
            findings.extend(finding);
            findings.sort();
            Diagnosis {
                machine_only: true,
                checked_nodes: 1,
                findings,
            }
        }
    };
    match format {
        None => console.print(&format_diagnosis(&diagnosis))?,
        Some("json") => console.line(&serde_json::json!(diagnosis).to_string())?,
        Some(format) => console.line(&template::render(format, &serde_json::json!(diagnosis))?)?,
    }
    let has_error = diagnosis
        .findings
        .iter()
        .any(|finding| finding.severity == Severity::Error);
    if has_error {
        Err(CliError::silent())
    } else {
        Ok(())
    }
}

/// Explains why the local agent did not run the checks, unless that is normal. Also returns whether
/// the agent's UDP port must be free. `is_expected` is false before the first start.
fn agent_state(error: ApiError, socket: &Path, is_expected: bool) -> (Option<Finding>, bool) {
    let is_stopped = || {
        use std::io::ErrorKind::{ConnectionRefused, NotFound};
        std::os::unix::net::UnixStream::connect(socket)
            .is_err_and(|e| matches!(e.kind(), NotFound | ConnectionRefused))
    };
    match error {
        _ if error.is(ErrorCode::Standby) => (None, true),
        _ if error.is(ErrorCode::Locked) => (
            Some(Finding::error(
                Check::Agent,
                "this node is locked",
                "run `peer unlock`",
            )),
            true,
        ),
        _ if error.is_not_found() => {
            let fix = "run `systemctl restart peer` to start the installed version";
            (
                Some(Finding::warning(
                    Check::Versions,
                    "the running agent is too old to check the cluster",
                    fix,
                )),
                false,
            )
        }
        ApiError::Unreachable { sent: false, .. } if is_stopped() => {
            let problem = format!("no agent is listening on {}", socket.display());
            let fix =
                "run `systemctl start peer`; if the agent exits, `journalctl -u peer` shows why";
            (
                is_expected.then(|| Finding::error(Check::Agent, problem, fix)),
                true,
            )
        }
        _ => {
            let error = CliError::from(error);
            let fix = error
                .hint_text()
                .unwrap_or("read the agent's log with `journalctl -u peer`");
            (
                Some(Finding::error(Check::Agent, error.message(), fix)),
                false,
            )
        }
    }
}

fn format_diagnosis(diagnosis: &Diagnosis) -> String {
    let mut text: String = diagnosis
        .findings
        .iter()
        .take(MAX_FINDINGS)
        .map(format_finding)
        .collect();
    if diagnosis.findings.len() > MAX_FINDINGS {
        text.push_str("To see more findings, add --format json.\n");
    }
    let count = |number: usize, noun: &str| {
        format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
    };
    let scope = if diagnosis.machine_only {
        "only this machine".to_owned()
    } else {
        count(diagnosis.checked_nodes, "node")
    };
    let errors = diagnosis
        .findings
        .iter()
        .filter(|finding| finding.severity == Severity::Error)
        .count();
    let result = match diagnosis.findings.len() {
        0 => "no problems found".to_owned(),
        total => format!(
            "{}, {}",
            count(errors, "error"),
            count(total - errors, "warning")
        ),
    };
    format!("{text}Checked {scope}: {result}.\n")
}

fn format_finding(
    Finding {
        severity,
        check,
        problem,
        fix,
        nodes,
    }: &Finding,
) -> String {
    let place = match nodes.split_at_checked(MAX_NODES) {
        _ if nodes.is_empty() => String::new(),
        Some((first, rest @ [_, ..])) => {
            format!(" on {} and {} more", first.join(", "), rest.len())
        }
        _ => format!(" on {}", nodes.join(", ")),
    };
    // The texts can come from other nodes, so they must not control the terminal.
    let lines = [
        format!("{severity} [{check}]{place}: {problem}"),
        format!("  fix: {fix}"),
    ];
    let [heading, fix] = lines.map(|line| line.replace(char::is_control, " "));
    format!("{heading}\n{fix}\n\n")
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
}
