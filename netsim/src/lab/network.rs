//! The lab's network and its faults: one bridge, and a namespace and a veth link per node.
//!
//! Each resource is listed in the state file before it is created, and then gets an interface alias
//! with the lab's directory. Teardown removes only listed resources, and never one with another
//! lab's alias.

use super::process::{has_life, sh_ok, shell};
use super::{Agents, BRIDGE, Lab, LabConfig, NODES_MAX, SUBNET, address, link, namespace};
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Precedes the lab's directory in an interface alias.
const MARKED: &str = "peerlab ";

/// Name of the nftables table that drops random packets.
const LOSSES: &str = "peerlab";

/// An existing network namespace or link.
struct Thing {
    is_namespace: bool,
    /// The link's alias. For a namespace, the alias of its loopback interface.
    mark: Option<String>,
}

impl Lab {
    /// Returns the names of all namespaces and links of a lab of this size.
    pub(super) fn names(nodes: usize) -> impl Iterator<Item = String> {
        std::iter::once(BRIDGE.to_owned()).chain((1..=nodes).flat_map(|node| [namespace(node), link(node)]))
    }

    /// Fails if a namespace or link that the lab needs already exists.
    pub(super) fn check_names(nodes: usize) -> Result<()> {
        for name in Self::names(nodes) {
            let there = Self::look_at(&name).is_some();
            ensure!(!there, "{name} exists: another lab is up (stop it with: lab down), or another program created it");
        }
        Ok(())
    }

    /// Removes the remains of labs that died together with their watchdogs, for example when all
    /// processes on the machine were killed. The remains would block every later lab.
    pub fn bury_the_dead() -> Result<()> {
        let names: Vec<String> = Self::names(NODES_MAX).collect();
        let mark = |name: &String| Self::look_at(name)?.mark?.strip_prefix(MARKED).map(PathBuf::from);
        let dirs: BTreeSet<PathBuf> = names.iter().filter_map(mark).collect();
        for dir in dirs.into_iter().filter(|dir| !has_life(dir)) {
            if let Ok(mut dead) = Self::attach(dir.clone()) {
                dead.down()?;
            } else {
                // The state file is gone. Remove only the network resources that carry this lab's
                // alias.
                let made = names.iter().filter(|name| mark(name).as_ref() == Some(&dir)).cloned().collect();
                let config = LabConfig { nodes: 0, dir, peer: None };
                let agents = Agents::default();
                Self { config, agents, made, owned: false, guard: None }.remove_network()?;
            }
        }
        Ok(())
    }

    /// Looks up a namespace or link by name.
    fn look_at(name: &str) -> Option<Thing> {
        let is_namespace = sh_ok(&format!("ip netns list | grep -qE '^{name}( |$)'"));
        let look = if is_namespace { format!("ip -n {name} link show lo") } else { format!("ip link show {name}") };
        let shown = shell(&look).ok()?;
        let text = String::from_utf8_lossy(&shown.stdout);
        let mark = text.lines().find_map(|line| line.trim().strip_prefix("alias ")).map(str::to_owned);
        (is_namespace || shown.status.success()).then_some(Thing { is_namespace, mark })
    }

    fn alias(&self) -> String {
        format!("{MARKED}{}", self.config.dir.display())
    }

    pub(super) fn make_bridge(&self) -> Result<()> {
        let alias = self.alias();
        self.sh(&format!(
            "ip link add {BRIDGE} type bridge && ip link set {BRIDGE} alias '{alias}' \
             && ip addr add {SUBNET}.254/24 dev {BRIDGE} && ip link set {BRIDGE} up"
        ))
    }

    pub(super) fn make_node(&self, node: usize) -> Result<()> {
        let (ns, veth, alias) = (namespace(node), link(node), self.alias());
        self.sh(&format!(
            "ip netns add {ns} && ip -n {ns} link set lo alias '{alias}' up \
             && ip link add {veth} type veth peer name eth0 netns {ns} && ip link set {veth} alias '{alias}' \
             && ip link set {veth} master {BRIDGE} up && ip -n {ns} addr add {}/24 dev eth0 \
             && ip -n {ns} link set eth0 up && ip -n {ns} route add default via {SUBNET}.254",
            address(node)
        ))
    }

