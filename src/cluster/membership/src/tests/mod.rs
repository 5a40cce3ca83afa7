//! Membership scenarios for whole clusters on virtual time.

mod detection;
mod joining;
mod member_table;
mod overload;
mod partitions;
mod restarts;
mod whole_runs;

use super::harness::{LivenessReport, MS, SEC, Sim, addr, id, member_entries, timing};
use super::*;
use peer_model::limits::RESTART_GRACE;
use peer_model::wire::message::MemberState;
use rand::RngExt;

fn median(mut values: Vec<Duration>) -> Duration {
    values.sort();
    values[values.len() / 2]
}

fn down_reports(sim: &Sim) -> usize {
    sim.reports
        .iter()
        .filter(|report| report.to == Liveness::Down)
        .count()
}

fn rejoins(sim: &Sim, nodes: impl Iterator<Item = usize>) -> u32 {
    nodes.map(|i| sim.nodes[i].rejoins).sum()
}
