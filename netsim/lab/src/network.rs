//! The lab's network and its faults: one bridge, and a namespace and a veth link per node.
//!
//! Each resource is listed in the state file before it is created, and then gets an interface alias
//! with the lab's directory. Teardown removes only listed resources, and never a resource with
//! another lab's alias.

use super::process::{has_processes, sh_ok, shell};
use super::{
    AgentOptions, BRIDGE, Lab, LabConfig, NODES_MAX, SUBNET, address, namespace, veth_name,
};
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Precedes the lab's directory in an interface alias.
const ALIAS_PREFIX: &str = "peerlab ";

/// Name of the nftables table that drops random packets.
const LOSS_TABLE: &str = "peerlab";

/// An existing network namespace or link.
struct NetworkResource {
    is_namespace: bool,
    /// The link's alias. For a namespace, the alias of its loopback interface.
    alias: Option<String>,
}

impl Lab {
    /// Returns the names of all namespaces and links of a lab of this size.
    pub(super) fn resource_names(nodes: usize) -> impl Iterator<Item = String> {
        std::iter::once(BRIDGE.to_owned())
            .chain((1..=nodes).flat_map(|node| [namespace(node), veth_name(node)]))
    }

    /// Fails if a namespace or link that the lab needs already exists.
    pub(super) fn check_names_unused(nodes: usize) -> Result<()> {
        for name in Self::resource_names(nodes) {
            let exists = Self::find_resource(&name).is_some();
            ensure!(
                !exists,
                "{name} exists: another lab is up (stop it with: lab down), \
                 or another program created it"
            );
        }
        Ok(())
    }

    /// Removes the remains of labs that died together with their watchdogs, for example when all
    /// processes on the machine were killed. The remains would block every later lab.
    pub fn remove_orphaned_labs() -> Result<()> {
        let dirs: BTreeSet<PathBuf> = Self::resource_names(NODES_MAX)
            .filter_map(|name| Self::owner_dir(&name))
            .collect();

        for dir in dirs {
            if has_processes(&dir) {
                continue;
            }

            match Self::attach(dir.clone()) {
                Ok(mut orphan) => orphan.down()?,
                Err(_) => Self::remove_network_without_state(dir)?,
            }
        }
        Ok(())
    }

    /// Removes the namespaces and links that carry the alias of a lab whose state file is gone.
    fn remove_network_without_state(dir: PathBuf) -> Result<()> {
        let resources = Self::resource_names(NODES_MAX)
            .filter(|name| Self::owner_dir(name).as_ref() == Some(&dir))
            .collect();

        let orphan = Self {
            config: LabConfig {
                nodes: 0,
                dir,
                peer: None,
            },
            agents: AgentOptions::default(),
            resources,
            owned: false,
            watchdog: None,
        };
        orphan.remove_network()
    }

    /// Returns the directory of the lab whose alias a namespace or link carries.
    fn owner_dir(name: &str) -> Option<PathBuf> {
        let alias = Self::find_resource(name)?.alias?;
        alias.strip_prefix(ALIAS_PREFIX).map(PathBuf::from)
    }

    /// Looks up a namespace or link by name.
    fn find_resource(name: &str) -> Option<NetworkResource> {
        let is_namespace = sh_ok(&format!("ip netns list | grep -qE '^{name}( |$)'"));
        let command = if is_namespace {
            format!("ip -n {name} link show lo")
        } else {
            format!("ip link show {name}")
        };
        let output = shell(&command).ok()?;
        if !is_namespace && !output.status.success() {
            return None;
        }

        let text = String::from_utf8_lossy(&output.stdout);
        let alias = text
            .lines()
            .find_map(|line| line.trim().strip_prefix("alias "))
            .map(str::to_owned);
        Some(NetworkResource {
            is_namespace,
            alias,
        })
    }

    fn alias(&self) -> String {
        format!("{ALIAS_PREFIX}{}", self.config.dir.display())
    }

    pub(super) fn create_bridge(&self) -> Result<()> {
        let alias = self.alias();
        self.sh(&format!(
            "ip link add {BRIDGE} type bridge && ip link set {BRIDGE} alias '{alias}' \
             && ip addr add {SUBNET}.254/24 dev {BRIDGE} && ip link set {BRIDGE} up"
        ))
    }

    pub(super) fn create_node_network(&self, node: usize) -> Result<()> {
        let ns = namespace(node);
        let veth = veth_name(node);
        let alias = self.alias();

        self.sh(&format!(
            "ip netns add {ns} \
             && ip -n {ns} link set lo alias '{alias}' up \
             && ip link add {veth} type veth peer name eth0 netns {ns} \
             && ip link set {veth} alias '{alias}' \
             && ip link set {veth} master {BRIDGE} up \
             && ip -n {ns} addr add {}/24 dev eth0 \
             && ip -n {ns} link set eth0 up \
             && ip -n {ns} route add default via {SUBNET}.254",
            address(node)
        ))
    }