    /// Removes the lab's namespaces and links. Stops with an error at one that has another lab's
    /// alias.
    pub(super) fn remove_network(&self) -> Result<()> {
        for name in &self.made {
            let Some(Thing { is_namespace, mark }) = Self::look_at(name) else { continue };
            // A missing alias means that the creating process died before it could set the alias.
            ensure!(mark.as_ref().is_none_or(|mark| *mark == self.alias()), "{name} belongs to another lab: {mark:?}");
            sh_ok(&if is_namespace { format!("ip netns del {name}") } else { format!("ip link del {name}") });
        }
        Ok(())
    }

    /// Sets a node's link up or down.
    pub fn set_link(&self, node: usize, up: bool) -> Result<()> {
        self.sh(&format!("ip link set {} {}", link(node), if up { "up" } else { "down" }))
    }

    /// Silently drops all packets between two nodes, in both directions.
    pub fn cut(&self, a: usize, b: usize) -> Result<()> {
        ensure!(a != b, "a node can't be cut from itself");
        self.deafen(a, b)?;
        self.deafen(b, a)
    }

    /// Silently drops the packets that `node` receives from `from`.
    pub fn deafen(&self, node: usize, from: usize) -> Result<()> {
        // Insert the rule before dockerd's rules, for both local and forwarded packets.
        self.drop_rule("-I", node, from)
    }

    /// Reverts one call of [`Lab::block_from`].
    pub fn undeafen(&self, node: usize, from: usize) -> Result<()> {
        self.drop_rule("-D", node, from)
    }

    fn drop_rule(&self, change: &str, node: usize, from: usize) -> Result<()> {
        let rule = format!("-s {} -m comment --comment peerlab -j DROP", address(from));
        self.sh(&format!(
            "for chain in INPUT FORWARD; do ip netns exec {} iptables -w {change} $chain {rule} || exit 1; done",
            namespace(node)
        ))
    }

    /// Drops `percent` percent of the packets that `node` receives from other nodes. 0 disables the
    /// loss.
    pub fn lose(&self, node: usize, percent: u32) -> Result<()> {
        let nft = format!("ip netns exec {} nft", namespace(node));
        self.sh(&format!("{nft} add table ip {LOSSES} && {nft} delete table ip {LOSSES}"))?;
        if percent == 0 {
            return Ok(());
        }
        // Drop before connection tracking and forwarding. Clients use the bridge's address and are
        // exempt.
        let rules = format!(
            "table ip {LOSSES} {{ chain losses {{ type filter hook prerouting priority -350; \
             ip saddr {SUBNET}.0/24 ip saddr != {SUBNET}.254 numgen random mod 100 < {percent} drop; }}; }}"
        );
        self.sh(&format!("{nft} '{rules}'"))
    }

    /// Removes all partitions and packet loss, and brings all links up.
    pub fn heal(&self) -> Result<()> {
        for node in 1..=self.config.nodes {
            let ns = namespace(node);
            self.lose(node, 0)?;
            self.sh(&format!(
                "ip netns exec {ns} iptables -w -S | grep -- '--comment peerlab' | sed 's/^-A/-D/' | \
                 while read -r rule; do ip netns exec {ns} iptables -w $rule; done; ip link set {} up",
                link(node)
            ))?;
        }
        Ok(())
    }

    /// Returns the total bytes sent and received on a node's link.
    pub(super) fn cable_bytes(&self, node: usize) -> Result<u64> {
        let count = |name: &str| -> Result<u64> {
            let text = std::fs::read_to_string(format!("/sys/class/net/{}/statistics/{name}", link(node)))?;
            Ok(text.trim().parse()?)
        };
        Ok(count("rx_bytes")? + count("tx_bytes")?)
    }

    pub(super) fn is_plugged(&self, node: usize) -> bool {
        sh_ok(&format!("ip link show {} | grep -q 'state UP'", link(node)))
    }
}
