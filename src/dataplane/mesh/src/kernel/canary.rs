//! Traffic counts and UDP flows of the ports that have a canary release.
//!
//! TCP connection *attempts*, refusals and unfinished connections come from nftables counters.
//! Replacing the table restarts them, so they are read just before that. The counters of a previous
//! agent process are never read.
//!
//! No packet shows that an attempt was never answered, so those attempts come from conntrack.
//!
//! A canary replica is *withdrawn* when the rules no longer send it any traffic, as after an abort.
//! The conntrack entries of its UDP flows are then deleted, so that the clients move.

use super::rules::{CountedGroup, Rules};
use peer_linux::conntrack::{ConnectionState, ConntrackEntry};
use peer_model::canary::traffic::TrafficCounts;
use peer_model::ids::TaskId;
use peer_model::spec::Protocol;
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
    /// The unanswered attempts, by their conntrack key.
    unanswered: BTreeMap<Vec<u8>, UnansweredAttempt>,
    unreported: BTreeMap<TaskId, TrafficCounts>,
}

#[derive(Clone, Copy)]
struct UnansweredAttempt {
    first_seen: Instant,
    /// True once it was counted as failed.
    is_counted: bool,
}

impl TrafficCounter {
    /// Adds what the counters of the `installed` rules have counted since the last call.
    pub fn add_counters(&mut self, installed: &Rules, values: BTreeMap<String, u64>) {
        for CountedGroup { group, names, .. } in installed.counted_groups() {
            let counts = TrafficCounts {
                connections: self.increment(&names.attempts, &values),
                failed_connections: self.increment(&names.refused, &values),
                unfinished: self.increment(&names.unfinished, &values),
                ..TrafficCounts::default()
            };
            if counts != TrafficCounts::default() {
                self.unreported.entry(group.task).or_default().add(&counts);
            }
        }

        // A dump can skip a counter. Forgetting its value would count its packets twice.
        self.last_read.extend(values);
    }

    /// Returns how much the counter `name` has grown from the last read to `values`.
    fn increment(&self, name: &str, values: &BTreeMap<String, u64>) -> u64 {
        let value = values.get(name).copied().unwrap_or(0);
        let previous = self.last_read.get(name).copied().unwrap_or(0);

        // A lower value means that another program has reset the counter.
        value.checked_sub(previous).unwrap_or(value)
    }

    /// Records that the table was replaced, so that all counters are zero.
    pub fn restart_counters(&mut self) {
        self.last_read.clear();
    }

    /// Counts the attempts that have been unanswered for too long, each once. `entries` are all
    /// unreplied conntrack entries.
    pub fn add_unanswered(&mut self, installed: &Rules, entries: &[ConntrackEntry], now: Instant) {
        // Attempts that are not in `entries` have ended, and are forgotten.
        let previous = std::mem::take(&mut self.unanswered);

        for entry in entries {
            if entry.state != ConnectionState::SynSent {
                continue;
            }
            let Some(group) = installed.group_of(entry) else {
                continue;
            };

            let new_attempt = UnansweredAttempt {
                first_seen: now,
                is_counted: false,
            };
            let mut attempt = previous.get(entry.key()).copied().unwrap_or(new_attempt);
            if !attempt.is_counted && now >= attempt.first_seen + UNANSWERED_AFTER {
                attempt.is_counted = true;
                let counts = self.unreported.entry(group.task).or_default();
                counts.failed_connections += 1;
            }
            self.unanswered.insert(entry.key().to_vec(), attempt);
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
pub struct WithdrawnCanaries {
    due_at: BTreeMap<(Port, SocketAddrV4), Instant>,
}

impl WithdrawnCanaries {
    /// Records that the rules `new` have replaced `old`.
    pub fn update(&mut self, old: &Rules, new: &Rules, now: Instant) {
        // Add all canary replicas of the old rules, and then remove those that are still in use.
        for (&port, rule) in &old.ports {
            let (protocol, _) = port;
            if protocol != Protocol::Udp {
                continue;
            }

            let canaries = rule.groups().iter().filter(|group| group.is_canary);
            for addr in canaries.flat_map(|group| &group.targets) {
                self.due_at.insert((port, *addr), now + MOVE_FLOWS_AFTER);
            }
        }

        self.due_at.retain(|(port, addr), _| {
            let rule = new.ports.get(port);
            rule.is_none_or(|rule| !rule.targets.contains(addr))
        });
    }

    /// Returns when [`Self::take_due`] next returns a replica.
    pub fn deadline(&self) -> Option<Instant> {
        self.due_at.values().min().copied()
    }

    /// Removes and returns the replicas whose flows must be deleted now.
    pub fn take_due(&mut self, now: Instant) -> Vec<(Port, SocketAddrV4)> {
        self.due_at
            .extract_if(.., |_, at| *at <= now)
            .map(|(key, _)| key)
            .collect()
    }
}
