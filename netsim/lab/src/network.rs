//! The lab's network and its faults: one bridge, and a namespace and a veth link per node.

use super::process::sh_ok;
use super::{BRIDGE, Lab, SUBNET, address, isolation, namespace, veth_name};
use anyhow::{Context, Result, ensure};
use std::path::Path;

/// Name of the nftables table that drops random packets.
const LOSS_TABLE: &str = "peerlab";

impl Lab {
    pub(super) fn create_bridge(&self) -> Result<()> {
        self.sh(&format!(
            "ip link add {BRIDGE} type bridge \
             && ip addr add {SUBNET}.254/24 dev {BRIDGE} && ip link set {BRIDGE} up"
        ))
    }

    pub(super) fn create_node_network(&self, node: usize) -> Result<()> {
        let ns = namespace(node);
        let veth = veth_name(node);

        self.sh(&format!(
            "ip netns add {ns} \
             && ip -n {ns} link set lo up \
             && ip link add {veth} type veth peer name eth0 netns {ns} \
             && ip link set {veth} master {BRIDGE} up \
             && ip -n {ns} addr add {}/24 dev eth0 \
             && ip -n {ns} link set eth0 up \
             && ip -n {ns} route add default via {SUBNET}.254",
            address(node)
        ))
    }

    /// Moves the calling thread into a node's network, until this handle is dropped.
    pub fn enter_node(&self, node: usize) -> Result<()> {
        isolation::enter_network(&Path::new("/run/netns").join(namespace(node)))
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
    pub fn link_bytes(&self, node: usize) -> Result<u64> {
        // `/sys/class/net` shows the host's links, and not those of the lab.
        let table = std::fs::read_to_string("/proc/thread-self/net/dev")?;
        let prefix = format!("{}:", veth_name(node));
        let row = table
            .lines()
            .find_map(|line| line.trim_start().strip_prefix(&prefix))
            .with_context(|| format!("node {node} has no link"))?;

        let counters = Vec::from_iter(row.split_whitespace());
        let received: u64 = counters[0].parse()?;
        let sent: u64 = counters[8].parse()?;
        Ok(received + sent)
    }

    pub(super) fn is_link_up(&self, node: usize) -> bool {
        sh_ok(&format!(
            "ip link show {} | grep -q 'state UP'",
            veth_name(node)
        ))
    }
}
