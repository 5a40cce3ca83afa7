//! Sends this node's alerts to their [receivers](peer_model::alerts). Each receiver has its own
//! task, so a slow one delays no other.
//!
//! An incident has a message for its start and one for its end. Most incidents are *shared*: they
//! are replicated, and only the leader sends them. Those of [local alerts](Alert::is_local) are in
//! a file of this node instead.
//!
//! The leader commits a shared incident, sends its message, and then commits the delivery. A
//! message is therefore repeated, with the same id, only if the leader fails between the last two
//! steps, or if a response is lost.
//!
//! A `Tracker` turns alerts into incidents, and remembers which messages were delivered. A
//! *heartbeat* is a periodic message that shows the receiver that the cluster still works.

mod local_incidents;

use local_incidents::LocalIncidents;
use peer_alerts::{Destination, Tracker};
use peer_api_types::{AlertMessage, AlertStatus};
use peer_core::io::RequestError;
use peer_core::view::{AlertsView, ReceiverView};
use peer_core::work::WorkKind;
use peer_io_util::clock::Clock;
use peer_io_util::task;
use peer_model::alerts::{Alert, AlertRequest, Incident, NO_QUORUM};
use peer_model::backoff::Backoff;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use peer_model::time::Now;
use peer_operations::agent_handle::AgentHandle;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The wait after a failed delivery.
const RETRY_BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: MAX_BACKOFF,
};
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// The number of failed deliveries in a row from which a receiver has a condition.
const REPORTED_FAILURES: u32 = 3;

/// The result of one evaluation.
struct Observation {
    view: AlertsView,
    now: Now,
}

/// The channels to the task of one receiver, which ends when they are dropped.
struct ReceiverLink {
    observations: watch::Sender<Arc<Observation>>,
    problem: watch::Receiver<Option<NodeProblem>>,
}

/// Evaluates the alerts until the agent stops. Without a receiver, it has no timer.
pub async fn run(agent: AgentHandle, clock: Clock, data_dir: PathBuf) {
    let mut links: BTreeMap<String, ReceiverLink> = BTreeMap::new();
    let problems = agent.condition().problems();
    let mut work = agent.subscribe(WorkKind::Alerts, |query| query.alerts());
    let mut deadline = None;

    while let Ok(view) = work.next(deadline).await {
        // There is no view while this node has no receivers.
        let Some(view) = view else {
            links.clear();
            problems.set(ConditionKind::AlertsUndelivered, None);
            deadline = None;
            continue;
        };

        links.retain(|name, _| view.receivers.contains_key(name));
        let observation = Arc::new(Observation {
            view,
            now: clock.now(),
        });
        for name in observation.view.receivers.keys() {
            if let Some(link) = links.get(name) {
                link.observations.send_replace(observation.clone());
            } else {
                let link = ReceiverTask::spawn(name, &agent, &data_dir, observation.clone()).await;
                links.insert(name.clone(), link);
            }
        }

        let failures = links
            .values()
            .filter_map(|link| link.problem.borrow().clone());
        problems.set(ConditionKind::AlertsUndelivered, failures);

        // Alerts also change as time passes. A deadline of now requests the next evaluation even
        // without a change. This is no busy loop, because `work.next` pauses between two results.
        deadline = Some(Instant::now());
    }
}

/// Tracks and sends the incidents of one receiver.
struct ReceiverTask {
    name: String,
    agent: AgentHandle,
    shared_tracker: Tracker,
    local_tracker: Tracker,
    local: LocalIncidents,
    last_heartbeat: Option<Instant>,
    /// The number of failed deliveries in a row.
    failures: u32,
    next_attempt: Instant,
    problem: watch::Sender<Option<NodeProblem>>,
}

impl ReceiverTask {
    async fn spawn(
        name: &str,
        agent: &AgentHandle,
        data_dir: &Path,
        first: Arc<Observation>,
    ) -> ReceiverLink {
        let (observations, mut changes) = watch::channel(first);
        let mut task = Self {
            name: name.to_owned(),
            agent: agent.clone(),
            shared_tracker: Tracker::default(),
            local_tracker: Tracker::default(),
            local: LocalIncidents::load(data_dir.join(format!("alerts-{name}.json"))).await,
            last_heartbeat: None,
            failures: 0,
            next_attempt: Instant::now(),
            problem: watch::Sender::default(),
        };
        let problem = task.problem.subscribe();

        task::spawn(async move {
            while changes.changed().await.is_ok() {
                let observation = changes.borrow_and_update().clone();
                task.step(&observation).await;
            }
        });
        ReceiverLink {
            observations,
            problem,
        }
    }

    /// Updates both lists of incidents, sends the undelivered messages or a heartbeat, and records
    /// the delivery.
    async fn step(&mut self, observation: &Observation) {
        let view = &observation.view;
        let Some(mut receiver) = view.receivers.get(&self.name).cloned() else {
            return;
        };

        self.update_local(observation, &receiver).await;
        let mut due = Tracker::undelivered(&self.local.incidents);

        // If a commit fails, the next step repeats it with the current list.
        let is_committed = self.update_shared(observation, &mut receiver).await.is_ok();
        if view.is_leader && is_committed {
            due.extend(Tracker::undelivered(&receiver.incidents));
        }

        if due.is_empty() {
            self.send_heartbeat(view, &receiver).await;
            return;
        }

        let is_delivered = self.send(view, &receiver, &due).await;
        if !is_delivered {
            return;
        }

        // The trackers only remember the delivery. The two updates then write it to the incidents.
        self.local_tracker.record_delivery(due.clone());
        self.shared_tracker.record_delivery(due);
        self.update_local(observation, &receiver).await;

        // The tracker keeps the delivery, so the next step repeats a failed commit.
        let _ = self.update_shared(observation, &mut receiver).await;
    }

