//! Metrics that are read from the core, the data plane and the operating system at scrape time.

mod mesh;
mod process;

pub use mesh::mesh;
pub use process::process;

use super::scrape::{Scrape, labels};
use peer_core::view::{ClusterView, HealthView, LogStatus, NodeView, ServiceView};
use peer_io_util::clock::wall;
use peer_model::nodes::Liveness;
use peer_model::nodes::disk::DiskSpace;
use peer_model::tasks::TaskPhase;
use peer_model::trust::Role;
use peer_operations::Snapshot;
use peer_operations::images::traffic;
use prometheus_client::metrics::gauge::ConstGauge;
use std::collections::BTreeMap;
use std::time::Duration;

/// Adds the state of the members, the lease, the store, the tasks and the services.
pub fn cluster(scrape: &mut Scrape, snapshot: &Snapshot) {
    scrape.gauges(
        "build_info",
        "Always 1; the agent's `version`",
        [(labels(&[("version", env!("CARGO_PKG_VERSION"))]), 1)],
    );

    conditions(scrape, snapshot);
    members(scrape, &snapshot.nodes);
    lease(scrape, &snapshot.cluster);
    log(scrape, &snapshot.log);
    queue(scrape, snapshot);
    store(scrape, &snapshot.cluster);
    tasks(scrape, snapshot);
    services(scrape, snapshot);
}

/// Adds the traffic of image transfers.
pub fn images(scrape: &mut Scrape) {
    scrape.counter(
        "image_sent_bytes",
        "Compressed bytes of images that this node has sent to other nodes",
        traffic::SENT.get(),
    );
    scrape.counter(
        "image_received_bytes",
        "Compressed bytes of images that this node has received from other nodes and from clients",
        traffic::RECEIVED.get(),
    );
}

fn conditions(scrape: &mut Scrape, snapshot: &Snapshot) {
    let rows = snapshot.conditions.iter().map(|condition| {
        let labels = labels(&[
            ("kind", condition.kind.as_str()),
            ("severity", condition.severity.as_str()),
            ("subject_kind", condition.subject.kind.as_str()),
            ("subject", &condition.subject.name),
        ]);
        (labels, 1)
    });
    scrape.gauges(
        "condition",
        "1 for each thing that is wrong, as seen from this node, by `kind`, `severity`, \
         `subject_kind` and `subject`. `peer status` has the cause",
        rows,
    );
}

fn members(scrape: &mut Scrape, nodes: &[NodeView]) {
    let states = [
        Liveness::Alive,
        Liveness::Suspect,
        Liveness::Away,
        Liveness::Down,
    ];
    let rows = states.map(|liveness| {
        let count = nodes
            .iter()
            .filter(|node| node.liveness == liveness)
            .count();
        (labels(&[("state", liveness_name(liveness))]), count as u64)
    });
    scrape.gauges(
        "members",
        "Cluster nodes by `state`, as seen from this node",
        rows,
    );

    let rows = [Role::Full, Role::Worker].map(|role| {
        let count = nodes.iter().filter(|node| node.role == role).count();
        (labels(&[("role", role.as_str())]), count as u64)
    });
    scrape.gauges(
        "members_by_role",
        "Cluster nodes by `role`: full or worker",
        rows,
    );
}

fn lease(scrape: &mut Scrape, cluster: &ClusterView) {
    scrape.gauge(
        "quorum",
        "1 while this node sees a majority of the voters alive",
        u64::from(cluster.has_quorum),
    );

    let is_leader = cluster.leader.is_some_and(|(node, _)| node == cluster.node);
    scrape.gauge(
        "is_leader",
        "1 while this node is the leader",
        u64::from(is_leader),
    );

    let round = cluster.leader.map_or(0, |(_, term)| term.round);
    scrape.gauge(
        "leader_term",
        "The current leader's term, as seen from this node; 0 without a leader",
        round,
    );

    let age = cluster
        .leader_since
        .map_or(Duration::ZERO, |since| wall().since(since.at));
    scrape.add(
        "leader_age_seconds",
        "How long the current leader has held the lease, as seen from this node; 0 without a \
         leader",
        ConstGauge::new(age.as_secs_f64()),
    );

    scrape.gauge("voter_set_size", "Number of voters", cluster.voters.len());
    scrape.gauge(
        "voter_set_epoch",
        "Epoch of the voter set. It increases when the voter set is rebuilt by `peer cluster \
         recover`",
        cluster.voter_set_epoch,
    );
}

fn log(scrape: &mut Scrape, log: &LogStatus) {
    scrape.gauge(
        "log_applied_index",
        "Index of the latest entry of the command log that this node has applied",
        log.applied_index,
    );
    scrape.gauge(
        "log_discarded_changes",
        "Changes that this node had applied, and that `peer cluster recover` on another node \
         discarded",
        log.discarded.len(),
    );
}

fn queue(scrape: &mut Scrape, snapshot: &Snapshot) {
    let rows = [
        "waiting", "sent", "applied", "refused", "expired", "unknown",
    ]
    .map(|state| {
        let requests = snapshot.queue.iter();
        let count = requests
            .filter(|request| request.state.as_str() == state)
            .count();
        (labels(&[("state", state)]), count as u64)
    });
    scrape.gauges(
        "queued_requests",
        "Requests in this node's queue, by `state`",
        rows,
    );
}

