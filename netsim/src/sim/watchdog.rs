//! The simulated watchdog, which stops at-most-once tasks whose agent cannot.
//!
//! It assumes the worst case: a container runs until the end of its stop grace period.

use super::context::Context;
use super::node::Node;
use peer_core::view::RunPermit;
use peer_model::ids::TaskId;
use peer_model::limits::WATCHDOG_DELAY;
use peer_model::time::MonoTime;
use std::collections::BTreeMap;

/// The latest permits that one machine's agents have sent.
#[derive(Debug, Default)]
pub struct Watchdog {
    permits: BTreeMap<TaskId, RunPermit>,
}

impl Watchdog {
    /// Forgets the permits, because the machine has rebooted.
    pub fn reset(&mut self) {
        self.permits.clear();
    }
}

/// Passes the permits of the node's agent to its watchdog.
pub fn receive_permits(node: &mut Node) {
    let Some(core) = &node.core else { return };

    for permit in core.query().run_permits() {
        let known = node.watchdog.permits.entry(permit.task).or_insert(permit);
        known.expires_us = known.expires_us.max(permit.expires_us);
    }
}

/// Stops the tasks whose permit has expired. Must be called once per second.
pub fn enforce(ctx: &mut Context, node: &mut Node) {
    receive_permits(node);

    // The engine of a suspended machine hangs too.
    if !node.engine.up || node.engine.hung_until > ctx.now {
        return;
    }

    let now = node.clock.now(ctx.now).mono;
    let is_expired = |permit: &RunPermit| {
        MonoTime(permit.expires_us) + WATCHDOG_DELAY + permit.stop_grace <= now
    };
    let expired: Vec<TaskId> = node
        .watchdog
        .permits
        .extract_if(.., |_, permit| is_expired(permit))
        .map(|(task, _)| task)
        .collect();

    for task in expired {
        if node.engine.running(task).next().is_some() {
            ctx.coverage.hit("the watchdog stopped a task");
        }

        let (engine, host) = node.engine_and_host();
        engine.kill_task(ctx, host, task);
    }
}
