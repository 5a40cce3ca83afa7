//! The diagnosis of a cluster: `/peer/doctor`.

use serde::{Deserialize, Serialize};

use crate::serde_support::string_enum;
use crate::{Condition, SubjectKind};

/// The response of `GET /peer/doctor`.
///
/// The agent adds `Notes`: findings with the severity `info`, which are not problems.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Diagnosis {
    /// Whether only one machine was checked, without the other nodes and the paths to them.
    pub machine_only: bool,
    /// The number of machines that ran their checks.
    pub checked_nodes: usize,
    /// The problems, errors first. Empty for a healthy cluster.
    pub findings: Vec<Finding>,
}

/// One problem and its fix.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Finding {
    /// How serious the problem is.
    pub severity: Severity,
    /// The check that found the problem, or the kind of a [`Condition`].
    pub check: Check,
    /// What is wrong.
    pub problem: String,
    /// What the operator can do about it.
    pub fix: String,
    /// The hostnames of the nodes that have the problem. Empty if it concerns the whole cluster, or
    /// a machine without a running agent.
    pub nodes: Vec<String>,
}

impl Finding {
    /// Creates a finding with [`Severity::Error`] and without nodes.
    pub fn error(check: Check, problem: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            severity: Severity::Error,
            check,
            problem: problem.into(),
            fix: fix.into(),
            nodes: Vec::new(),
        }
    }

    /// Creates a finding with [`Severity::Warning`] and without nodes.
    pub fn warning(check: Check, problem: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            ..Self::error(check, problem, fix)
        }
    }

    /// Adds a node that has the problem.
    pub fn on(mut self, hostname: impl Into<String>) -> Self {
        self.nodes.push(hostname.into());
        self
    }
}

impl From<Condition> for Finding {
    fn from(condition: Condition) -> Self {
        let Condition {
            severity,
            kind,
            subject,
            cause,
            fix,
        } = condition;
        let finding = Self {
            severity,
            check: Check::from(kind.as_str()),
            problem: cause,
            fix,
            nodes: Vec::new(),
        };

        match subject.kind {
            SubjectKind::Cluster => finding,
            SubjectKind::Node => finding.on(subject.name),
            _ => Self {
                problem: format!("{subject}: {}", finding.problem),
                ..finding
            },
        }
    }
}

string_enum! {
    /// The seriousness of a [`Finding`] or a [`Condition`], most serious first.
    pub enum Severity {
        /// Something does not work.
        Error = "error",
        /// Something works with restrictions, or is about to fail.
        Warning = "warning",
    }
}

string_enum! {
    /// The subject of a [`Finding`]. Causes come before their usual effects.
    pub enum Check {
        /// The Docker Engine.
        Engine = "engine",
        /// The kernel's features, the network tools and the agent's privileges.
        Kernel = "kernel",
        /// A machine's own firewall.
        Firewall = "firewall",
        /// The file systems of the agent and the engine.
        Disk = "disk",
        /// An agent and its data directory.
        Agent = "agent",
        /// The ports between nodes, and published ports.
        Ports = "ports",
        /// The packet size between nodes.
        Mtu = "mtu",
        /// The nodes' wall clocks.
        Clock = "clock",
        /// A node's copy of the command log.
        Quorum = "quorum",
        /// The DNS records and the HTTP port of the routes' hosts, their targets, and the DNS hook.
        Routes = "routes",
    }
}