fn store(scrape: &mut Scrape, cluster: &ClusterView) {
    scrape.gauge(
        "cluster_key_generation",
        "Generation of the key that seals new secrets. It increases with every rotation",
        cluster.key_generation,
    );
    scrape.gauge(
        "records",
        "Replicated records stored on this node, excluding tombstones",
        cluster.records,
    );
    scrape.gauge(
        "tombstones",
        "Records of deletions that this node has not collected yet",
        cluster.tombstones,
    );
    scrape.gauge(
        "unknown_records",
        "Records of a later release that this node stores but cannot read",
        cluster.unknown_records,
    );
    scrape.counter(
        "records_refused",
        "Records from other nodes that this node rejected",
        cluster.rejected_records,
    );
    scrape.gauge(
        "disk_failing",
        "1 while the agent's disk writes fail",
        u64::from(cluster.disk_error.is_some()),
    );
}

fn tasks(scrape: &mut Scrape, snapshot: &Snapshot) {
    let mut counts: BTreeMap<(&str, bool), u64> = BTreeMap::new();
    for view in &snapshot.tasks {
        // The last phase that an unavailable node has reported is probably no longer true.
        if view.stale_reason.is_some() {
            continue;
        }

        let phase = view
            .status
            .as_ref()
            .map_or(TaskPhase::Pending, |status| status.phase);
        let is_local = view.task.node == Some(snapshot.cluster.node);
        *counts.entry((phase.as_str(), is_local)).or_default() += 1;
    }

    let rows = counts.into_iter().map(|((phase, is_local), count)| {
        let local = if is_local { "true" } else { "false" };
        (labels(&[("phase", phase), ("local", local)]), count)
    });
    scrape.gauges(
        "tasks",
        "Tasks in the cluster, by `phase` and by whether they are `local` to this node, without \
         the unfinished tasks of nodes that are down",
        rows,
    );
}

fn services(scrape: &mut Scrape, snapshot: &Snapshot) {
    let per_service = |value: fn(&ServiceView) -> u64| {
        snapshot
            .services
            .iter()
            // A service with an owner is an internal job, which runs a hook or a command.
            .filter(|view| view.service.owner.is_none())
            .map(move |view| (labels(&[("service", &view.service.name)]), value(view)))
            .collect::<Vec<_>>()
    };

    scrape.gauges(
        "service_replicas_desired",
        "Desired number of replicas, by `service`",
        per_service(|s| s.desired_now().into()),
    );
    scrape.gauges(
        "service_replicas_running",
        "Number of running replicas, by `service`",
        per_service(|s| s.running.into()),
    );
    scrape.gauges(
        "service_rollout_paused",
        "1 while the update of a `service` is paused",
        per_service(|s| u64::from(s.rollout.as_ref().is_some_and(|r| r.state.is_paused()))),
    );
    scrape.gauges(
        "service_rebalance_moves",
        "Tasks that a rebalancing has yet to move, by `service`",
        per_service(|s| s.remaining_moves as u64),
    );

    let provisional = snapshot
        .tasks
        .iter()
        .filter(|view| view.task.is_provisional && view.task.desired.is_live());
    scrape.gauge(
        "tasks_provisional",
        "Replicas that were started without a leader and not adopted",
        provisional.count(),
    );
}

/// Adds the state of the engine's file system. The sizes are absent if it cannot be measured.
pub fn disk_space(scrape: &mut Scrape, space: Option<DiskSpace>, snapshot: &Snapshot) {
    let has_pressure = snapshot
        .node(snapshot.cluster.node)
        .is_some_and(|node| node.disk_pressure.is_some());
    scrape.gauge(
        "disk_pressure",
        "1 while this node is short of disk space and gets no new tasks",
        u64::from(has_pressure),
    );

    scrape.optional_gauge(
        "engine_disk_available_bytes",
        "Free space on the engine's file system. Absent if the agent cannot measure it",
        space.map(|space| space.available_bytes),
    );
    scrape.optional_gauge(
        "engine_disk_size_bytes",
        "Size of the engine's file system. Absent if the agent cannot measure it",
        space.map(|space| space.total_bytes),
    );
}

/// Adds the bindings of volumes.
pub fn volumes(scrape: &mut Scrape, snapshot: &Snapshot) {
    scrape.gauge(
        "volumes_bound",
        "Volumes that are bound to a node",
        snapshot.volumes.len(),
    );

    let rows = snapshot
        .volumes
        .iter()
        .filter(|view| !view.services.is_empty())
        .map(|view| {
            (
                labels(&[("volume", &view.binding.name), ("node", &view.hostname)]),
                u64::from(!view.is_available || view.is_missing),
            )
        });
    scrape.gauges(
        "volume_unavailable",
        "1 while a service's `volume` is missing, or on a `node` that is down or has no engine",
        rows,
    );
}

/// Adds the state of failure detection and replication.
pub fn health(scrape: &mut Scrape, health: &HealthView, snapshot: &Snapshot) {
    scrape.counter(
        "suspicions",
        "Times this node started to suspect another node",
        health.suspicions,
    );
    scrape.counter(
        "suspicions_refuted",
        "Suspicions that were refuted because the node was alive",
        health.refuted,
    );
    scrape.gauge(
        "local_health_multiplier",
        "Factor by which this node slows its probes because it may be unhealthy or the cluster is \
         overloaded; 1 is healthy",
        health.local_health_multiplier,
    );

    // Host names are not unique. Report the largest lag for each name.
    let mut lags: BTreeMap<String, u32> = BTreeMap::new();
    for (node, lag) in &health.replication_lags {
        let worst = lags.entry(snapshot.hostname(*node)).or_default();
        *worst = (*worst).max(*lag);
    }

    let rows = lags
        .into_iter()
        .map(|(name, lag)| (labels(&[("node", &name)]), u64::from(lag)));
    scrape.gauges(
        "replication_lag_records",
        "Writes of this node that each other `node` has not acknowledged",
        rows,
    );
}

fn liveness_name(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Away => "away",
        Liveness::Down => "down",
    }
}
