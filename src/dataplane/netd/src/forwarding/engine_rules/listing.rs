//! The engine's rules in the output of `iptables -S`, and the commands for the
//! [fallback rules](super).

use super::Rule;
use peer_linux::tool::{ToolError, run};
use peer_model::networks::BRIDGE_PREFIX;

/// The routing mesh keeps its own rule directly behind this one.
pub(super) const USER_JUMP: &str = "-A FORWARD -j DOCKER-USER";
/// Since Docker 28, the rules of the bridges are behind this jump.
const ENGINE_JUMP: &str = "-A FORWARD -j DOCKER-FORWARD";

/// The output of `iptables -S` for two tables.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) filter: String,
    pub(super) nat: String,
}

impl Listing {
    pub(super) async fn read() -> Result<Self, ToolError> {
        Ok(Self {
            filter: run("iptables", &["-w", "5", "-S"], "").await?,
            nat: run("iptables", &["-w", "5", "-t", "nat", "-S"], "").await?,
        })
    }

    fn has_line(&self, line: &str) -> bool {
        self.filter.lines().any(|other| other == line)
    }

    pub(super) fn has_fallback(&self) -> bool {
        self.has_line(&format!("-A {}", fallback_rule()))
    }

    pub(super) fn contains(&self, rule: &Rule) -> bool {
        let (table, interface, target) = match rule {
            Rule::Jump => return self.has_line(ENGINE_JUMP),
            Rule::Accept(bridge) => (&self.filter, format!(" -i {bridge} "), "-j ACCEPT"),
            Rule::Masquerade(bridge) => (&self.nat, format!(" -o {bridge} "), "-j MASQUERADE"),
        };

        table
            .lines()
            .any(|line| line.contains(&interface) && line.ends_with(target))
    }

    /// Returns the commands that add the missing fallback rules. None are needed unless the policy
    /// drops packets.
    pub(super) fn fallback_commands(&self) -> Vec<String> {
        let mut commands = Vec::new();
        if !self.has_line("-P FORWARD DROP") {
            return commands;
        }

        for line in ["-N DOCKER-USER", USER_JUMP] {
            if !self.has_line(line) {
                commands.push(line.to_owned());
            }
        }

        if !self.has_fallback() {
            commands.push(format!("-A {}", fallback_rule()));
        }
        commands
    }

    /// Deletes the fallback rule for the bridges. The jump is the engine's, and stays.
    pub(super) async fn remove_fallback(&self) -> Result<(), ToolError> {
        if !self.has_fallback() {
            return Ok(());
        }

        commit(&[format!("-D {}", fallback_rule())]).await
    }
}

/// Accepts the packets that cross a bridge. Another table keeps different bridges apart.
fn fallback_rule() -> String {
    let bridges = format!("-i {BRIDGE_PREFIX}+ -o {BRIDGE_PREFIX}+");
    format!(r#"FORWARD {bridges} -m comment --comment "peer network" -j ACCEPT"#)
}

/// Runs iptables commands in one transaction.
pub(super) async fn commit(commands: &[String]) -> Result<(), ToolError> {
    let input = format!("*filter\n{}\nCOMMIT\n", commands.join("\n"));
    run("iptables-restore", &["-w", "5", "--noflush"], &input)
        .await
        .map(drop)
}
