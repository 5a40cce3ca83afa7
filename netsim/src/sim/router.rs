//! Simulated router of the cluster network.
//!
//! The router is a separate process. It keeps its table while the agent restarts or is paused, and
//! loses it when the machine reboots. Changes take effect in order, after a delay that is sometimes
//! long.

use super::clock::{MS, SECOND};
use super::context::Context;
use super::event::SimEvent;
use super::net::Net;
use super::node::Nodes;
use super::plan::Plan;
use crate::rng::Rng;
use peer_core::io::{Event, NetworkEvent};
use peer_model::ids::{NodeId, ObjectId, TaskId};
use peer_model::networks::{Ipv4Net, NetworkSupport, NodeNetwork};
use peer_network::table::{Name, Target};
use peer_network::{Change, NetworkTable, dns};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;

/// The longest delay of an update without faults. Together with the DNS time to live, it is shorter
/// than the timeout of a deregistration.
const MAX_STALL_US: u64 = 1_500 * MS;
/// How long a new peer may ignore probes before the real router reports it as unreachable.
const PROBE_GRACE_US: u64 = 9 * SECOND;
/// The longest delay of an update during a fault. A deregistration times out before it ends.
const MAX_STALL_DURING_FAULT_US: u64 = 8 * SECOND;
/// The subnet of the simulated machines.
const MACHINE_SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 16);

/// An update that the router has received but not applied yet.
#[derive(Debug)]
struct Update {
    at: u64,
    generation: u32,
    version: u64,
    changes: Vec<Change>,
}

/// An address that was removed from a name, but that clients may still have cached.
#[derive(Debug)]
struct CachedAnswer {
    name: Name,
    address: Ipv4Addr,
    expires_at: u64,
}

/// One node's router. All times are true time in microseconds.
#[derive(Debug)]
pub struct Router {
    node: usize,
    /// False if the node does not take part in the cluster network. Its table then stays empty.
    pub is_present: bool,
    /// The active table.
    pub table: NetworkTable,
    /// Increases whenever `table` changes.
    pub change_count: u64,
    /// The generation of the agent that sent `table`.
    table_generation: u32,
    pending: VecDeque<Update>,
    cached: Vec<CachedAnswer>,
    /// When this router first probed each of its peers.
    first_probed: BTreeMap<NodeId, u64>,
    /// The peers that were last reported as unreachable.
    reported_unreachable: BTreeSet<NodeId>,
    /// The generation of the agent that got that report.
    reported_generation: u32,
    stall_permille: u32,
    rng: Rng,
}

impl Router {
    /// Creates the router of a node, with an empty table.
    pub fn new(plan: &Plan, node: usize) -> Self {
        Self {
            node,
            is_present: !plan.conditions.nodes_without_router.contains(&node),
            table: NetworkTable::default(),
            change_count: 0,
            table_generation: 0,
            pending: VecDeque::new(),
            cached: Vec::new(),
            first_probed: BTreeMap::new(),
            reported_unreachable: BTreeSet::new(),
            reported_generation: 0,
            stall_permille: plan.conditions.router_stall_permille,
            rng: Rng::for_purpose(plan.seed ^ (node as u64) << 32, "router"),
        }
    }

    /// Returns what the agent with this node id reports about its router.
    pub fn support(&self, id: NodeId) -> NetworkSupport {
        if !self.is_present {
            return NetworkSupport::Unavailable("the machine has no router".to_owned());
        }

        let mut public_key = [0; 32];
        public_key[..16].copy_from_slice(&id.as_u128().to_be_bytes());
        NetworkSupport::Available(NodeNetwork {
            public_key,
            accepts_ingress: true,
            routes: vec![MACHINE_SUBNET],
        })
    }

    /// Discards the table and all pending updates, as a reboot does.
    pub fn reset(&mut self) {
        self.table = NetworkTable::default();
        self.change_count += 1;
        self.pending.clear();
        self.cached.clear();
        self.first_probed.clear();
    }

    /// Returns when the last pending update takes effect, or `None` if there is none.
    pub fn busy_until(&self) -> Option<u64> {
        self.pending.back().map(|update| update.at)
    }

    /// Schedules an update from this generation of the agent.
    pub fn update(
        &mut self,
        ctx: &mut Context,
        generation: u32,
        version: u64,
        changes: Vec<Change>,
    ) {
        let mut delay = 200 + self.rng.exponential(3 * MS);
        if self.rng.permille(self.stall_permille) {
            ctx.coverage.hit("a router was slow to apply an update");
            let ends_during_fault = ctx.now + 2 * MAX_STALL_DURING_FAULT_US < ctx.disturbed_until;
            delay = self.rng.below(if ends_during_fault {
                MAX_STALL_DURING_FAULT_US
            } else {
                MAX_STALL_US
            });
        }

        let at = (ctx.now + delay).max(self.busy_until().unwrap_or(0));
        self.pending.push_back(Update {
            at,
            generation,
            version,
            changes,
        });
        ctx.schedule_at(at, SimEvent::RouterApply { node: self.node });
    }

    /// Applies the updates that are due. Each is reported once the DNS answers that it made
    /// obsolete have expired.
    pub fn apply(&mut self, ctx: &mut Context) {
        self.cached.retain(|answer| answer.expires_at > ctx.now);

        while let Some(update) = self.pending.pop_front_if(|update| update.at <= ctx.now) {
            self.apply_update(ctx, update);
        }
    }

