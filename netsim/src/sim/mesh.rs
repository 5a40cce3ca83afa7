//! Simulated data plane of the routing mesh.
//!
//! A route table takes effect after a short delay. Requests go round-robin to the backends of a
//! port or a route, or of the group that its split selects. Open connections are tracked for
//! draining.

use super::clock::{MS, SECOND};
use super::context::Context;
use super::event::{MeshSimEvent, SimEvent};
use crate::rng::Rng;
use peer_core::io::{Event, MeshEvent};
use peer_model::ids::TaskId;
use peer_routing::{Backend, Frontend, RouteTable, SplitCursor};
use std::collections::BTreeMap;
use std::sync::Arc;

// These limits match those of the agent's real data plane.
/// A connection without activity for this long does not delay a drain.
const DRAIN_IDLE_US: u64 = 3 * SECOND;
/// The longest wait for the requests that were routed with an earlier table.
const MAX_IN_TRANSIT_WAIT_US: u64 = 2 * SECOND;

/// One node's data plane.
#[derive(Debug, Default)]
pub struct Mesh {
    node: usize,
    generation: u32,
    /// The active route table.
    pub table: Arc<RouteTable>,
    /// The core's latest route table, which may not be active yet.
    pub published: Arc<RouteTable>,
    cursors: BTreeMap<Frontend, SplitCursor>,
    round_robin: usize,
    /// Ids of the requests that are waiting for their port to get a backend.
    pub waiting: Vec<u64>,
    /// Open connections to local tasks, by request id, with the time of their last activity.
    open: BTreeMap<TaskId, BTreeMap<u64, u64>>,
    /// When the latest published table becomes active.
    applies_at: u64,
    /// Until this time, requests routed with the active table may still be in transit.
    in_transit_until: u64,
}

impl Mesh {
    /// Resets the data plane for a new generation of the agent, and releases the waiting requests.
    pub fn restart(&mut self, ctx: &mut Context, node: usize, generation: u32) {
        for id in self.waiting.drain(..) {
            ctx.schedule_in(0, SimEvent::ClientTry(id));
        }

        *self = Self {
            node,
            generation,
            ..Self::default()
        };
    }

    fn schedule(&self, ctx: &mut Context, after: u64, event: MeshSimEvent) {
        ctx.schedule_in(
            after,
            SimEvent::Mesh {
                node: self.node,
                generation: self.generation,
                event,
            },
        );
    }

    /// Schedules the activation of a route table. Tables are applied in order.
    pub fn publish(
        &mut self,
        ctx: &mut Context,
        rng: &mut Rng,
        version: u64,
        table: Arc<RouteTable>,
    ) {
        self.published = table.clone();

        self.applies_at = (ctx.now + 200 + rng.exponential(2 * MS)).max(self.applies_at);
        self.schedule(
            ctx,
            self.applies_at - ctx.now,
            MeshSimEvent::Apply(version, table),
        );
    }

    /// Activates a route table. The core is notified once no request that used the previous table
    /// is in transit.
    pub fn apply(&mut self, ctx: &mut Context, version: u64, table: Arc<RouteTable>) {
        self.table = table;

        let wait = self
            .in_transit_until
            .saturating_sub(ctx.now)
            .min(MAX_IN_TRANSIT_WAIT_US);
        self.schedule(ctx, wait + 50, MeshSimEvent::Applied(version));
    }

    /// Starts waiting until the connections of a task have drained.
    pub fn await_drained(&self, ctx: &mut Context, task: TaskId) {
        self.schedule(ctx, MS, MeshSimEvent::CheckDrained(task));
    }

    /// Returns the event for the core if the connections of a task have drained. Otherwise checks
    /// again later.
    pub fn check_drained(&self, ctx: &mut Context, task: TaskId) -> Option<Event> {
        let mut last_activities = self.open.get(&task).into_iter().flat_map(BTreeMap::values);
        if last_activities.all(|at| ctx.now - at >= DRAIN_IDLE_US) {
            return Some(Event::Mesh(MeshEvent::Drained { task }));
        }

        self.schedule(ctx, 20 * MS, MeshSimEvent::CheckDrained(task));
        None
    }

    /// Returns the backends of `frontend` in the order in which the next request tries them, or
    /// `None` if `table` does not have it.
    pub fn next_backends<'a>(
        &mut self,
        table: &'a RouteTable,
        frontend: Frontend,
    ) -> Option<Vec<&'a Backend>> {
        let mut backends: Vec<&Backend> = table.backends(frontend)?.iter().collect();

        self.round_robin = self.round_robin.wrapping_add(1);
        let first = self.round_robin.checked_rem(backends.len()).unwrap_or(0);
        backends.rotate_left(first);

        // The selected group comes first. The sort is stable, so it keeps the round-robin order.
        if let Some(split) = table.split(frontend) {
            let is_canary = self.next_is_canary(frontend, split.percent);
            backends.sort_by_key(|backend| split.canary.contains(backend.task) != is_canary);
        }

        Some(backends)
    }

    /// Returns whether the next request on a split frontend goes to the canary group.
    pub fn next_is_canary(&mut self, frontend: Frontend, percent: u8) -> bool {
        self.cursors
            .entry(frontend)
            .or_default()
            .next_is_canary(percent)
    }

    /// Records that a request routed with the active table is in transit until `until`.
    pub fn track_in_transit(&mut self, until: u64) {
        self.in_transit_until = self.in_transit_until.max(until);
    }

    /// Records the connection of a request to a local task.
    pub fn open_connection(&mut self, task: TaskId, request: u64, now: u64) {
        self.open.entry(task).or_default().insert(request, now);
    }

    /// Forgets the connection of a request to a local task.
    pub fn close_connection(&mut self, task: TaskId, request: u64) {
        if let Some(open) = self.open.get_mut(&task) {
            open.remove(&request);
            if open.is_empty() {
                self.open.remove(&task);
            }
        }
    }
}
