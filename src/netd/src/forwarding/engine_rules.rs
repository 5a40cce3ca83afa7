//! Detection of a flush of the engine's iptables rules, which the engine restores only when it
//! restarts.
//!
//! No probe can show that containers have lost their way to the outside, because an operator may
//! block it on purpose. A rule counts as missing only if this daemon has seen it before, so an
//! engine that does not manage iptables causes no alarm.
//!
//! A flush leaves the policy `DROP` of the `FORWARD` chain, which also stops the cluster network
//! and the published ports. Until the engine's rules are back, the *fallback* rules let those pass.
//! They are appended, so every rule of the operator comes first.

use peer_linux::netlink::Netlink;
use peer_linux::tool::{ToolError, run};
use peer_model::network::BRIDGE_PREFIX;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use tokio::time::Instant;

/// How long a listing is reused. A change with iptables-legacy does not show in the generation.
const MAX_LISTING_AGE: Duration = Duration::from_secs(15);
/// The routing mesh keeps its own rule directly behind this one.
const USER_JUMP: &str = "-A FORWARD -j DOCKER-USER";
/// Since Docker 28, the rules of the bridges are behind this jump.
const ENGINE_JUMP: &str = "-A FORWARD -j DOCKER-FORWARD";

/// A bridge of the engine that exists on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bridge {
    /// The name of the device.
    pub name: String,
    /// True if its containers have no access to the outside.
    pub is_internal: bool,
}

/// One of the engine's rules. Its exact text depends on the engine's version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    Jump,
    /// Accepts the packets from this bridge.
    Accept(String),
    /// Translates the source address of the packets that leave this bridge's subnet.
    Masquerade(String),
}

/// The output of `iptables -S` for two tables.
#[derive(Default)]
struct Listing {
    filter: String,
    nat: String,
}

impl Listing {
    async fn read() -> Result<Self, ToolError> {
        Ok(Self {
            filter: run("iptables", &["-w", "5", "-S"], "").await?,
            nat: run("iptables", &["-w", "5", "-t", "nat", "-S"], "").await?,
        })
    }

    fn has_line(&self, line: &str) -> bool {
        self.filter.lines().any(|other| other == line)
    }

    fn has_fallback(&self) -> bool {
        self.has_line(&format!("-A {}", fallback_rule()))
    }

