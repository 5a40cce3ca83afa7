//! Definitions of the compared metrics, with peer's goal for each. Lower is better for all of them.

/// One metric, shown as one row of the results table.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Metric {
    /// Row label and unique key in `benchmarks.json`. A leading `-` marks a sub-row of the metric
    /// above.
    pub name: &'static str,
    /// Unit of the values.
    pub unit: &'static str,
    /// Upper bound that peer's median should meet, if any.
    pub goal: Option<f64>,
}

/// One measurement of a metric. `None` is a timeout.
pub type Sample = (Metric, Option<f64>);

const fn seconds(name: &'static str, goal: Option<f64>) -> Metric {
    Metric {
        name,
        unit: "s",
        goal,
    }
}

/// Time until all nodes of a new cluster are ready.
pub const FORMED: Metric = seconds("form a 5-node cluster with sequential joins", Some(1.5));
/// Time until a new cluster can survive the loss of its leader.
pub const FAULT_TOLERANT: Metric = seconds(
    "- until it can survive the loss of the leader (3 managers or 3 voters)",
    None,
);
/// Time to create a service with 1 replica.
pub const CREATE_1: Metric = seconds("create 1 replica, until it runs", Some(0.6));
/// Time to create a service with 5 replicas.
pub const CREATE_5: Metric = seconds("create 5 replicas, until all run", Some(1.2));
/// Time to create a service with 50 replicas.
pub const CREATE_50: Metric = seconds("create 50 replicas, until all run", Some(11.0));
/// CPU time per started container.
pub const CONTAINER_CPU: Metric = Metric {
    name: "create 50 replicas: CPU time of all nodes per container",
    unit: "CPU s",
    goal: None,
};
/// Time to scale from 5 to 20 replicas.
pub const SCALE_20: Metric = seconds("scale 5 -> 20", None);
/// Time to scale from 20 to 50 replicas.
pub const SCALE_50: Metric = seconds("scale 20 -> 50", None);
/// Time to scale from 50 to 5 replicas.
pub const SCALE_DOWN: Metric = seconds("scale 50 -> 5, until the containers have stopped", None);
/// Time to remove a service with 50 replicas.
pub const REMOVE: Metric = seconds(
    "remove a service of 50, until the containers have stopped",
    None,
);

/// Latency of the creation of a config. The goal is a ratio of at most 1.
pub const WRITE_CREATE: Metric = Metric {
    name: "one write through a follower of 3 managers: create a config",
    unit: "ms",
    goal: None,
};
/// Latency of the update of a service. The goal is a ratio of at most 1.
pub const WRITE_UPDATE: Metric = Metric {
    name: "- change a label of a service",
    unit: "ms",
    goal: None,
};
/// The inverse of the write throughput.
pub const WRITES_1000: Metric = seconds(
    "1,000 writes from 30 concurrent clients, through all 3 managers",
    Some(1.0),
);

/// Time to update 5 replicas, one at a time.
pub const ROLLING_5: Metric = seconds(
    "rolling update of 5 replicas, parallelism 1, monitor 100 ms",
    Some(3.0),
);
/// Time to update 5 replicas in parallel.
pub const ROLLING_5_AT_ONCE: Metric = seconds("- with parallelism 5", None);
/// Time to update 5 replicas with the default monitor period.
pub const ROLLING_5_DEFAULT: Metric =
    seconds("- with parallelism 1 and the default monitor (5 s)", None);
