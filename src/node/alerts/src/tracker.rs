//! The timers that turn the alerts of one receiver into incidents.
//!
//! Once an alert has lasted for the receiver's delay, it becomes an incident, which causes a firing
//! message and later a resolved message.
//!
//! The list of incidents is durable, and the timers are not. Losing them only delays a message.
//!
//! # Invariants
//!
//! - An alert has at most one unresolved incident.
//! - An incident's firing message is delivered before its resolved message.
//! - An incident leaves the list only after both messages, or if it is resolved and the list is full.

use peer_api_types::{AlertState, AlertStatus};
use peer_model::alerts::{Alert, AlertKey, Incident, NODE_DOWN};
use peer_model::limits::MAX_INCIDENTS;
use peer_model::time::{MonoTime, Now, WallTime};
use ring::digest::{SHA256, digest};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the first change waits for others, so that one failure gives one message.
const GROUP_WAIT: Duration = Duration::from_secs(10);
/// The shortest delay. The restart of an agent must not join the message of another alert.
const MIN_DELAY: Duration = Duration::from_secs(5);
/// The longest time for which an alert must be absent before its incident is resolved.
const MAX_RESOLVE_DELAY: Duration = Duration::from_secs(5 * 60);

/// Follows the alerts for one list of incidents.
#[derive(Default)]
pub struct Tracker {
    /// The current alerts, most serious first.
    alerts: Vec<Alert>,
    active_since: BTreeMap<AlertKey, Now>,
    /// Since when the alert of an unresolved incident has been absent, by the id of the incident.
    absent_since: BTreeMap<String, MonoTime>,
    /// The latest delivered message of each incident, which the list may not show yet.
    delivered: BTreeMap<String, AlertState>,
}

impl Tracker {
    /// Updates the timers with the current alerts and incidents.
    pub fn observe(&mut self, alerts: Vec<Alert>, incidents: &[Incident], now: Now) {
        let previous = std::mem::take(&mut self.active_since);
        for Alert { key, .. } in &alerts {
            let since = previous.get(key).copied().unwrap_or(now);
            self.active_since.insert(key.clone(), since);
        }
        self.alerts = alerts;

        let previous = std::mem::take(&mut self.absent_since);
        for incident in incidents {
            if !incident.is_resolved && !self.may_be_active(&incident.alert.key) {
                let since = previous.get(&incident.id).copied().unwrap_or(now.mono);
                self.absent_since.insert(incident.id.clone(), since);
            }
        }

        self.delivered
            .retain(|id, _| incidents.iter().any(|incident| incident.id == *id));
    }

    /// Restarts the timers, because this node cannot observe the alerts at the moment.
    pub fn reset_timers(&mut self) {
        self.alerts.clear();
        self.active_since.clear();
        self.absent_since.clear();
    }

    /// Returns true if the alert is active, or if its subject is a node that is down. Such a node
    /// reports nothing, which does not mean that its problems have ended.
    fn may_be_active(&self, key: &AlertKey) -> bool {
        let node_down = AlertKey {
            name: NODE_DOWN.to_owned(),
            subject: key.subject.clone(),
        };
        self.active_since.contains_key(key) || self.active_since.contains_key(&node_down)
    }

    /// Resolves and opens the incidents that are due. `delay` is the receiver's setting.
    pub fn advance(&self, incidents: &mut Vec<Incident>, delay: Duration, now: MonoTime) {
        self.resolve_ended(incidents, delay, now);
        self.open_due(incidents, delay, now);
    }

    /// Resolves the incidents whose alert has been absent for long enough.
    fn resolve_ended(&self, incidents: &mut [Incident], delay: Duration, now: MonoTime) {
        let absent = self
            .absent_since
            .iter()
            .map(|(id, since)| (id, now.since(*since)));
        let ended = due_group(absent.collect(), delay.min(MAX_RESOLVE_DELAY));
        for incident in incidents {
            incident.is_resolved |= ended.contains(&&incident.id);
        }
    }

    /// Opens an incident for each alert that has lasted long enough.
    fn open_due(&self, incidents: &mut Vec<Incident>, delay: Duration, now: MonoTime) {
        // Find the alerts that have no open incident, each with its age.
        let mut waiting = Vec::new();
        for alert in &self.alerts {
            let mut open = incidents.iter().filter(|incident| !incident.is_resolved);
            if !open.any(|incident| incident.alert.key == alert.key) {
                waiting.push((alert, now.since(self.active_since[&alert.key].mono)));
            }
        }

        // Open their incidents. A full list makes room by dropping its oldest resolved one.
        for alert in due_group(waiting, delay) {
            if incidents.len() >= MAX_INCIDENTS {
                let Some(oldest) = incidents.iter().position(|old| old.is_resolved) else {
                    return;
                };
                incidents.remove(oldest);
            }
            incidents.push(new_incident(alert, self.active_since[&alert.key].wall));
        }
    }

    /// Returns the messages that the receiver still needs.
    pub fn undelivered(incidents: &[Incident]) -> Vec<AlertStatus> {
        let mut statuses = Vec::new();
        for incident in incidents {
            if !incident.is_sent {
                statuses.push(status_of(incident, AlertState::Firing));
            } else if incident.is_resolved {
                statuses.push(status_of(incident, AlertState::Resolved));
            }
        }
        statuses
    }

