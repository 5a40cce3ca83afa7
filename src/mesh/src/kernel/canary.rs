//! Traffic counts and UDP flows of the ports that have a split.
//!
//! Attempts and refusals come from nftables counters. Replacing the table restarts them, so they
//! are read just before that. The counters of a previous agent process are never read.
//!
//! No packet shows that an attempt was never answered, so those attempts come from conntrack.

use super::rules::Rules;
use peer_linux::conntrack::{ConnectionState, ConntrackEntry};
use peer_model::ids::TaskId;
use peer_model::spec::Protocol;
use peer_model::traffic::TrafficCounts;
use peer_routing::Port;
use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which an attempt without a response counts as failed. A dead node or a broken tunnel
/// is detected sooner, which removes its replicas from the rules. Their attempts then do not count.
const UNANSWERED_AFTER: Duration = Duration::from_secs(6);
/// Time that a withdrawn canary replica has to respond to UDP requests, before its flows are moved.
const MOVE_FLOWS_AFTER: Duration = Duration::from_millis(500);

/// Collects the increments for [`peer_routing::MeshEvent::Traffic`].
#[derive(Default)]
pub struct TrafficCounter {
    /// The values of the installed counters at the last read.
    last_read: BTreeMap<String, u64>,
    /// When each unanswered attempt was first seen, by its conntrack key. `None` once it is
    /// counted.
    unanswered: BTreeMap<Vec<u8>, Option<Instant>>,
    unreported: BTreeMap<TaskId, TrafficCounts>,
}

impl TrafficCounter {
    /// Adds what the counters of the `installed` rules have counted since the last call.
    pub fn add_counters(&mut self, installed: &Rules, values: BTreeMap<String, u64>) {
        let increment = |name: &str| {
            let value = values.get(name).copied().unwrap_or(0);
            // A lower value means that another program has reset the counter.
            value
                .checked_sub(self.last_read.get(name).copied().unwrap_or(0))
                .unwrap_or(value)
        };
        for (_, group, names) in installed.counted_groups() {
            let (connections, failed_connections) =
                (increment(&names.attempts), increment(&names.refused));
            if connections > 0 || failed_connections > 0 {
                let counts = TrafficCounts {
                    connections,
                    failed_connections,
                    ..TrafficCounts::default()
                };
                self.unreported.entry(group.task).or_default().add(&counts);
            }
        }
        // A dump can skip a counter. Forgetting its value would count its packets twice.
        self.last_read.extend(values);
    }

    /// Records that the table was replaced, so that all counters are zero.
    pub fn restart_counters(&mut self) {
        self.last_read.clear();
    }

    /// Counts the attempts that have been unanswered for too long, each once. `entries` are all
    /// unreplied conntrack entries.
    pub fn add_unanswered(&mut self, installed: &Rules, entries: &[ConntrackEntry], now: Instant) {
        let previous = std::mem::take(&mut self.unanswered);
        for entry in entries
            .iter()
            .filter(|entry| entry.state == ConnectionState::SynSent)
        {
            let mut groups = installed
                .port_of(entry)
                .and_then(|port| installed.splits.get(&port))
                .into_iter()
                .flatten();
            let Some(group) = groups.find(|group| group.targets.contains(&entry.backend_addr))
            else {
                continue;
            };
            let mut first_seen = previous.get(entry.key()).copied().unwrap_or(Some(now));
            if first_seen
                .take_if(|at| now >= *at + UNANSWERED_AFTER)
                .is_some()
            {
                self.unreported
                    .entry(group.task)
                    .or_default()
                    .failed_connections += 1;
            }
            self.unanswered.insert(entry.key().to_vec(), first_seen);
        }
    }

    /// Returns true if [`Self::take_report`] would return counts.
    pub fn has_report(&self) -> bool {
        !self.unreported.is_empty()
    }

    /// Returns the counts since the last call.
    pub fn take_report(&mut self) -> Vec<(TaskId, TrafficCounts)> {
        std::mem::take(&mut self.unreported).into_iter().collect()
    }
}

/// The canary replicas that a UDP port no longer uses, each with the time to delete its flows.
///
/// A busy flow to any other removed replica stays for the whole drain. That would keep clients on a
/// release that was aborted.
#[derive(Default)]
pub struct WithdrawnCanaries(BTreeMap<(Port, SocketAddrV4), Instant>);

impl WithdrawnCanaries {
    /// Records that the rules `new` have replaced `old`.
    pub fn update(&mut self, old: &Rules, new: &Rules, now: Instant) {
        for (port, groups) in old
            .splits
            .iter()
            .filter(|(port, _)| port.0 == Protocol::Udp)
        {
            let canaries = groups
                .iter()
                .filter(|group| group.is_canary)
                .flat_map(|group| &group.targets);
            self.0
                .extend(canaries.map(|addr| ((*port, *addr), now + MOVE_FLOWS_AFTER)));
        }
        self.0.retain(|(port, addr), _| {
            !new.ports
                .get(port)
                .is_some_and(|targets| targets.contains(addr))
        });
    }

    /// Returns when [`Self::take_due`] next returns a replica.
    pub fn deadline(&self) -> Option<Instant> {
        self.0.values().min().copied()
    }

    /// Removes and returns the replicas whose flows must be deleted now.
    pub fn take_due(&mut self, now: Instant) -> Vec<(Port, SocketAddrV4)> {
        self.0
            .extract_if(.., |_, at| *at <= now)
            .map(|(key, _)| key)
            .collect()
    }
}
