//! Runs the network conformance suite on real QUIC over loopback. The simulator's network passes
//! the same suite.

use crate::conformance::net::{LinkEvent, NetDriver};
use crate::support::TIMEOUT;
use crate::support::net::{
    Node, NodeRuntime, ban_of, founder, loopback, member_of, start_killable,
};
use peer_transport::NetEvent;
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// Three nodes on loopback. Each has its own runtime, so that a test can kill it.
struct LoopbackCluster {
    nodes: Vec<(Option<NodeRuntime>, Node)>,
    runtime: Runtime,
}

fn as_running((node_runtime, node): (NodeRuntime, Node)) -> (Option<NodeRuntime>, Node) {
    (Some(node_runtime), node)
}

impl LoopbackCluster {
    fn new() -> Self {
        let founder = founder();
        let identities = [founder.clone(), member_of(&founder), member_of(&founder)];
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        Self {
            nodes: identities
                .iter()
                .map(|id| as_running(start_killable(id, loopback())))
                .collect(),
            runtime,
        }
    }

    fn index_of(&self, id: peer_model::ids::NodeId) -> usize {
        self.nodes
            .iter()
            .position(|(_, node)| node.id() == id)
            .expect("the id belongs to a test node")
    }
}

impl NetDriver for LoopbackCluster {
    fn send(&mut self, from: usize, to: usize, datagram: bool, bytes: &[u8]) {
        let (to, (node_runtime, node)) = (&self.nodes[to].1, &self.nodes[from]);
        let _runtime_guard = node_runtime
            .as_ref()
            .expect("the sending node is running")
            .enter();
        node.net.send(to.id(), to.addr, bytes.to_vec(), datagram);
    }

    fn next(&mut self, receiver: usize) -> LinkEvent {
        loop {
            let event = self
                .runtime
                .block_on(async { timeout(TIMEOUT, self.nodes[receiver].1.events.recv()).await });
            match event
                .unwrap_or_else(|_| panic!("node {receiver} received no event"))
                .expect("the transport is running")
            {
                NetEvent::Message { from, bytes } => {
                    return LinkEvent::Message {
                        from: self.index_of(from),
                        bytes,
                    };
                }
                NetEvent::LinkLost { node } => return LinkEvent::Lost(self.index_of(node)),
                NetEvent::LinkUp { .. }
                | NetEvent::PortClosed { .. }
                | NetEvent::Rejected { .. }
                | NetEvent::RemovalRecord { .. } => {}
                NetEvent::Tunnel { .. } => panic!("unexpected tunnel"),
                NetEvent::Refused(refusal) => panic!("unexpected {refusal:?}"),
            }
        }
    }

    fn close(&mut self, node: usize) {
        self.runtime.block_on(self.nodes[node].1.net.close());
    }

    fn kill(&mut self, node: usize) {
        self.nodes[node].0 = None;
    }

    fn start(&mut self, node: usize) {
        let (_, old) = self.nodes.remove(node);
        let (identity, addr) = (old.identity.clone(), old.addr);
        drop(old);
        self.nodes
            .insert(node, as_running(start_killable(&identity, addr)));
    }

    fn ban(&mut self, banning_node: usize, node: usize) {
        let _runtime_guard = self.nodes[banning_node]
            .0
            .as_ref()
            .expect("the banning node is running")
            .enter();
        self.nodes[banning_node]
            .1
            .net
            .ban(ban_of(self.nodes[node].1.id()));
    }
}

crate::conformance::conformance_tests!(net, [LoopbackCluster::new()]);