    /// Updates the incidents of this node's local alerts, and saves them.
    async fn update_local(&mut self, observation: &Observation, receiver: &ReceiverView) {
        let Observation { view, now } = observation;
        let mut incidents = self.local.incidents.clone();
        let alerts = local_alerts_to_report(view, &incidents);

        let tracker = &mut self.local_tracker;
        tracker.observe(alerts, &incidents, *now);
        tracker.apply_deliveries(&mut incidents);
        tracker.advance(&mut incidents, receiver.settings.delay, now.mono);
        self.local.replace(incidents).await;
    }

    /// Commits the changes of the replicated incidents, and updates `receiver`. A former leader
    /// commits only its deliveries.
    async fn update_shared(
        &mut self,
        observation: &Observation,
        receiver: &mut ReceiverView,
    ) -> Result<(), RequestError> {
        let Observation { view, now } = observation;
        let tracker = &mut self.shared_tracker;
        // This node does not evaluate shared alerts if it cannot become the leader, or has no
        // quorum.
        let Some(mut alerts) = view.shared.clone() else {
            tracker.reset_timers();
            return Ok(());
        };

        // An alert about this receiver's own failure cannot reach it. Only the other receivers get
        // that alert.
        alerts.retain(|alert| alert.key.subject != Subject::receiver(&self.name));

        let mut incidents = receiver.incidents.clone();
        tracker.observe(alerts, &incidents, *now);
        tracker.apply_deliveries(&mut incidents);
        if view.is_leader {
            tracker.advance(&mut incidents, receiver.settings.delay, now.mono);
        }
        if incidents == receiver.incidents {
            return Ok(());
        }

        let request = AlertRequest::Record {
            receiver: self.name.clone(),
            version: receiver.version,
            incidents: incidents.clone(),
        };
        receiver.version = Some(self.agent.request(request.into()).await?.index);
        receiver.incidents = incidents;
        Ok(())
    }

    /// Sends a heartbeat if one is due. Otherwise clears the failures, as nothing is undelivered.
    async fn send_heartbeat(&mut self, view: &AlertsView, receiver: &ReceiverView) {
        let all = view.receivers.values().map(destination);
        let interval = destination(receiver).heartbeat_interval(all);
        // Only the leader sends heartbeats.
        let interval = interval.filter(|_| view.is_leader);
        let elapsed = self
            .last_heartbeat
            .map_or(Duration::MAX, |sent| sent.elapsed());

        let is_due = interval.is_some_and(|interval| elapsed >= interval);
        if !is_due {
            self.clear_failures();
            return;
        }

        let is_delivered = self.send(view, receiver, &[]).await;
        if is_delivered {
            self.last_heartbeat = Some(Instant::now());
        }
    }

    /// Sends one message, unless the backoff lasts. Returns true if the receiver has accepted it,
    /// or if [`Destination::select_alerts`] leaves nothing to send.
    async fn send(
        &mut self,
        view: &AlertsView,
        receiver: &ReceiverView,
        news: &[AlertStatus],
    ) -> bool {
        if Instant::now() < self.next_attempt {
            return false;
        }

        let destination = destination(receiver);
        let mut firing = Tracker::firing(&self.local.incidents);
        firing.extend(Tracker::firing(&receiver.incidents));
        let Some(alerts) = destination.select_alerts(news, firing, view.is_leader) else {
            return true;
        };

        let message = AlertMessage {
            cluster: view.cluster.to_string(),
            alerts,
        };
        if let Err(error) = peer_alerts::send(destination, &message).await {
            self.record_failure(&error);
            return false;
        }

        for AlertStatus {
            name: alert,
            subject,
            state,
            ..
        } in news
        {
            tracing::info!(receiver = self.name.as_str(), alert, subject, %state, "sent an alert");
        }
        self.clear_failures();
        true
    }

    /// Starts the backoff, and reports a receiver that keeps failing.
    fn record_failure(&mut self, error: &impl std::fmt::Display) {
        let name = &self.name;
        self.next_attempt = Instant::now() + RETRY_BACKOFF.delay(self.failures);
        self.failures = self.failures.saturating_add(1);

        if self.failures >= REPORTED_FAILURES {
            let problem = NodeProblem::warning(
                ConditionKind::AlertsUndelivered,
                format!("messages cannot be delivered: {error}"),
                format!("check the webhook with `peer alert test {name}`; the agent keeps trying"),
            );
            self.problem
                .send_replace(Some(problem.about(Subject::receiver(name))));
        }
    }

    fn clear_failures(&mut self) {
        self.failures = 0;
        self.problem.send_replace(None);
    }
}

/// Returns the local alerts that this node reports. `incidents` are its local incidents.
fn local_alerts_to_report(view: &AlertsView, incidents: &[Incident]) -> Vec<Alert> {
    let mut alerts = Vec::new();
    for Alert { key, message } in &view.local {
        // Every node sees a lost quorum, but only the *first* node reports it: the one with the
        // lowest id among the reachable nodes that can become the leader. A node that already has
        // an incident for it (`is_own`) keeps the alert, so that the same node resolves it.
        let is_own = incidents.iter().any(|incident| incident.alert.key == *key);
        if key.name != NO_QUORUM || view.is_first_node || is_own {
            let message = format!("{message} (as seen from {})", view.hostname);
            alerts.push(Alert {
                key: key.clone(),
                message,
            });
        }
    }
    alerts
}

fn destination(receiver: &ReceiverView) -> Destination<'_> {
    Destination::new(&receiver.settings, &receiver.webhook)
}