/// Time to update 10 replicas, one at a time.
pub const ROLLING_10: Metric = seconds(
    "rolling update of 10 replicas, parallelism 1, monitor 100 ms",
    Some(6.0),
);
/// Time to update 10 replicas, five at a time.
pub const ROLLING_10_BY_5: Metric = seconds("- 10 replicas with parallelism 5", None);
/// Time to replace 5 replicas in start-first order.
pub const START_FIRST: Metric = seconds(
    "start-first update of 5 replicas, parallelism 1, until all are replaced",
    Some(3.0),
);
/// Time to roll back 5 replicas, one at a time.
pub const ROLLBACK: Metric = seconds(
    "rollback of 5 replicas, parallelism 1, monitor 100 ms",
    None,
);
/// Run time of `docker service create` with default settings.
pub const CLI_CREATE_DEFAULT: Metric = seconds(
    "`docker service create` with 5 replicas, until the command exits",
    None,
);
/// Run time of `docker service create` with a short monitor period.
pub const CLI_CREATE: Metric = seconds("- with `--update-monitor 100ms`", None);
/// Run time of `service create` in each orchestrator's own CLI.
pub const CLI_CREATE_OWN: Metric = seconds(
    "- each orchestrator's own CLI (`docker`, `peer`) with `--update-monitor 100ms`",
    Some(1.5),
);
/// Run time of `docker service update`.
pub const CLI_UPDATE: Metric = seconds(
    "`docker service update` of 5 replicas, parallelism 1, monitor 100 ms, until the command exits",
    None,
);
/// Time to drain a node.
pub const DRAIN: Metric = seconds(
    "drain a node with 8 of 40 tasks, until they run elsewhere and the node is empty",
    Some(3.0),
);
/// Peak number of missing replicas during a drain. The policy allows one.
pub const DRAIN_MISSING: Metric = Metric {
    name: "- most replicas missing at one time",
    unit: "of 40",
    goal: Some(1.0),
};
/// Rescheduling time after a worker loses power.
pub const WORKER_POWER: Metric = seconds(
    "worker loses power, until its 2 of 10 tasks run elsewhere",
    Some(4.0),
);
/// Rescheduling time after a worker's engine is killed.
pub const WORKER_ENGINE: Metric = seconds(
    "worker's engine is killed, link up, until its tasks run elsewhere",
    Some(3.0),
);
/// Rescheduling time after a worker's engine and agent are killed.
pub const WORKER_CRASH: Metric = seconds(
    "worker's engine and agent are killed, link up, until its tasks run elsewhere",
    None,
);
/// Time until a write is accepted after the leader loses power.
pub const LEADER_UPDATE: Metric = seconds(
    "leader loses power, until another node accepts a change",
    None,
);
/// Time until a write is applied after the leader loses power.
pub const LEADER_SCHEDULE: Metric = seconds("- until the change is applied", None);
/// Rescheduling time after the leader loses power.
pub const LEADER_TASKS: Metric = seconds("- until its 2 of 10 tasks run elsewhere", Some(5.0));
/// Time until a write is accepted after the leader crashes.
pub const LEADER_CRASH_UPDATE: Metric = seconds(
    "leader's engine and agent are killed, link up, until another node accepts a change",
    None,
);
/// Time until a write is applied after the leader crashes.
pub const LEADER_CRASH_SCHEDULE: Metric = seconds("- until that change is applied", None);
/// Rescheduling time after the leader crashes.
pub const LEADER_CRASH_TASKS: Metric = seconds(
    "- until the dead leader's 2 of 10 tasks run elsewhere",
    None,
);
/// Containers stopped by a restart of the orchestrator. Swarm is part of the engine, so the engine
/// must restart.
pub const RESTART_STOPPED: Metric = Metric {
    name: "containers stopped by a graceful restart on a worker (Swarm: engine, peer: agent)",
    unit: "of 2",
    goal: Some(0.0),
};
/// Recovery time after a restart of the orchestrator.
pub const RESTART_READY: Metric =
    seconds("- until the node is ready and all 10 replicas run", None);
/// Time until the majority side of a partition accepts a write.
pub const PARTITION_UPDATE: Metric = seconds(
    "leader and a worker are partitioned from 3 nodes, until the majority accepts a change",
    None,
);
/// Rescheduling time after a partition.
pub const PARTITION_TASKS: Metric = seconds(
    "- until their 4 of 10 tasks run on the majority side",
    Some(5.0),
);
/// Time until all nodes are ready after a partition heals.
pub const PARTITION_READY: Metric =
    seconds("- after healing, until all nodes are ready", Some(5.0));
/// Time until duplicate containers stop after a partition heals.
pub const PARTITION_SURPLUS: Metric = seconds(
    "- after healing, until surplus containers have stopped",
    None,
);
/// Time until a write is applied after the quorum returns.
pub const TWO_LOST_RETURN: Metric = seconds(
    "2 of 3 managers are lost and one returns, until a change is applied",
    None,
);

/// Failed requests during a rolling update.
pub const FAILED_UPDATE: Metric = Metric {
    name: "failed requests during a rolling update of 5, 100/s per node \
           (Swarm: host-mode port, peer: mesh)",
    unit: "failed",
    goal: Some(0.0),
};
/// Duration of a rolling update under load.
pub const LOADED_UPDATE: Metric = seconds("- duration of that update under load", None);
/// Failed requests during a rolling update with host-mode ports.
pub const FAILED_UPDATE_HOST: Metric = Metric {
    name: "- failed requests with a host-mode port on both",
    unit: "failed",
    goal: None,
};
/// Failed requests during a drain.
pub const FAILED_DRAIN: Metric = Metric {
    name: "failed requests in the first 10 s of a drain, 100/s per node \
           (Swarm: host-mode port, peer: mesh)",
    unit: "failed",
    goal: Some(0.0),
};
/// The inverse of the throughput between two tasks, without encryption.
pub const STREAM_PLAIN: Metric = seconds("send 1 GB to a task on another node, unencrypted", None);
/// The same with the default settings.
pub const STREAM_DEFAULT: Metric =
    seconds("send 1 GB with the defaults (only peer encrypts)", None);
