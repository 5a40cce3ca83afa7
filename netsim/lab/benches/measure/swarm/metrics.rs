//! Definitions of the compared metrics. Lower is better for all of them.

/// One metric, shown as one row of the results table.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Metric {
    /// Unique row label. A leading `-` marks a sub-row of the metric above.
    pub name: &'static str,
    /// Unit of the values.
    pub unit: &'static str,
}

/// One measurement of a metric. `None` is a timeout.
pub type Sample = (Metric, Option<f64>);

const fn seconds(name: &'static str) -> Metric {
    Metric { name, unit: "s" }
}

/// Time until all nodes of a new cluster are ready.
pub const FORMED: Metric = seconds("form a 5-node cluster with sequential joins");
/// Time until a new cluster can survive the loss of its leader.
pub const FAULT_TOLERANT: Metric =
    seconds("- until it can survive the loss of the leader (3 managers or 3 voters)");
/// Time to create a service with 1 replica.
pub const CREATE_1: Metric = seconds("create 1 replica, until it runs");
/// Time to create a service with 5 replicas.
pub const CREATE_5: Metric = seconds("create 5 replicas, until all run");
/// Time to create a service with 50 replicas.
pub const CREATE_50: Metric = seconds("create 50 replicas, until all run");
/// CPU time per started container.
pub const CONTAINER_CPU: Metric = Metric {
    name: "create 50 replicas: CPU time of all nodes per container",
    unit: "CPU s",
};
/// Time to scale from 5 to 20 replicas.
pub const SCALE_20: Metric = seconds("scale 5 -> 20");
/// Time to scale from 20 to 50 replicas.
pub const SCALE_50: Metric = seconds("scale 20 -> 50");
/// Time to scale from 50 to 5 replicas.
pub const SCALE_DOWN: Metric = seconds("scale 50 -> 5, until the containers have stopped");
/// Time to remove a service with 50 replicas.
pub const REMOVE: Metric = seconds("remove a service of 50, until the containers have stopped");

/// Latency of the creation of a config.
pub const WRITE_CREATE: Metric = Metric {
    name: "one write through a follower of 3 managers: create a config",
    unit: "ms",
};
/// Latency of the update of a service.
pub const WRITE_UPDATE: Metric = Metric {
    name: "- change a label of a service",
    unit: "ms",
};
/// The inverse of the write throughput.
pub const WRITES_1000: Metric =
    seconds("1,000 writes from 30 concurrent clients, through all 3 managers");

/// Time to update 5 replicas, one at a time.
pub const ROLLING_5: Metric =
    seconds("rolling update of 5 replicas, parallelism 1, monitor 100 ms");
/// Time to update 5 replicas in parallel.
pub const ROLLING_5_AT_ONCE: Metric = seconds("- with parallelism 5");
/// Time to update 5 replicas with the default monitor period.
pub const ROLLING_5_DEFAULT: Metric = seconds("- with parallelism 1 and the default monitor (5 s)");
/// Time to update 10 replicas, one at a time.
pub const ROLLING_10: Metric =
    seconds("rolling update of 10 replicas, parallelism 1, monitor 100 ms");
/// Time to update 10 replicas, five at a time.
pub const ROLLING_10_BY_5: Metric = seconds("- 10 replicas with parallelism 5");
/// Time to replace 5 replicas in start-first order.
pub const START_FIRST: Metric =
    seconds("start-first update of 5 replicas, parallelism 1, until all are replaced");
/// Time to roll back 5 replicas, one at a time.
pub const ROLLBACK: Metric = seconds("rollback of 5 replicas, parallelism 1, monitor 100 ms");
/// Run time of `docker service create` with default settings.
pub const CLI_CREATE_DEFAULT: Metric =
    seconds("`docker service create` with 5 replicas, until the command exits");
/// Run time of `docker service create` with a short monitor period.
pub const CLI_CREATE: Metric = seconds("- with `--update-monitor 100ms`");
/// Run time of `service create` in each orchestrator's own CLI.
pub const CLI_CREATE_OWN: Metric =
    seconds("- each orchestrator's own CLI (`docker`, `peer`) with `--update-monitor 100ms`");
/// Run time of `docker service update`.
pub const CLI_UPDATE: Metric = seconds(
    "`docker service update` of 5 replicas, parallelism 1, monitor 100 ms, until the command exits",
);
/// Time to drain a node.
pub const DRAIN: Metric =
    seconds("drain a node with 8 of 40 tasks, until they run elsewhere and the node is empty");
/// Peak number of missing replicas during a drain. The policy allows one.
pub const DRAIN_MISSING: Metric = Metric {
    name: "- most replicas missing at one time",
    unit: "of 40",
};
/// Rescheduling time after a worker loses power.
pub const WORKER_POWER: Metric =
    seconds("worker loses power, until its 2 of 10 tasks run elsewhere");
/// Rescheduling time after a worker's engine is killed.
pub const WORKER_ENGINE: Metric =
    seconds("worker's engine is killed, link up, until its tasks run elsewhere");
/// Rescheduling time after a worker's engine and agent are killed.
pub const WORKER_CRASH: Metric =
    seconds("worker's engine and agent are killed, link up, until its tasks run elsewhere");
