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
    budget: usize,
    on_progress: &mut dyn FnMut(&Plan),
) -> (Plan, usize) {
    let mut shrinker = Shrinker {
        invariant,
        budget,
        runs: 0,
        on_progress,
    };
    let mut best = plan.clone();

    // One reduction can enable another, so repeat until nothing changes.
    loop {
        let before = best.clone();
        shrinker.remove_entries(&mut best, Part::Faults);
        shrinker.remove_entries(&mut best, Part::Ops);
        simplify(&mut best, |candidate| shrinker.try_candidate(candidate));

        if best == before || shrinker.runs == budget {
            return (best, shrinker.runs);
        }
    }
}

/// Runs candidate plans within a budget.
struct Shrinker<'a> {
    invariant: &'a str,
    /// The maximum number of runs.
    budget: usize,
    runs: usize,
    on_progress: &'a mut dyn FnMut(&Plan),
}

impl Shrinker<'_> {
    /// Returns whether a plan still violates the invariant, and reports it as progress if so.
    /// Returns false once the budget is used up.
    fn try_candidate(&mut self, candidate: &Plan) -> bool {
        if self.runs == self.budget {
            return false;
        }

        self.runs += 1;
        let violation = run(candidate, TraceLevel::Off).violation;
        let still_fails = violation.is_some_and(|violation| violation.invariant == self.invariant);
        if still_fails {
            (self.on_progress)(candidate);
        }

        still_fails
    }

    /// Removes the entries that the violation does not need. Tries half of them at once first,
    /// and then halves that number down to single entries.
    fn remove_entries(&mut self, best: &mut Plan, part: Part) {
        let mut chunk = part.len(best).div_ceil(2).max(1);
        loop {
            let mut at = 0;
            while at < part.len(best) {
                let candidate = part.without(best, at, chunk);
                if self.try_candidate(&candidate) {
                    *best = candidate;
                } else {
                    at += chunk;
                }
            }

            if chunk == 1 {
                return;
            }
            chunk = chunk.div_ceil(2);
        }
    }
}

/// A list of entries in a plan.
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

    /// Returns a copy of the plan without `count` entries, starting at the index `at`.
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
    |plan| plan.secs = plan.secs.min(needed_secs(plan)),
    |plan| plan.secs = (plan.secs / 2).max(1),
    |plan| plan.nodes = (plan.nodes - 1).max(1),
    |plan| plan.conditions.loss_permille = 0,
    |plan| plan.conditions.duplicate_permille = 0,
    |plan| plan.conditions.wall_offset_ms = 0,
    |plan| plan.conditions.drift_ppm = 0,
    |plan| plan.conditions.keep_nodes_down = false,
    |plan| plan.conditions.client_interval_ms = 0,
    |plan| plan.conditions.jitter_us = 200,
    |plan| plan.conditions.disk_latency_us = 300,
    |plan| plan.conditions.engine_latency_us = 10_000,
];

/// Returns a time five seconds after the last planned operation or fault has ended.
fn needed_secs(plan: &Plan) -> u64 {
    let fault_ends = plan
        .faults
        .iter()
        .map(|planned| planned.at_ms + planned.fault.duration_ms());
    let op_times = plan.ops.iter().map(|planned| planned.at_ms);
    let last_ms = fault_ends.chain(op_times).max().unwrap_or(0);

    last_ms / 1_000 + 5
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: each simplification used to start from the original plan, which undid the
    /// previous one.
    #[test]
    fn simplify_accumulates_all_changes() {
        let text = include_str!("../../seeds/scale-during-failing-update.toml");
        let mut plan = Plan::parse(text).unwrap();
        plan.secs = 600;
        plan.nodes = 5;
        plan.conditions.loss_permille = 5;
        plan.conditions.keep_nodes_down = true;

        simplify(&mut plan, |_| true);
        assert!(
            plan.secs <= 300
                && plan.nodes == 4
                && plan.conditions.loss_permille == 0
                && !plan.conditions.keep_nodes_down
        );
    }
}