    fn contains(&self, rule: &Rule) -> bool {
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
    fn fallback_commands(&self) -> Vec<String> {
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
    async fn remove_fallback(&self) -> Result<(), ToolError> {
        if !self.has_fallback() {
            return Ok(());
        }

        commit(&[format!("-D {}", fallback_rule())]).await
    }
}

/// Accepts the packets that cross a bridge. The host guard keeps different bridges apart.
fn fallback_rule() -> String {
    let bridges = format!("-i {BRIDGE_PREFIX}+ -o {BRIDGE_PREFIX}+");
    format!(r#"FORWARD {bridges} -m comment --comment "peer network" -j ACCEPT"#)
}

/// Runs iptables commands in one transaction.
async fn commit(commands: &[String]) -> Result<(), ToolError> {
    let input = format!("*filter\n{}\nCOMMIT\n", commands.join("\n"));
    run("iptables-restore", &["-w", "5", "--noflush"], &input)
        .await
        .map(drop)
}

/// Removes the fallback rule. Errors are ignored, because the node may have no iptables.
pub async fn uninstall() {
    if let Ok(listing) = Listing::read().await {
        let _ = listing.remove_fallback().await;
    }
}

/// Remembers the engine's rules, and compares them with the current ones.
pub struct EngineRules {
    netlink: Netlink,
    /// The nftables generation, the bridges and the time of the last listing.
    generation: Option<u32>,
    bridges: Vec<Bridge>,
    listed_at: Option<Instant>,
    seen: BTreeSet<Rule>,
    /// The rules in `seen` that the last listing lacked.
    missing: BTreeSet<Rule>,
}

impl EngineRules {
    /// Watches the rules of the calling thread's namespace.
    pub fn open() -> io::Result<Self> {
        Ok(Self {
            netlink: Netlink::open()?,
            generation: None,
            bridges: Vec::new(),
            listed_at: None,
            seen: BTreeSet::new(),
            missing: BTreeSet::new(),
        })
    }

    /// Returns true if rules for `bridges` have disappeared, and updates the fallback rules.
    /// Without `must_list`, it runs `iptables` only if something may have changed.
    pub async fn are_missing(&mut self, bridges: Vec<Bridge>, must_list: bool) -> bool {
        let generation = self.netlink.generation().ok();
        let is_unchanged = generation == self.generation && bridges == self.bridges;
        let is_recent = self
            .listed_at
            .is_some_and(|at| at.elapsed() < MAX_LISTING_AGE);

        if must_list || !is_unchanged || !is_recent {
            self.generation = generation;
            self.bridges = bridges;
            self.listed_at = Some(Instant::now());

            if let Err(error) = self.refresh().await {
                tracing::debug!(%error, "cannot check the engine's iptables rules");
            }
        }

        !self.missing.is_empty()
    }

    async fn refresh(&mut self) -> Result<(), ToolError> {
        let listing = Listing::read().await?;
        let missing_before = std::mem::take(&mut self.missing);
        self.missing = update_seen(&mut self.seen, &self.bridges, &listing);

        if !self.missing.is_empty() && engine_uses_nftables().await {
            self.seen.clear();
            self.missing.clear();
        }

        if self.missing.is_empty() {
            return listing.remove_fallback().await;
        }

        // The engine removes a network's rules just before its bridge, so require two listings.
        let mut still_missing = self.missing.intersection(&missing_before);
        let is_filter_flushed = still_missing.any(|rule| !matches!(rule, Rule::Masquerade(_)));
        let commands = listing.fallback_commands();
        if is_filter_flushed && !commands.is_empty() {
            tracing::warn!(
                "another program removed Docker's iptables rules; adding rules for the cluster \
                 network and the published ports"
            );
            commit(&commands).await?;
        }
        Ok(())
    }
}

/// Returns true if the engine has moved its rules to its nftables backend.
async fn engine_uses_nftables() -> bool {
    let arguments = ["list", "table", "ip", "docker-bridges"];
    run("nft", &arguments, "").await.is_ok()
}

/// Adds the rules in `listing` to `seen`, and forgets those of other bridges. Returns the rules
/// that were seen before and are not listed.
fn update_seen(seen: &mut BTreeSet<Rule>, bridges: &[Bridge], listing: &Listing) -> BTreeSet<Rule> {
    let mut candidates = vec![Rule::Jump];
    for bridge in bridges {
        candidates.push(Rule::Accept(bridge.name.clone()));
        if !bridge.is_internal {
            candidates.push(Rule::Masquerade(bridge.name.clone()));
        }
    }

    let seen_before = std::mem::take(seen);
    let mut missing = BTreeSet::new();
    for rule in candidates {
        // The fallback rule shows that an earlier daemon has seen the bridges' rules.
        let is_replaced = listing.has_fallback() && matches!(rule, Rule::Accept(_));

        if listing.contains(&rule) {
            seen.insert(rule);
        } else if is_replaced || seen_before.contains(&rule) {
            seen.insert(rule.clone());
            missing.insert(rule);
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCEPT: &str = "-A FORWARD -i pb-a ! -o pb-a -j ACCEPT";
    const MASQUERADE: &str = "-A POSTROUTING -s 10.1.0.0/24 ! -o pb-a -j MASQUERADE";

    fn listing(filter: &str, nat: &str) -> Listing {
        Listing {
            filter: filter.to_owned(),
            nat: nat.to_owned(),
        }
    }

    #[test]
    fn rule_is_missing_only_if_it_was_seen_and_its_bridge_exists() {
        let bridges = [Bridge {
            name: "pb-a".to_owned(),
            is_internal: false,
        }];
        let mut seen = BTreeSet::new();

        assert!(update_seen(&mut seen, &bridges, &Listing::default()).is_empty());
        assert!(update_seen(&mut seen, &bridges, &listing(ACCEPT, MASQUERADE)).is_empty());
        assert_eq!(
            update_seen(&mut seen, &bridges, &listing(ACCEPT, "")),
            BTreeSet::from([Rule::Masquerade("pb-a".to_owned())])
        );
        assert!(update_seen(&mut seen, &[], &Listing::default()).is_empty());
    }

    #[test]
    fn fallback_is_appended_once_and_only_if_the_policy_drops() {
        let commands = listing("-P FORWARD DROP", "").fallback_commands();
        assert_eq!(commands[..2], ["-N DOCKER-USER", USER_JUMP]);
        assert!(commands[2].starts_with("-A FORWARD -i pb-+ -o pb-+ "));

        let repaired = format!("-P FORWARD DROP\n{}", commands.join("\n"));
        for filter in [repaired.as_str(), "-P FORWARD ACCEPT"] {
            assert!(listing(filter, "").fallback_commands().is_empty());
        }
    }
}
