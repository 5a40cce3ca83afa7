//! Runs the network conformance suite on real QUIC over loopback. The simulator's network passes
//! the same suite.

use crate::conformance::net::{LinkEvent, NetDriver};
use crate::support::TIMEOUT;
use crate::support::net::{
    Node, NodeRuntime, ban_of, founder, loopback, member_of, start_killable,
};
use peer_identity::Identity;
use peer_transport::NetEvent;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::runtime::{EnterGuard, Runtime};
use tokio::time::timeout;

/// Three nodes on loopback. Each has its own runtime, so that a test can kill it.
struct LoopbackCluster {
    members: Vec<Member>,
    /// Runs the test's own waits.
    runtime: Runtime,
}

struct Member {
    /// `None` after the node was killed.
    runtime: Option<NodeRuntime>,
    node: Node,
}

impl Member {
    fn start(identity: &Arc<Identity>, listen: SocketAddr) -> Self {
        let (runtime, node) = start_killable(identity, listen);
        Self {
            runtime: Some(runtime),
            node,
        }
    }

    /// Enters the node's runtime, so that the tasks of a call are killed with the node.
    fn enter(&self) -> EnterGuard<'_> {
        self.runtime.as_ref().expect("the node is running").enter()
    }
}

impl LoopbackCluster {
    fn new() -> Self {
        let founder = founder();
        let identities = [founder.clone(), member_of(&founder), member_of(&founder)];
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let members = identities
            .iter()
            .map(|identity| Member::start(identity, loopback()))
            .collect();
        Self { members, runtime }
    }

    fn index_of(&self, id: peer_model::ids::NodeId) -> usize {
        self.members
            .iter()
            .position(|member| member.node.id() == id)
            .expect("the id belongs to a test node")
    }
}

impl NetDriver for LoopbackCluster {
    fn send(&mut self, from: usize, to: usize, datagram: bool, bytes: &[u8]) {
        let sender = &self.members[from];
        let to = &self.members[to].node;
        let _runtime_guard = sender.enter();
        sender
            .node
            .net
            .send(to.id(), to.addr, bytes.to_vec(), datagram);
    }

    fn next(&mut self, receiver: usize) -> LinkEvent {
        loop {
            let events = &mut self.members[receiver].node.events;
            let event = self
                .runtime
                .block_on(async { timeout(TIMEOUT, events.recv()).await })
                .unwrap_or_else(|_| panic!("node {receiver} received no event"))
                .expect("the transport is running");

            match event {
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
        self.runtime.block_on(self.members[node].node.net.close());
    }

    fn kill(&mut self, node: usize) {
        self.members[node].runtime = None;
    }

    fn start(&mut self, node: usize) {
        let old = self.members.remove(node).node;
        let identity = old.identity.clone();
        let addr = old.addr;
        drop(old);

        self.members.insert(node, Member::start(&identity, addr));
    }

    fn ban(&mut self, banning_node: usize, node: usize) {
        let banning = &self.members[banning_node];
        let _runtime_guard = banning.enter();
        banning.node.net.ban(ban_of(self.members[node].node.id()));
    }
}

crate::conformance::conformance_tests!(net, [LoopbackCluster::new()]);