    /// Returns the incidents that are not resolved.
    pub fn firing(incidents: &[Incident]) -> Vec<AlertStatus> {
        incidents
            .iter()
            .filter(|incident| !incident.is_resolved)
            .map(|incident| status_of(incident, AlertState::Firing))
            .collect()
    }

    /// Remembers that the receiver has accepted these messages.
    pub fn record_delivery(&mut self, statuses: Vec<AlertStatus>) {
        for status in statuses {
            self.delivered.insert(status.id, status.state);
        }
    }

    /// Writes the remembered deliveries into `incidents`.
    pub fn apply_deliveries(&self, incidents: &mut Vec<Incident>) {
        incidents
            .retain(|incident| self.delivered.get(&incident.id) != Some(&AlertState::Resolved));
        for incident in incidents {
            incident.is_sent |= self.delivered.contains_key(&incident.id);
        }
    }
}

/// Returns the items whose age has reached `delay`. Returns none until one of them has waited a
/// further [`GROUP_WAIT`], so that they share a message.
fn due_group<T>(items: Vec<(T, Duration)>, delay: Duration) -> Vec<T> {
    if items.iter().all(|(_, age)| *age < delay + GROUP_WAIT) {
        return Vec::new();
    }

    let due = items
        .into_iter()
        .filter(|(_, age)| *age >= delay.max(MIN_DELAY));
    due.map(|(item, _)| item).collect()
}

fn new_incident(alert: &Alert, since: WallTime) -> Incident {
    let identity = format!("{} {} {}", alert.key.name, alert.key.subject, since.0);

    Incident {
        id: hex::encode(&digest(&SHA256, identity.as_bytes()).as_ref()[..8]),
        alert: alert.clone(),
        since,
        is_sent: false,
        is_resolved: false,
    }
}

/// Returns an incident in the form of the API and of a JSON webhook.
pub fn status_of(incident: &Incident, state: AlertState) -> AlertStatus {
    AlertStatus {
        id: incident.id.clone(),
        name: incident.alert.key.name.clone(),
        subject: incident.alert.key.subject.to_string(),
        state,
        since: incident.since.rfc3339_seconds(),
        message: incident.alert.message.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_api_types::Subject;

    const DISK: &str = "PeerDiskPressure";

    /// A receiver with the default delay, and the durable list of its incidents.
    #[derive(Default)]
    struct Receiver {
        tracker: Tracker,
        incidents: Vec<Incident>,
        second: u64,
        is_unreachable: bool,
        messages: Vec<String>,
    }

    impl Receiver {
        /// Lets time pass while one node has the alerts with these `names`.
        fn run(&mut self, seconds: u64, names: &[&str]) {
            for _ in 0..seconds {
                self.second += 1;
                let now = Now {
                    mono: MonoTime(0) + Duration::from_secs(self.second),
                    wall: WallTime(self.second * 1_000),
                };

                let alerts = names.iter().map(|name| alert(name)).collect();
                self.tracker.observe(alerts, &self.incidents, now);
                self.tracker
                    .advance(&mut self.incidents, Duration::from_secs(60), now.mono);
                self.deliver();
            }
        }

        fn deliver(&mut self) {
            let statuses = Tracker::undelivered(&self.incidents);
            if statuses.is_empty() || self.is_unreachable {
                return;
            }

            let parts = statuses
                .iter()
                .map(|status| format!("{} {}", status.state, status.name));
            self.messages.push(Vec::from_iter(parts).join(", "));
            self.tracker.record_delivery(statuses);
            self.tracker.apply_deliveries(&mut self.incidents);
        }
    }

    fn alert(name: &str) -> Alert {
        let key = AlertKey {
            name: name.to_owned(),
            subject: Subject::node("a"),
        };
        Alert {
            key,
            message: String::new(),
        }
    }

    #[test]
    fn short_alerts_send_nothing() {
        let mut receiver = Receiver::default();

        for _ in 0..10 {
            receiver.run(50, &["A"]);
            receiver.run(5, &[]);
        }

        assert_eq!(receiver.messages, [""; 0]);
    }

    #[test]
    fn flapping_and_new_leaders_repeat_no_message() {
        let mut receiver = Receiver::default();
        receiver.run(5, &["A"]);

        for _ in 0..10 {
            receiver.run(100, &["A", "B"]);
            receiver.tracker = Tracker::default();
            receiver.run(30, &[]);
        }
        receiver.run(100, &[]);

        assert_eq!(
            receiver.messages,
            ["firing A, firing B", "resolved A, resolved B"]
        );
        assert_eq!(receiver.incidents, []);
    }

    #[test]
    fn incidents_during_outage_of_receiver_are_bounded_and_arrive_in_order() {
        let mut receiver = Receiver {
            is_unreachable: true,
            ..Receiver::default()
        };
        for _ in 0..MAX_INCIDENTS + 2 {
            receiver.run(80, &["A"]);
            receiver.run(80, &[]);
        }

        receiver.is_unreachable = false;
        receiver.run(5, &[]);

        let expected = ["firing A", "resolved A"].map(|part| [part; MAX_INCIDENTS].join(", "));
        assert_eq!(receiver.messages, expected);
    }

    #[test]
    fn problem_of_node_is_not_resolved_by_its_failure() {
        let mut receiver = Receiver::default();

        receiver.run(100, &[DISK]);
        receiver.run(1_000, &[NODE_DOWN]);

        assert_eq!(
            receiver.messages,
            ["firing PeerDiskPressure", "firing PeerNodeDown"]
        );
    }
}