    /// Removes the lab's namespaces and links. Stops with an error at a resource that has another
    /// lab's alias.
    pub(super) fn remove_network(&self) -> Result<()> {
        for name in &self.resources {
            let Some(NetworkResource {
                is_namespace,
                alias,
            }) = Self::find_resource(name)
            else {
                continue;
            };

            // A missing alias means that the creating process died before it could set the alias.
            ensure!(
                alias.as_ref().is_none_or(|alias| *alias == self.alias()),
                "{name} belongs to another lab: {alias:?}"
            );

            let command = if is_namespace {
                format!("ip netns del {name}")
            } else {
                format!("ip link del {name}")
            };
            sh_ok(&command);
        }
        Ok(())
    }

    /// Sets a node's link up or down.
    pub fn set_link(&self, node: usize, up: bool) -> Result<()> {
        self.sh(&format!(
            "ip link set {} {}",
            veth_name(node),
            if up { "up" } else { "down" }
        ))
    }

    /// Makes the link of a node silently drop packets of more than `mtu` bytes. The node's own
    /// interface keeps its MTU.
    pub fn set_path_mtu(&self, node: usize, mtu: u16) -> Result<()> {
        // Packets that use segmentation offload would be exempt from the limit.
        for sender in 1..=self.config.nodes {
            self.sh(&format!(
                "ip -n {} link set eth0 gso_max_segs 1",
                namespace(sender)
            ))?;
        }

        self.sh(&format!("ip link set {} mtu {mtu}", veth_name(node)))
    }

    /// Silently drops all packets between two nodes, in both directions.
    pub fn cut(&self, a: usize, b: usize) -> Result<()> {
        ensure!(a != b, "a node cannot be cut from itself");
        self.block_from(a, b)?;
        self.block_from(b, a)
    }

    /// Silently drops the packets that `node` receives from `from`.
    pub fn block_from(&self, node: usize, from: usize) -> Result<()> {
        // Insert the rule before dockerd's rules, for both local and forwarded packets.
        self.drop_rule("-I", node, from)
    }

    /// Reverts one call of [`Lab::block_from`].
    pub fn unblock_from(&self, node: usize, from: usize) -> Result<()> {
        self.drop_rule("-D", node, from)
    }

    /// Inserts (`-I`) or deletes (`-D`) the iptables rules that drop the packets of `from`.
    fn drop_rule(&self, operation: &str, node: usize, from: usize) -> Result<()> {
        let rule = format!("-s {} -m comment --comment peerlab -j DROP", address(from));
        self.sh(&format!(
            "for chain in INPUT FORWARD; do \
             ip netns exec {} iptables -w {operation} $chain {rule} || exit 1; done",
            namespace(node)
        ))
    }

    /// Drops `percent` percent of the packets that `node` receives from other nodes. 0 disables the
    /// loss.
    pub fn set_packet_loss(&self, node: usize, percent: u32) -> Result<()> {
        let nft = format!("ip netns exec {} nft", namespace(node));

        // Remove the previous rules. Adding the table first lets the deletion succeed without any.
        self.sh(&format!(
            "{nft} add table ip {LOSS_TABLE} && {nft} delete table ip {LOSS_TABLE}"
        ))?;
        if percent == 0 {
            return Ok(());
        }

        // Drop before connection tracking and forwarding. Clients use the bridge's address and are
        // exempt.
        let rules = format!(
            "table ip {LOSS_TABLE} {{ chain losses {{ type filter hook prerouting priority -350; \
             ip saddr {SUBNET}.0/24 ip saddr != {SUBNET}.254 \
             numgen random mod 100 < {percent} drop; }}; }}"
        );
        self.sh(&format!("{nft} '{rules}'"))
    }

    /// Removes all partitions and packet loss, and brings all links up.
    pub fn heal(&self) -> Result<()> {
        for node in 1..=self.config.nodes {
            self.set_packet_loss(node, 0)?;

            // List the rules with the lab's comment, and turn each into the command to delete it.
            let ns = namespace(node);
            self.sh(&format!(
                "ip netns exec {ns} iptables -w -S | grep -- '--comment peerlab' \
                 | sed 's/^-A/-D/' \
                 | while read -r rule; do ip netns exec {ns} iptables -w $rule; done; \
                 ip link set {} up",
                veth_name(node)
            ))?;
        }
        Ok(())
    }

    /// Returns the total bytes sent and received on a node's link.
    pub(super) fn link_bytes(&self, node: usize) -> Result<u64> {
        Ok(link_statistic(node, "rx_bytes")? + link_statistic(node, "tx_bytes")?)
    }

    pub(super) fn is_link_up(&self, node: usize) -> bool {
        sh_ok(&format!(
            "ip link show {} | grep -q 'state UP'",
            veth_name(node)
        ))
    }
}

/// Reads a counter of the host side of a node's link.
fn link_statistic(node: usize, name: &str) -> Result<u64> {
    let path = format!("/sys/class/net/{}/statistics/{name}", veth_name(node));
    Ok(std::fs::read_to_string(path)?.trim().parse()?)
}
