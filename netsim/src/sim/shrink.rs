//! Minimizer for failing plans.
//!
//! It removes faults and operations, simplifies the conditions and shortens the run, as long as the
//! same invariant is violated. The entries of a plan are independent, so any of them can be
//! removed.

use super::plan::Plan;
use super::run::{TraceLevel, run};

/// Returns the smallest plan found that violates `invariant`, and the number of runs used. Uses at
/// most `budget` runs, and calls `on_progress` with each smaller plan.
pub fn shrink(
    plan: &Plan,
    invariant: &str,
    mut budget: usize,
    on_progress: &mut dyn FnMut(&Plan),
) -> (Plan, usize) {
    let mut best = plan.clone();
    let mut runs = 0;
    let mut fails = |candidate: &Plan, budget: &mut usize| {
        if *budget == 0 {
            return false;
        }
        *budget -= 1;
        runs += 1;
        run(candidate, TraceLevel::Off)
            .violation
            .is_some_and(|v| v.invariant == invariant)
    };
    loop {
        let before = best.clone();
        for part in [Part::Faults, Part::Ops] {
            let mut chunk = part.len(&best).div_ceil(2).max(1);
            loop {
                let mut at = 0;
                while at < part.len(&best) {
                    let candidate = part.without(&best, at, chunk);
                    if fails(&candidate, &mut budget) {
                        best = candidate;
                        on_progress(&best);
                    } else {
                        at += chunk;
                    }
                }
                if chunk == 1 {
                    break;
                }
                chunk = chunk.div_ceil(2);
            }
        }
        simplify(&mut best, |candidate| {
            let fails = fails(candidate, &mut budget);
            if fails {
                on_progress(candidate);
            }
            fails
        });
        if best == before || budget == 0 {
            return (best, runs);
        }
    }
}

#[derive(Clone, Copy)]
enum Part {
    Faults,
    Ops,
}

impl Part {
    fn len(self, plan: &Plan) -> usize {
        match self {
            Part::Faults => plan.faults.len(),
            Part::Ops => plan.ops.len(),
        }
    }

    fn without(self, plan: &Plan, at: usize, count: usize) -> Plan {
        let mut plan = plan.clone();
        let end = (at + count).min(self.len(&plan));
        match self {
            Part::Faults => drop(plan.faults.drain(at..end)),
            Part::Ops => drop(plan.ops.drain(at..end)),
        }
        plan
    }
}

/// Applies each simplification in turn, and keeps those with which the plan still fails.
fn simplify(best: &mut Plan, mut still_fails: impl FnMut(&Plan) -> bool) {
    for change in SIMPLIFICATIONS {
        let mut candidate = best.clone();
        change(&mut candidate);
        if candidate != *best && still_fails(&candidate) {
            *best = candidate;
        }
    }
}

const SIMPLIFICATIONS: [fn(&mut Plan); 12] = [
    |p| p.secs = p.secs.min(needed_secs(p)),
    |p| p.secs = (p.secs / 2).max(1),
    |p| p.nodes = (p.nodes - 1).max(1),
    |p| p.conditions.loss_permille = 0,
    |p| p.conditions.duplicate_permille = 0,
    |p| p.conditions.wall_offset_ms = 0,
    |p| p.conditions.drift_ppm = 0,
    |p| p.conditions.keep_nodes_down = false,
    |p| p.conditions.client_interval_ms = 0,
    |p| p.conditions.jitter_us = 200,
    |p| p.conditions.disk_latency_us = 300,
    |p| p.conditions.engine_latency_us = 10_000,
];

/// Returns a time five seconds after the last planned operation or fault has ended.
fn needed_secs(plan: &Plan) -> u64 {
    let faults = plan.faults.iter().map(|f| f.at_ms + f.fault.duration_ms());
    faults
        .chain(plan.ops.iter().map(|o| o.at_ms))
        .max()
        .unwrap_or(0)
        / 1_000
        + 5
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: each simplification used to start from the original plan, which undid the
    /// previous one.
    #[test]
    fn simplify_accumulates_all_changes() {
        let text = include_str!("../../seeds/unresponsive-voter-removal-loses-quorum.toml");
        let mut plan = Plan::parse(text).unwrap();
        simplify(&mut plan, |_| true);
        assert!(
            plan.secs < 300
                && plan.nodes == 4
                && plan.conditions.loss_permille == 0
                && !plan.conditions.keep_nodes_down
        );
    }
}