/// Time until a write is accepted after the leader loses power.
pub const LEADER_UPDATE: Metric =
    seconds("leader loses power, until another node accepts a change");
/// Time until a write is applied after the leader loses power.
pub const LEADER_SCHEDULE: Metric = seconds("- until the change is applied");
/// Rescheduling time after the leader loses power.
pub const LEADER_TASKS: Metric = seconds("- until its 2 of 10 tasks run elsewhere");
/// Time until a write is accepted after the leader crashes.
pub const LEADER_CRASH_UPDATE: Metric =
    seconds("leader's engine and agent are killed, link up, until another node accepts a change");
/// Time until a write is applied after the leader crashes.
pub const LEADER_CRASH_SCHEDULE: Metric = seconds("- until that change is applied");
/// Rescheduling time after the leader crashes.
pub const LEADER_CRASH_TASKS: Metric =
    seconds("- until the dead leader's 2 of 10 tasks run elsewhere");
/// Containers stopped by a restart of the orchestrator. Swarm is part of the engine, so the engine
/// must restart.
pub const RESTART_STOPPED: Metric = Metric {
    name: "containers stopped by a graceful restart on a worker (Swarm: engine, peer: agent)",
    unit: "of 2",
};
/// Recovery time after a restart of the orchestrator.
pub const RESTART_READY: Metric = seconds("- until the node is ready and all 10 replicas run");
/// Time until the majority side of a partition accepts a write.
pub const PARTITION_UPDATE: Metric = seconds(
    "leader and a worker are partitioned from 3 nodes, until the majority accepts a change",
);
/// Rescheduling time after a partition.
pub const PARTITION_TASKS: Metric = seconds("- until their 4 of 10 tasks run on the majority side");
/// Time until all nodes are ready after a partition heals.
pub const PARTITION_READY: Metric = seconds("- after healing, until all nodes are ready");
/// Time until duplicate containers stop after a partition heals.
pub const PARTITION_SURPLUS: Metric =
    seconds("- after healing, until surplus containers have stopped");
/// Time until a write is applied after the quorum returns.
pub const TWO_LOST_RETURN: Metric =
    seconds("2 of 3 managers are lost and one returns, until a change is applied");

/// Failed requests during a rolling update.
pub const FAILED_UPDATE: Metric = Metric {
    name: "failed requests during a rolling update of 5, 100/s per node \
           (Swarm: host-mode port, peer: mesh)",
    unit: "failed",
};
/// Duration of a rolling update under load.
pub const LOADED_UPDATE: Metric = seconds("- duration of that update under load");
/// Failed requests during a rolling update with host-mode ports.
pub const FAILED_UPDATE_HOST: Metric = Metric {
    name: "- failed requests with a host-mode port on both",
    unit: "failed",
};
/// Failed requests during a drain.
pub const FAILED_DRAIN: Metric = Metric {
    name: "failed requests in the first 10 s of a drain, 100/s per node \
           (Swarm: host-mode port, peer: mesh)",
    unit: "failed",
};
/// The inverse of the throughput between two tasks, without encryption.
pub const STREAM_PLAIN: Metric = seconds("send 1 GB to a task on another node, unencrypted");
/// The same with the default settings.
pub const STREAM_DEFAULT: Metric = seconds("send 1 GB with the defaults (only peer encrypts)");
/// Latency between two tasks, without encryption.
pub const REQUEST_PLAIN: Metric = Metric {
    name: "one request to a task on another node, unencrypted",
    unit: "µs",
};
/// The same with the default settings.
pub const REQUEST_DEFAULT: Metric = Metric {
    name: "one request with the defaults (only peer encrypts)",
    unit: "µs",
};
/// Memory overhead on an idle leader.
pub const IDLE_MEMORY_LEADER: Metric = Metric {
    name: "added memory on the leader",
    unit: "MB RSS",
};
/// Memory overhead on an idle worker.
pub const IDLE_MEMORY_WORKER: Metric = Metric {
    name: "- added memory on a worker",
    unit: "MB RSS",
};
/// Memory overhead on an idle leader, without mapped files such as the binary.
pub const IDLE_ANONYMOUS_LEADER: Metric = Metric {
    name: "added anonymous memory on the leader",
    unit: "MB",
};
/// Memory overhead on an idle worker, without mapped files.
pub const IDLE_ANONYMOUS_WORKER: Metric = Metric {
    name: "- added anonymous memory on a worker",
    unit: "MB",
};
/// CPU overhead on an idle leader.
pub const IDLE_CPU_LEADER: Metric = Metric {
    name: "added CPU time on the leader",
    unit: "CPU s/min",
};
/// CPU overhead on an idle worker.
pub const IDLE_CPU_WORKER: Metric = Metric {
    name: "- added CPU time on a worker",
    unit: "CPU s/min",
};
/// Network traffic of an idle leader.
pub const IDLE_BYTES_LEADER: Metric = Metric {
    name: "network traffic of the leader, both directions",
    unit: "kB/min",
};
/// Network traffic of an idle worker.
pub const IDLE_BYTES_WORKER: Metric = Metric {
    name: "- network traffic of a worker",
    unit: "kB/min",
};
