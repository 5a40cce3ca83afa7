//! Test harness that exposes the simulated drivers without the cores.
//!
//! The test receives the events that a core would receive. The suites in `tests/conformance` run
//! against both the simulated and the real drivers, so that the two cannot diverge.

use super::clock::SECOND;
use super::engine::Outage;
use super::node::ProcessEnd;
use super::plan::{Conditions, Plan};
use super::world::World;
use peer_core::io::{Event, PersistId};
use peer_model::engine::{EngineOp, OpId};
use peer_model::ids::NodeId;
use std::collections::{BTreeMap, VecDeque};

/// An atomic batch of disk writes. A value of `None` deletes the key.
pub type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// Maximum virtual time to wait for an event.
const TIMEOUT_US: u64 = 300 * SECOND;

/// A simulated cluster in which the test takes the place of the cores. Nodes are addressed by
/// index.
pub struct DriverHarness {
    world: World,
    received: Vec<VecDeque<Event>>,
}

impl DriverHarness {
    /// Creates `nodes` nodes and runs until all have started.
    pub fn new(seed: u64, nodes: usize) -> Self {
        let conditions = Conditions {
            min_latency_us: 200,
            jitter_us: 400,
            loss_permille: 20,
            duplicate_permille: 0,
            disk_latency_us: 2_000,
            engine_latency_us: 20_000,
            drift_ppm: 100,
            wall_offset_ms: 0,
            wall_start_s: None,
            client_interval_ms: 0,
            keep_nodes_down: false,
            tombstone_retention_s: None,
            rebalance_delay_s: None,
            nodes_without_router: (0..nodes).collect(),
            router_stall_permille: 0,
            workers: Vec::new(),
            standby: None,
        };
        let plan = Plan {
            seed,
            profile: "rig".to_owned(),
            description: String::new(),
            invariant: String::new(),
            probe: String::new(),
            injected_bug: String::new(),
            without_exemption: None,
            nodes,
            // The fault phase never ends.
            secs: u64::MAX / (2 * SECOND),
            conditions,
            ops: Vec::new(),
            faults: Vec::new(),
        };

        let mut world = World::new(&plan);
        world.cluster.captured_events = Some(Vec::new());
        let mut harness = Self {
            world,
            received: (0..nodes).map(|_| VecDeque::new()).collect(),
        };

        // The cores boot, but receive no events afterwards.
        harness
            .advance_until(|harness| harness.world.cluster.nodes.running_cores().count() == nodes);
        harness
    }

    /// Runs until `done` returns true. Returns false on timeout.
    fn advance_until(&mut self, done: impl Fn(&Self) -> bool) -> bool {
        let end = self.world.ctx.now + TIMEOUT_US;
        while !done(self) {
            if self.world.ctx.now > end {
                return false;
            }

            let has_advanced = self.world.advance(u64::MAX);
            if !has_advanced {
                return false;
            }

            if let Some(events) = &mut self.world.cluster.captured_events {
                for (node, event) in events.drain(..) {
                    self.received[node].push_back(event);
                }
            }
        }

        true
    }

    /// Returns the next event for this node's core, or `None` if none arrives within five minutes
    /// of virtual time.
    pub fn next(&mut self, node: usize) -> Option<Event> {
        self.advance_until(|harness| !harness.received[node].is_empty());
        self.received[node].pop_front()
    }

    /// Returns the id of a node.
    pub fn id(&self, node: usize) -> NodeId {
        self.world.cluster.nodes[node].id
    }

    /// Returns the index of the node with this id.
    pub fn index_of(&self, node: NodeId) -> Option<usize> {
        self.world.cluster.nodes.index_of(node)
    }

    /// Submits an operation to a node's engine.
    pub fn engine(&mut self, node: usize, op: OpId, operation: EngineOp) {
        self.world
            .cluster
            .engine_submit(&mut self.world.ctx, node, op, operation);
    }

    /// Makes a node's engine unreachable, or reachable again. Its containers keep running.
    pub fn engine_outage(&mut self, node: usize, down: bool) {
        let World { ctx, cluster, .. } = &mut self.world;
        if down {
            cluster.engine_down(ctx, node, TIMEOUT_US, Outage::KeepsContainers);
        } else {
            let (engine, host) = cluster.nodes[node].engine_and_host();
            engine.back_at = ctx.now;
            engine.recover(ctx, host);
        }
    }

    /// Issues a batch of disk writes. `is_retry` marks the retry after a failed write.
    pub fn persist(&mut self, node: usize, id: PersistId, writes: Writes, is_retry: bool) {
        self.world
            .cluster
            .persist(&mut self.world.ctx, node, id, writes, is_retry);
    }

    /// Makes a node's disk full, or frees it.
    pub fn disk_full(&mut self, node: usize, full: bool) {
        self.world.cluster.nodes[node].disk.full_until = if full { u64::MAX } else { 0 };
    }

    /// Returns the disk contents from which the node's agent would restart.
    pub fn disk(&self, node: usize) -> BTreeMap<Vec<u8>, Vec<u8>> {
        self.world.cluster.nodes[node].disk.image().to_map()
    }

    /// Sends a datagram or a reliable message.
    pub fn send(&mut self, from: usize, to: usize, datagram: bool, bytes: Vec<u8>) {
        self.world.cluster.net.send(
            &mut self.world.ctx,
            &self.world.cluster.nodes,
            from,
            to,
            datagram,
            bytes,
        );
    }

    /// Ends a node's process, either gracefully or by a crash. The machine keeps running.
    pub fn stop(&mut self, node: usize, graceful: bool) {
        let end = if graceful {
            ProcessEnd::Graceful
        } else {
            ProcessEnd::Crash
        };
        let World { ctx, cluster, .. } = &mut self.world;
        cluster.stop_process(ctx, node, end);
        self.received[node].clear();
    }

    /// Starts a node's agent again.
    pub fn start(&mut self, node: usize) {
        self.world.cluster.start(&mut self.world.ctx, node);
    }

    /// Makes node `by` reject all connections with `node`.
    pub fn ban(&mut self, by: usize, node: usize) {
        let World { ctx, cluster, .. } = &mut self.world;
        let banned = cluster.nodes[node].id;
        cluster.nodes[by].banned.insert(banned, Vec::new());
        cluster.net.close_refused(ctx, &cluster.nodes, by);
    }
}
