//! The first phase of `peer node add`: checks every host and uploads the release, before any host
//! is changed.
//!
//! A host that is a node already must prove that it has that node's key.

use super::{HostState, NodeAdder, client_of};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::hosts::release::{self, ReleaseFile};
use crate::hosts::shell::{HostShell, Installation, Platform};
use crate::hosts::{SSH_LABEL, find_quorum_problem, proof};
use crate::ssh::{Destination, printable_line};
use peer_api_types::{Check, ClusterStatus, Diagnosis, Node};

/// A host that needs a release file.
struct PendingUpload {
    /// The index of the host's shell.
    shell: usize,
    platform: Platform,
}

impl NodeAdder<'_> {
    /// Checks all hosts, and uploads the release to those that need it.
    pub(super) async fn prepare(
        &mut self,
        console: &mut Console,
    ) -> Result<Vec<HostState>, CliError> {
        let mut files = release::verify_all(&self.args.file)?;
        let mut cluster_id = match &self.cluster {
            Some(client) => Some(check_cluster(client).await?),
            None => None,
        };

        let mut states = Vec::new();
        let mut uploads = Vec::new();
        let args = self.args;
        for (index, host) in args.hosts.iter().enumerate() {
            console.note(&format!("{host}: checking"));
            self.shells
                .push(HostShell::open(host.to_string(), Some(host.clone())).await?);

            if let Some(status) = self.shells[index].membership().await? {
                let node = self.verify_member(index, &status, &mut cluster_id).await?;
                states.push(HostState::Member(Box::new(node)));
                continue;
            }

            let shell = &mut self.shells[index];
            shell.step("check_new_node", &[]).await?;
            let platform = shell.platform().await?;
            let needs_installation = platform.installation == Installation::None;
            if needs_installation {
                // Without `--file`, the hosts get the binary of this process.
                if files.is_empty() {
                    files.push(ReleaseFile::running_binary()?);
                }

                // Fail before the first upload if no file suits this host.
                release::select(&files, &shell.name, &platform)?;
                uploads.push(PendingUpload {
                    shell: index,
                    platform,
                });
            } else {
                console.note(&format!(
                    "{host}: keeping the version of peer that is installed"
                ));
            }
            states.push(HostState::New { needs_installation });
        }

        for upload in uploads {
            let shell = &mut self.shells[upload.shell];
            let file = release::select(&files, &shell.name, &upload.platform)?;
            shell.stage(file, console).await?;
        }

        for shell in &mut self.shells {
            let warnings = warn_about_firewall(shell, console).await?;
            self.firewall_warnings.extend(warnings);
        }

        Ok(states)
    }

    /// Checks a host that is a node already, and has reported `status`. It must be a member of the
    /// cluster `cluster_id`. Returns the cluster's record of that member.
    ///
    /// With `--init`, the first host determines the cluster. This then sets `cluster_id` and
    /// `self.cluster`, which are `None` before.
    async fn verify_member(
        &mut self,
        index: usize,
        status: &ClusterStatus,
        cluster_id: &mut Option<String>,
    ) -> Result<Node, CliError> {
        let shell = &mut self.shells[index];

        // With `--init`, the other hosts join the cluster that the first one already has.
        if self.args.init && index == 0 {
            *cluster_id = Some(status.cluster_id.clone());
            self.cluster = client_of(shell);
        }

        let is_same_cluster = cluster_id.as_ref() == Some(&status.cluster_id);
        let client = match &self.cluster {
            Some(client) if is_same_cluster => client,
            _ => return Err(other_cluster_error(shell, status)),
        };

        let node = proof::verify_host(shell, &status.node.id, client).await?;
        check_destination(shell, &self.args.hosts[index], &node)?;
        Ok(node)
    }
}

/// Returns the id of the cluster. Fails if the cluster cannot admit a node.
async fn check_cluster(client: &Client) -> Result<String, CliError> {
    let status: ClusterStatus = client.get("/peer/status").await.map_err(|error| {
        CliError::from(error).hint(
            "select a node of the cluster with -H ssh://USER@HOST, or create a cluster with --init",
        )
    })?;

    match find_quorum_problem(&status) {
        Some(problem) => Err(CliError::new(format!("cannot add a node: {problem}"))
            .hint("check it with: peer status")),
        None => Ok(status.cluster_id),
    }
}

/// Fails if the member's label names another SSH server than `host`. A host that forwards its SSH
/// port to a member passes the proof, because the session does end on that member.
fn check_destination(shell: &HostShell, host: &Destination, node: &Node) -> Result<(), CliError> {
    let label = node.spec.labels.get(SSH_LABEL);
    let Some(known) = label.and_then(|label| label.parse::<Destination>().ok()) else {
        return Ok(());
    };
    if known.is_same_server(host) {
        return Ok(());
    }

    let id = &node.id;
    let reason = format!("the connection leads to node {id}, whose SSH destination is {known}");
    Err(shell.error(&reason).hint(format!(
        "if both are the same machine, run: peer node update --label-add {SSH_LABEL}={host} {id}"
    )))
}

fn other_cluster_error(shell: &HostShell, status: &ClusterStatus) -> CliError {
    let reason = format!(
        "the host is a node of another cluster ({})",
        printable_line(&status.cluster_id)
    );
    shell
        .error(&reason)
        .hint("to move it, first run on that host: peer leave")
}

/// Prints and returns the problems of the host's firewall, each with its fix. They are only
/// warnings, because a single node needs no open port, and the agent may use another interface than
/// the checked one.
async fn warn_about_firewall(
    shell: &mut HostShell,
    console: &mut Console,
) -> Result<Vec<String>, CliError> {
    let output = shell.step("diagnose", &[]).await?;
    let Ok(diagnosis) = serde_json::from_str::<Diagnosis>(&output) else {
        console.warn(&format!(
            "{}: cannot check the firewall; run `peer doctor` on the host",
            shell.name
        ));
        return Ok(Vec::new());
    };

    let mut warnings = Vec::new();
    for finding in diagnosis.findings {
        if finding.check == Check::Firewall {
            let text = printable_line(&format!("{}; {}", finding.problem, finding.fix));
            let warning = format!("{}: {text}", shell.name);
            console.warn(&warning);
            warnings.push(warning);
        }
    }
    Ok(warnings)
}
