//! `GET /metrics` in the Prometheus text format 0.0.4.
//!
//! Gauges are read from the core at scrape time. Counters accumulate from the start of the agent.

use super::DashboardState;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use peer_api::{ApiResult, Snapshot, SnapshotScope};
use peer_core::io::Notice;
use peer_core::view::{HealthView, ServiceView};
use peer_mesh::{MeshView, PortView};
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::task::TaskPhase;
use peer_runtime::clock::wall;
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Counts of the core's notices since the agent started.
#[derive(Debug, Default)]
pub struct NoticeCounters {
    nodes_up: AtomicU64,
    nodes_down: AtomicU64,
    leases_acquired: AtomicU64,
    leases_lost: AtomicU64,
    voter_set_changes: AtomicU64,
    tasks_failed: AtomicU64,
    tasks_rejected: AtomicU64,
    rollouts_completed: AtomicU64,
    rollouts_paused: AtomicU64,
    rollbacks: AtomicU64,
    warnings: AtomicU64,
}

impl NoticeCounters {
    /// Increments the counter for `notice`, if it has one.
    pub fn count(&self, notice: &Notice) {
        let counter = match notice {
            Notice::NodeUp(_) => &self.nodes_up,
            Notice::NodeDown(_) => &self.nodes_down,
            Notice::LeaseAcquired { .. } => &self.leases_acquired,
            Notice::LeaseLost { .. } => &self.leases_lost,
            Notice::VoterSetChanged { .. } => &self.voter_set_changes,
            Notice::TaskStatus { phase, .. } if *phase == TaskPhase::Failed.as_str() => &self.tasks_failed,
            Notice::TaskStatus { phase, .. } if *phase == TaskPhase::Rejected.as_str() => &self.tasks_rejected,
            Notice::RolloutState { state: "completed", .. } => &self.rollouts_completed,
            Notice::RolloutState { state: "paused" | "rollback_paused", .. } => &self.rollouts_paused,
            Notice::RolloutState { state: "rollback_started", .. } => &self.rollbacks,
            Notice::TaskStatus { .. } | Notice::RolloutState { .. } | Notice::Removed => return,
            Notice::Warning(_) => &self.warnings,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Handles `GET /metrics`.
pub async fn serve(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;
    let (snapshot, health) =
        dashboard.agent.query(|core| (Snapshot::capture(core, SnapshotScope::ALL), core.query().health())).await?;
    let mut text = MetricsText::default();
    gauges(&mut text, &snapshot);
    replication(&mut text, &health, &snapshot);
    counters(&mut text, &dashboard.counters);
    mesh(&mut text, &dashboard.mesh.view(), &snapshot);
    dashboard.recorder.write(&mut text);
    process(&mut text);
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4")], text.0).into_response())
}

fn gauges(text: &mut MetricsText, snapshot: &Snapshot) {
    let cluster = &snapshot.cluster;
    text.metric(
        "build_info",
        "gauge",
        "Always 1; the agent's version.",
        [(labels(&[("version", env!("CARGO_PKG_VERSION"))]), 1)],
    );

    let mut members =
        BTreeMap::from([Liveness::Alive, Liveness::Suspect, Liveness::Away, Liveness::Down].map(|l| (l, 0u64)));
    for node in &snapshot.nodes {
        *members.entry(node.liveness).or_default() += 1;
    }
    let rows = members.into_iter().map(|(liveness, count)| (labels(&[("state", liveness_name(liveness))]), count));
    text.metric("members", "gauge", "Cluster nodes by state, as seen from this node.", rows);

    text.scalar(
        "quorum",
        "gauge",
        "1 while this node sees a majority of the voters alive.",
        u64::from(cluster.has_quorum),
    );
    let is_leader = cluster.leader.is_some_and(|(node, _)| node == cluster.node);
    text.scalar("is_leader", "gauge", "1 while this node is the leader.", u64::from(is_leader));
    let round = cluster.leader.map_or(0, |(_, term)| term.round);
    text.scalar(
        "leader_term",
        "gauge",
        "The current leader's term, as seen from this node; 0 without a leader.",
        round,
    );
    let age = cluster.leader_since.map_or(Duration::ZERO, |since| wall().since(since.at));
    text.scalar(
        "leader_age_seconds",
        "gauge",
        "How long the current leader has held the lease, as seen from this node; 0 without a leader.",
        format!("{:.3}", age.as_secs_f64()),
    );
    text.scalar("voter_set_size", "gauge", "Number of voters.", cluster.voters.len());
    text.scalar(
        "voter_set_epoch",
        "gauge",
        "Epoch of the voter set. It increases when the voter set is rebuilt by `peer cluster recover`.",
        cluster.voter_set_epoch,
    );
    text.scalar("records", "gauge", "Replicated records stored on this node.", cluster.records);
    text.scalar(
        "records_refused_total",
        "counter",
        "Records from other nodes that this node rejected.",
        cluster.rejected_records,
    );
    text.scalar(
        "disk_failing",
        "gauge",
        "1 while the agent's disk writes fail.",
        u64::from(cluster.disk_error.is_some()),
    );

    let mut phases: BTreeMap<(&str, bool), u64> = BTreeMap::new();
    for task in &snapshot.tasks {
        let phase = task.status.as_ref().map_or(TaskPhase::Pending, |s| s.phase).as_str();
        *phases.entry((phase, task.task.node == Some(cluster.node))).or_default() += 1;
    }
    let rows = phases.into_iter().map(|((phase, is_local), count)| {
        (labels(&[("phase", phase), ("local", if is_local { "true" } else { "false" })]), count)
    });
    text.metric(
        "tasks",
        "gauge",
        "Tasks in the cluster, by phase and by whether they are assigned to this node.",
        rows,
    );

    let per_service = |value: fn(&ServiceView) -> u64| {
        snapshot.services.iter().map(move |s| (labels(&[("service", &s.service.name)]), value(s))).collect::<Vec<_>>()
    };
    text.metric(
        "service_replicas_desired",
        "gauge",
        "Desired number of replicas.",
        per_service(|s| s.desired_now().into()),
    );
    text.metric("service_replicas_running", "gauge", "Number of running replicas.", per_service(|s| s.running.into()));
    text.metric(
        "service_rollout_paused",
        "gauge",
        "1 while the service's update is paused.",
        per_service(|s| u64::from(s.rollout.as_ref().is_some_and(|r| r.state.is_paused()))),
    );
    text.metric(
        "service_write_pending",
        "gauge",
        "1 while a majority of the voters has not acknowledged the service's last change.",
        per_service(|s| u64::from(s.pending.is_some())),
    );
}

fn replication(text: &mut MetricsText, health: &HealthView, snapshot: &Snapshot) {
    text.scalar("suspicions_total", "counter", "Times this node started to suspect another node.", health.suspicions);
    text.scalar(
        "suspicions_refuted_total",
        "counter",
        "Suspicions that were refuted because the node was alive.",
        health.refuted,
    );
    text.scalar(
        "local_health_multiplier",
        "gauge",
        "Factor by which this node slows its probes because it may be unhealthy itself; 1 is healthy.",
        health.local_health_multiplier,
    );
    let name = |id: &NodeId| {
        let description = snapshot.node(*id).and_then(|node| node.description.as_ref());
        description.map_or_else(|| id.to_string(), |description| description.hostname.clone())
    };
    // Host names are not unique. Report the largest lag for each name.
    let mut lags: BTreeMap<String, u32> = BTreeMap::new();
    for (node, lag) in &health.replication_lags {
        let worst = lags.entry(name(node)).or_default();
        *worst = (*worst).max(*lag);
    }
    let rows = lags.into_iter().map(|(name, lag)| (labels(&[("node", &name)]), lag));
    text.metric(
        "replication_lag_records",
        "gauge",
        "Writes of this node that each other node has not acknowledged.",
        rows,
    );
}

fn counters(text: &mut MetricsText, counters: &NoticeCounters) {
    let mut write_counter =
        |name, help, counter: &AtomicU64| text.scalar(name, "counter", help, counter.load(Ordering::Relaxed));
    write_counter("nodes_up_total", "Times this node saw a node come up.", &counters.nodes_up);
    write_counter("nodes_down_total", "Times this node saw a node go down.", &counters.nodes_down);
    write_counter("leases_acquired_total", "Times this node acquired the lease.", &counters.leases_acquired);
    write_counter("leases_lost_total", "Times this node lost or released the lease.", &counters.leases_lost);
    write_counter("voter_set_changes_total", "Voter set changes that this node observed.", &counters.voter_set_changes);
    write_counter("tasks_failed_total", "Failed task attempts on this node.", &counters.tasks_failed);
    write_counter("tasks_rejected_total", "Tasks on this node that could not be started.", &counters.tasks_rejected);
    write_counter(
        "rollouts_completed_total",
        "Updates completed while this node was the leader.",
        &counters.rollouts_completed,
    );
    write_counter(
        "rollouts_paused_total",
        "Updates and rollbacks paused while this node was the leader.",
        &counters.rollouts_paused,
    );
    write_counter(
        "rollbacks_total",
        "Automatic rollbacks started while this node was the leader.",
        &counters.rollbacks,
    );
    write_counter("warnings_total", "Warnings in this agent's log.", &counters.warnings);
}

/// Writes the traffic metrics of this node's published ports, by service, port and protocol.
fn mesh(text: &mut MetricsText, view: &MeshView, snapshot: &Snapshot) {
    let per_port = |value: fn(&PortView) -> u64| {
        let row = move |port: &PortView| {
            let owns = |s: &&ServiceView| {
                s.service.ports.iter().any(|p| (p.protocol, p.published) == (port.protocol, port.port))
            };
            let service = snapshot.services.iter().find(owns).map_or("", |s| s.service.name.as_str());
            let protocol = port.protocol.as_str();
            (labels(&[("service", service), ("port", &port.port.to_string()), ("protocol", protocol)]), value(port))
        };
        view.ports.iter().map(row).collect::<Vec<_>>()
    };
    let mut counter = |name, help, value| text.metric(name, "counter", help, per_port(value));
    counter(
        "mesh_connections_total",
        "Connections (on an HTTP-aware port: requests) sent to replicas through this node's port.",
        |port| port.totals.connections,
    );
    counter("mesh_retries_total", "Retries on another replica.", |port| port.totals.retries);
    counter("mesh_failures_total", "Client connections that could not be routed to a replica.", |port| {
        port.totals.failures
    });
    counter("mesh_sent_bytes_total", "Bytes sent to replicas. HTTP-aware ports count only bodies.", |port| {
        port.totals.sent_bytes
    });
    counter("mesh_received_bytes_total", "Bytes received from replicas.", |port| port.totals.received_bytes);
    text.metric(
        "mesh_connections_open",
        "gauge",
        "Connections (on an HTTP-aware port: requests) that are open.",
        per_port(|port| port.totals.open),
    );
    text.metric(
        "mesh_port_blocked",
        "gauge",
        "1 while the port can't be opened on this node.",
        per_port(|port| u64::from(port.blocked.is_some())),
    );
}

/// Writes the standard process metrics with the `peer_` prefix. Metrics that need `/proc` are
/// omitted without it.
fn process(text: &mut MetricsText) {
    if let Some(kilobytes) = status_field("VmRSS:") {
        text.scalar("process_resident_memory_bytes", "gauge", "Resident memory of the agent.", kilobytes * 1024);
    }
    let times = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let seconds = times.tv_sec as f64 + times.tv_nsec as f64 / 1e9;
    text.scalar("process_cpu_seconds_total", "counter", "CPU time of the agent.", format!("{seconds:.3}"));
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        text.scalar("process_open_fds", "gauge", "Open file descriptors of the agent.", open.count());
    }
}

fn status_field(name: &str) -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

fn liveness_name(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Away => "away",
        Liveness::Down => "down",
    }
}

pub(super) fn labels(pairs: &[(&str, &str)]) -> String {
    let escaped = |value: &str| value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let pairs: Vec<String> = pairs.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
    format!("{{{}}}", pairs.join(","))
}

#[derive(Default)]
pub(super) struct MetricsText(pub(super) String);

impl MetricsText {
    pub(super) fn scalar(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.metric(name, kind, help, [(String::new(), value)]);
    }

    pub(super) fn metric<V: Display>(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        rows: impl IntoIterator<Item = (String, V)>,
    ) {
        self.header(name, kind, help);
        for (labels, value) in rows {
            self.sample(name, &labels, value);
        }
    }

    pub(super) fn header(&mut self, name: &str, kind: &str, help: &str) {
        // Writing to a string can't fail.
        let _ = writeln!(self.0, "# HELP peer_{name} {help}\n# TYPE peer_{name} {kind}");
    }

    pub(super) fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let _ = writeln!(self.0, "peer_{name}{labels} {value}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped() {
        assert_eq!(labels(&[("a", "b"), ("c", "x\"y\\z\n")]), r#"{a="b",c="x\"y\\z\n"}"#);
    }

    #[test]
    fn notices_are_counted_by_kind() {
        let counters = NoticeCounters::default();
        counters.count(&Notice::LeaseAcquired { term: 1 });
        counters.count(&Notice::LeaseAcquired { term: 2 });
        let mut text = MetricsText::default();
        super::counters(&mut text, &counters);
        assert!(text.0.contains("\npeer_leases_acquired_total 2\n"), "{}", text.0);
        assert!(text.0.contains("\npeer_leases_lost_total 0\n"));
    }
}