/// Latency between two tasks, without encryption.
pub const REQUEST_PLAIN: Metric = Metric {
    name: "one request to a task on another node, unencrypted",
    unit: "µs",
    goal: None,
};
/// The same with the default settings.
pub const REQUEST_DEFAULT: Metric = Metric {
    name: "one request with the defaults (only peer encrypts)",
    unit: "µs",
    goal: None,
};
/// Memory overhead on an idle leader.
pub const IDLE_MEMORY_LEADER: Metric = Metric {
    name: "idle: added memory on the leader",
    unit: "MB RSS",
    goal: Some(25.0),
};
/// Memory overhead on an idle worker.
pub const IDLE_MEMORY_WORKER: Metric = Metric {
    name: "- added memory on a worker",
    unit: "MB RSS",
    goal: Some(25.0),
};
/// Memory overhead on an idle leader, without mapped files such as the binary.
pub const IDLE_ANONYMOUS_LEADER: Metric = Metric {
    name: "idle: added anonymous memory on the leader",
    unit: "MB",
    goal: None,
};
/// Memory overhead on an idle worker, without mapped files.
pub const IDLE_ANONYMOUS_WORKER: Metric = Metric {
    name: "- added anonymous memory on a worker",
    unit: "MB",
    goal: None,
};
/// CPU overhead on an idle leader.
pub const IDLE_CPU_LEADER: Metric = Metric {
    name: "idle: added CPU time on the leader",
    unit: "CPU s/min",
    goal: Some(0.15),
};
/// CPU overhead on an idle worker.
pub const IDLE_CPU_WORKER: Metric = Metric {
    name: "- added CPU time on a worker",
    unit: "CPU s/min",
    goal: Some(0.15),
};
/// Network traffic of an idle leader.
pub const IDLE_BYTES_LEADER: Metric = Metric {
    name: "idle: network traffic of the leader, both directions",
    unit: "kB/min",
    goal: Some(60.0),
};
/// Network traffic of an idle worker.
pub const IDLE_BYTES_WORKER: Metric = Metric {
    name: "- network traffic of a worker",
    unit: "kB/min",
    goal: Some(60.0),
};

/// The metrics that are in the README's table even if peer is ahead, each with a label that needs no
/// surrounding rows.
pub const SUMMARY: &[(Metric, &str)] = &[
    (CREATE_50, "Start 50 replicas"),
    (
        ROLLING_10,
        "Update 10 replicas, one at a time (monitor 100 ms)",
    ),
    (
        WORKER_POWER,
        "Replace the tasks of a worker that lost power",
    ),
    (
        LEADER_TASKS,
        "Replace the tasks of a leader that lost power",
    ),
    (IDLE_MEMORY_WORKER, "Memory added to an idle worker"),
    (
        IDLE_ANONYMOUS_WORKER,
        "Anonymous memory added to an idle worker",
    ),
    (IDLE_BYTES_WORKER, "Traffic of an idle worker"),
];

/// All metrics, in table order.
pub const ALL: &[Metric] = &[
    FORMED,
    FAULT_TOLERANT,
    CREATE_1,
    CREATE_5,
    CREATE_50,
    CONTAINER_CPU,
    SCALE_20,
    SCALE_50,
    SCALE_DOWN,
    REMOVE,
    WRITE_CREATE,
    WRITE_UPDATE,
    WRITES_1000,
    ROLLING_5,
    ROLLING_5_AT_ONCE,
    ROLLING_5_DEFAULT,
    ROLLING_10,
    ROLLING_10_BY_5,
    START_FIRST,
    ROLLBACK,
    CLI_CREATE_DEFAULT,
    CLI_CREATE,
    CLI_CREATE_OWN,
    CLI_UPDATE,
    DRAIN,
    DRAIN_MISSING,
    WORKER_POWER,
    WORKER_ENGINE,
    WORKER_CRASH,
    LEADER_UPDATE,
    LEADER_SCHEDULE,
    LEADER_TASKS,
    LEADER_CRASH_UPDATE,
    LEADER_CRASH_SCHEDULE,
    LEADER_CRASH_TASKS,
    RESTART_STOPPED,
    RESTART_READY,
    PARTITION_UPDATE,
    PARTITION_TASKS,
    PARTITION_READY,
    PARTITION_SURPLUS,
    TWO_LOST_RETURN,
    FAILED_UPDATE,
    LOADED_UPDATE,
    FAILED_UPDATE_HOST,
    FAILED_DRAIN,
    STREAM_PLAIN,
    STREAM_DEFAULT,
    REQUEST_PLAIN,
    REQUEST_DEFAULT,
    IDLE_MEMORY_LEADER,
    IDLE_MEMORY_WORKER,
    IDLE_ANONYMOUS_LEADER,
    IDLE_ANONYMOUS_WORKER,
    IDLE_CPU_LEADER,
    IDLE_CPU_WORKER,
    IDLE_BYTES_LEADER,
    IDLE_BYTES_WORKER,
];
