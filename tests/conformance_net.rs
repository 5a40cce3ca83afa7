//! Runs the network conformance suite on real QUIC over loopback. The simulator's network passes
//! the same suite.

mod conformance;
mod net_support;

use conformance::net::{Heard, Subject};
use net_support::{DEADLINE, Life, Node, founder, loopback, member_of, set, start_mortal};
use peer_transport::NetEvent;
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// Three nodes on loopback. Each has its own runtime, so that a test can kill it.
struct OnLoopback {
    nodes: Vec<(Option<Life>, Node)>,
    runtime: Runtime,
}

fn alive((life, node): (Life, Node)) -> (Option<Life>, Node) {
    (Some(life), node)
}

impl OnLoopback {
    fn new() -> Option<Self> {
        let founder = founder();
        let identities = [founder.clone(), member_of(&founder), member_of(&founder)];
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Some(Self { nodes: identities.iter().map(|id| alive(start_mortal(id, loopback()))).collect(), runtime })
    }

    fn number(&self, id: peer_model::ids::NodeId) -> usize {
        self.nodes.iter().position(|(_, node)| node.id() == id).expect("the id belongs to a test node")
    }
}

impl Subject for OnLoopback {
    fn send(&mut self, from: usize, to: usize, datagram: bool, bytes: &[u8]) {
        let (to, (life, node)) = (&self.nodes[to].1, &self.nodes[from]);
        let _inside = life.as_ref().expect("the sending node is running").enter();
        node.net.send(to.id(), to.addr, bytes.to_vec(), datagram);
    }

    fn next(&mut self, at: usize) -> Heard {
        loop {
            let event = self.runtime.block_on(async { timeout(DEADLINE, self.nodes[at].1.events.recv()).await });
            match event.unwrap_or_else(|_| panic!("node {at} received no event")).expect("the transport is running") {
                NetEvent::Message { from, bytes } => return Heard::Message { from: self.number(from), bytes },
                NetEvent::LinkLost { node } => return Heard::Lost(self.number(node)),
                NetEvent::LinkUp { .. } | NetEvent::Unattended { .. } | NetEvent::Refused { .. } => {}
                NetEvent::Tunnel { .. } => panic!("unexpected tunnel"),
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
        self.nodes.insert(node, alive(start_mortal(&identity, addr)));
    }

    fn ban(&mut self, by: usize, node: usize) {
        let _inside = self.nodes[by].0.as_ref().expect("the banning node is running").enter();
        self.nodes[by].1.net.ban(&set(self.nodes[node].1.id()));
    }
}

conformance::conformance_tests!(net, OnLoopback::new());