    fn apply_update(&mut self, ctx: &mut Context, update: Update) {
        let Update {
            generation,
            version,
            mut changes,
            ..
        } = update;

        // The first update of an agent describes its whole table, which replaces the previous one.
        if self.table_generation != generation {
            self.table_generation = generation;
            if !self.table.addresses.is_empty() {
                ctx.coverage
                    .hit("a router's table outlived an agent restart");
            }

            let mut table = NetworkTable::default();
            for change in changes {
                table.apply(change);
            }
            changes = self.table.changes_to(&table);
        }

        for change in changes {
            self.apply_change(change, ctx.now);
        }
        self.change_count += 1;

        let caches_expire_at = self
            .cached
            .last()
            .map_or(ctx.now, |answer| answer.expires_at);
        self.report(
            ctx,
            caches_expire_at + 50,
            generation,
            NetworkEvent::Applied { version },
        );
    }

    /// Applies one change, and records the addresses that it removes from a name as cached.
    fn apply_change(&mut self, change: Change, now: u64) {
        // The table returns the change that would undo this one.
        let (name, before) = match self.table.apply(change) {
            Change::Name(name, Some(before)) => (name, before),
            Change::NameAddress {
                name,
                address,
                is_present: true,
            } => (name, vec![address]),
            _ => return,
        };

        let expires_at = now + dns::TTL.as_micros() as u64;
        let after = self.table.names.get(&name);
        for address in before {
            let is_removed = after.is_none_or(|after| after.binary_search(&address).is_err());
            if is_removed {
                self.cached.push(CachedAnswer {
                    name: name.clone(),
                    address,
                    expires_at,
                });
            }
        }
    }

    /// Reports after a random delay that the connections to a task have ended.
    pub fn await_drained(&mut self, ctx: &mut Context, generation: u32, task: TaskId) {
        ctx.coverage.hit("a router drained a task");

        let mean = if self.rng.permille(50) {
            SECOND
        } else {
            10 * MS
        };
        let at = ctx.now + self.rng.exponential(mean);
        self.report(ctx, at, generation, NetworkEvent::Drained { task });
    }

    fn report(&self, ctx: &mut Context, at: u64, generation: u32, event: NetworkEvent) {
        ctx.schedule_at(
            at,
            SimEvent::Report {
                node: self.node,
                generation,
                event: Box::new(Event::Network(event)),
            },
        );
    }

    /// Describes a virtual IP, a name or a cached answer that leads to `address` on `network`.
    pub fn route_to(&self, network: ObjectId, address: Ipv4Addr, now: u64) -> Option<String> {
        let virtual_ip = self.table.addresses.iter().find(|(_, entry)| {
            entry.network == network
                && matches!(&entry.target, Target::Virtual(all) if all.contains(&address))
        });
        if let Some((prefix, _)) = virtual_ip {
            return Some(format!("the virtual IP {}", prefix.addr()));
        }

        let name = self
            .table
            .names
            .iter()
            .find(|(name, all)| name.network == network && all.contains(&address));
        if let Some((name, _)) = name {
            return Some(format!("the name {}", name.text));
        }

        let cached = self.cached.iter().find(|answer| {
            answer.name.network == network && answer.address == address && answer.expires_at > now
        })?;
        Some(format!("a cached answer for {}", cached.name.text))
    }
}

/// Probes the peers of node `n`'s router, and reports a changed result to its agent. A peer
/// responds if no partition is in the way and its own router accepts packets from `n`. As in the
/// real router, a new peer may ignore those packets for [`PROBE_GRACE_US`].
pub fn probe_peers(ctx: &mut Context, nodes: &mut Nodes, net: &Net, n: usize) {
    if nodes[n].core.is_none() {
        return;
    }

    let router = &mut nodes[n].router;
    for peer in router.table.peers.keys() {
        router.first_probed.entry(*peer).or_insert(ctx.now);
    }

    let node = &nodes[n];
    let responds = |other: usize| {
        let peer = &nodes[other];
        let first_probed = node.router.first_probed.get(&peer.id);
        let is_new = first_probed.is_some_and(|at| ctx.now < at + PROBE_GRACE_US);
        !net.is_cut_any(n, other) && (is_new || peer.router.table.peers.contains_key(&node.id))
    };
    let unreachable: BTreeSet<NodeId> = node
        .router
        .table
        .peers
        .iter()
        .filter(|(_, peer)| peer.router.is_some())
        .map(|(id, _)| *id)
        .filter(|id| !nodes.index_of(*id).is_some_and(responds))
        .collect();

    // A new generation starts with no unreachable peers.
    let generation = node.generation;
    let is_known = if node.router.reported_generation == generation {
        node.router.reported_unreachable == unreachable
    } else {
        unreachable.is_empty()
    };
    if is_known {
        return;
    }

    if !unreachable.is_empty() {
        ctx.coverage.hit("a router reported an unreachable peer");
    }

    let router = &mut nodes[n].router;
    router.reported_generation = generation;
    router.reported_unreachable = unreachable.clone();
    router.report(
        ctx,
        ctx.now,
        generation,
        NetworkEvent::Unreachable(unreachable),
    );
}
