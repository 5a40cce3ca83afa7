//! Size limits and timeouts that several crates share.
//!
//! Input from the network, from files and from users is checked against these limits before it is
//! used. An error caused by a limit names that limit.
//!
//! `docs/reference/limits.md` has the value and the first sentence of each limit, except in the
//! section "Internal".
//!
//! A *delta* is the set of records that one node lacks and another sends to it, in *pages* of one
//! message each.
//!
//! The [crate's documentation](crate#terms) defines *log*, *tombstone*, *revision*,
//! *slot*, *executor*, *deregister* and *at-most-once*.

use std::collections::VecDeque;
use std::time::Duration;

// Services.

/// Maximum size of a service spec as JSON text.
pub const MAX_SPEC_BYTES: usize = 1024 * 1024;
/// Maximum number of replicas of one service, or of concurrent tasks of a job. The leader schedules
/// them in one step, which takes about 30 ms per 1,000 tasks and must be much shorter than the
/// lease.
pub const MAX_REPLICAS: u64 = 10_000;
/// Maximum number of completions of one job.
pub const MAX_JOB_COMPLETIONS: u64 = 50_000;
/// Maximum product of a replicated service's replicas and the size of its spec. The leader and the
/// executors read the spec once for each task.
pub const MAX_SERVICE_BYTES: usize = 128 * 1024 * 1024;
/// Maximum size of a secret's content. Same as Docker's limit.
pub const MAX_SECRET_BYTES: usize = 500 * 1024;
/// Maximum size of a config's content. Same as Docker's limit.
pub const MAX_CONFIG_BYTES: usize = 1000 * 1024;
/// Maximum number of secrets and configs of one service.
pub const MAX_SERVICE_FILES: usize = 200;
/// Maximum total size of one service's secrets and configs. A node copies them for each task.
pub const MAX_SERVICE_FILE_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of entries in a spec's environment, command, arguments or extra hosts, and in
/// each of its maps of labels.
pub const MAX_LONG_LIST: usize = 4_096;
/// Maximum number of entries in each list or map of a spec that has no limit of its own.
pub const MAX_LIST: usize = 256;
/// Maximum number of a service's constraints, of its placement preferences, and of its platforms.
/// The scheduler evaluates them for each task and node.
pub const MAX_PLACEMENT_RULES: usize = 64;
/// Maximum number of networks of one service.
pub const MAX_SERVICE_NETWORKS: usize = 50;
/// Maximum number of a service's aliases on one network.
pub const MAX_ALIASES: usize = 64;
/// Maximum number of evaluation steps for all templates of a spec together. A placeholder such as
/// `{{.Task.Slot}}` takes about 20 steps, and about two more for each service label.
pub const MAX_TEMPLATE_STEPS: usize = 50_000;
/// Maximum number of revisions kept for each service.
pub const MAX_REVISIONS: usize = 20;
/// Maximum number of tasks that one rebalancing of a service moves. Each move visits every node.
pub const MAX_REBALANCE_MOVES: usize = 500;

// Stacks.

/// Maximum number of services of one stack. The leader validates a release in one step.
pub const MAX_STACK_SERVICES: usize = 1_000;
/// Maximum number of networks, secrets and configs of one stack.
pub const MAX_STACK_OBJECTS: usize = 2_000;
/// Maximum size of a release: the specs, the secrets, the configs and the Compose files of a stack.
pub const MAX_RELEASE_BYTES: usize = 32 * 1024 * 1024;
/// Maximum size of the variables that the cluster holds for one stack.
pub const MAX_VARIABLES_BYTES: usize = 256 * 1024;
/// Number of releases in the history of a stack. The one that the stack runs is always kept.
pub const MAX_RELEASES: usize = 20;
/// Maximum number of a stack's files whose names the cluster remembers.
pub const MAX_STACK_FILES: usize = 64;
/// How long a release without a timeout may keep a newer one waiting.
pub const DEFAULT_RELEASE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

// Tasks.

/// Timeout for pulling an image.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Timeout for creating a container. It is long because the engine copies the image's files into
/// each new volume.
pub const CREATE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How long a task may take to start running, without the pull of its image.
pub const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a running container may take to open its ports. After that, its task is reported as
/// running although they are closed, and an update fails if the old tasks served them.
pub const PORT_WAIT: Duration = Duration::from_secs(60);
/// How long open connections to a deregistered task may continue before SIGTERM, if the service
/// sets no stop grace period.
pub const DRAIN_GRACE: Duration = Duration::from_secs(10);
/// How long they may continue if the port has no other replica. It is shorter than [`DRAIN_GRACE`]
/// because new clients must wait until the replacement runs.
pub const LAST_REPLICA_DRAIN_GRACE: Duration = Duration::from_secs(3);
/// How long a connection may be idle before it no longer delays the stop of its task. The server
/// must finish slower requests itself after SIGTERM.
pub const DRAIN_IDLE_TIME: Duration = Duration::from_secs(3);
/// How long a node that stopped gracefully keeps its tasks before they are rescheduled.
pub const RESTART_GRACE: Duration = Duration::from_secs(30);
/// How long a node must have been ready before the leader moves tasks to it by itself.
pub const REBALANCE_DELAY: Duration = Duration::from_secs(3 * 60);
/// Default number of finished tasks kept for each slot. `ps` shows them. Swarm's default of 5
/// includes the running task.
pub const DEFAULT_TASK_HISTORY: usize = 4;
/// Highest task history limit that an operator can set. Every node stores the whole history.
pub const MAX_TASK_HISTORY: usize = 99;

// Jobs.

/// Maximum number of completions of a scheduled job. The record of a run lists all of its tasks.
pub const MAX_SCHEDULED_COMPLETIONS: u32 = 1_000;
/// Maximum number of runs in the history of a job.
pub const MAX_RUN_HISTORY: usize = 50;
/// Maximum number of steps of a pre-start hook. Each is a revision of the hook's job.
pub const MAX_PRE_START_STEPS: usize = 16;
/// Maximum number of one-off commands of one service that run at the same time.
pub const MAX_RUNNING_COMMANDS: usize = 32;
/// Number of finished one-off commands that a service keeps, with their logs.
pub const COMMAND_HISTORY: usize = 4;
/// Maximum timeout of a run, and maximum deadline of a schedule.
pub const MAX_RUN_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// How long a one-off command continues without a sign of life from its client.
pub const RUN_CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

// Ports.

/// Maximum number of ports in a spec, including every port of a range. They fit in
/// [`MAX_SPEC_BYTES`] in the docker CLI's encoding.
pub const MAX_PORTS: usize = 12_000;
/// Maximum number of one service's ports, where a range counts as one port.
pub const MAX_SERVICE_PORTS: usize = 1_024;
/// Maximum number of ingress ports in the cluster, where a range counts as one port. The kernel's
/// time to load the rules grows quadratically: 0.25 s for 1,024 ports, and 4 s for 4,096.
pub const MAX_CLUSTER_PORTS: usize = 2_048;
/// Maximum product of a service's replicas and its ports, where a range or the destination of HTTP
/// routes counts as one port. Every node holds these backends, and the kernel data plane reloads
/// those of the ports with each update of its rules.
pub const MAX_SERVICE_ROUTES: usize = 20_000;
/// Maximum length of a range of ports that the userspace data plane opens. A longer run is routed
/// as one range, which only the kernel data plane can forward. Each other port has its own socket
/// and its own rules.
pub const MAX_PROXIED_RANGE: usize = 256;
/// Maximum number of a task's ports that the readiness probe tests.
pub const MAX_PROBED_PORTS: usize = 32;

// Routes.

/// Maximum number of HTTP routes of one service.
pub const MAX_ROUTES_PER_SERVICE: usize = 1_024;
/// Maximum number of a container's ports to which a service's HTTP routes forward. The readiness
/// probe tests all of them, and as many previous targets, in addition to [`MAX_PROBED_PORTS`].
pub const MAX_ROUTE_TARGETS: usize = 16;
/// The most networks in a route's `allow`, or in that of a maintenance.
pub const MAX_ROUTE_NETWORKS: usize = 256;
/// The most `header` options of a route, and the most `auth-header` options.
pub const MAX_ROUTE_HEADERS: usize = 32;
/// The longest message of a maintenance.
pub const MAX_MAINTENANCE_MESSAGE_BYTES: usize = 4 * 1024;
/// The most hosts in maintenance at one time.
pub const MAX_MAINTENANCE_HOSTS: usize = 1_000;
/// Maximum number of HTTP routes in the cluster. Every node holds all of them.
pub const MAX_CLUSTER_ROUTES: usize = 10_000;
/// Maximum length of the path of an HTTP route.
pub const MAX_ROUTE_PATH_BYTES: usize = 256;
/// Maximum number of subnets of trusted proxies. The edge compares each client with all of them.
pub const MAX_TRUSTED_PROXIES: usize = 256;

// Certificates.

/// Maximum number of certificates that operators have added.
pub const MAX_ADDED_CERTIFICATES: usize = 1_024;
/// Maximum length of the name of an added certificate.
pub const MAX_CERTIFICATE_NAME_BYTES: usize = 64;
/// Maximum number of DNS names in one certificate. Same as the limit of Let's Encrypt.
pub const MAX_CERTIFICATE_HOSTS: usize = 100;
/// Maximum size of a certificate with its intermediates, as PEM.
pub const MAX_CHAIN_BYTES: usize = 32 * 1024;
/// Maximum size of a private key as PEM. An RSA key with 8,192 bits takes about 6 KiB.
pub const MAX_PRIVATE_KEY_BYTES: usize = 16 * 1024;
/// Maximum size of the root certificates for the connection to an ACME server, as PEM.
pub const MAX_ACME_CA_BYTES: usize = 256 * 1024;
/// Maximum length of every other text in the ACME settings and records, such as a URL.
pub const MAX_ACME_TEXT_BYTES: usize = 512;
/// Maximum number of concurrent orders, and also of concurrent requests for renewal windows.
pub const MAX_ACME_JOBS: usize = 4;
/// Maximum number of attempts to order in three hours. Further hosts wait. Same as the limit of
/// Let's Encrypt.
pub const MAX_ACME_ORDERS: usize = 300;

// Backups.

/// Maximum size of a backup of the cluster's state. It is held in memory, and restored in one disk
/// write.
pub const MAX_BACKUP_BYTES: usize = 128 * 1024 * 1024;
/// Maximum size of the earlier releases in such a backup. All stacks get equal shares of it.
pub const MAX_BACKUP_HISTORY_BYTES: usize = 32 * 1024 * 1024;
/// How long after a restore a new node inherits the settings of a former node with its hostname.
pub const FORMER_NODE_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Maximum number of repositories.
pub const MAX_REPOSITORIES: usize = 16;
/// Maximum length of the name of a repository or of a receiver of alerts.
pub const MAX_SETTING_NAME_BYTES: usize = 64;
/// Maximum size of a repository's URL, password and environment variables together.
pub const MAX_REPOSITORY_ACCESS_BYTES: usize = 32 * 1024;
/// Maximum number of a repository's unfinished operations, and that of its finished ones.
pub const MAX_OPERATIONS: usize = 16;
/// Maximum length of a backup's dump command, pre-command or post-command.
pub const MAX_BACKUP_COMMAND_BYTES: usize = 4 * 1024;
/// How long the post-command of a backup may run.
pub const POST_COMMAND_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How long the check of a repository may run, together with its pruning.
pub const REPOSITORY_CHECK_TIMEOUT: Duration = Duration::from_secs(12 * 60 * 60);

// Alerts.

/// Maximum number of receivers of alerts.
pub const MAX_RECEIVERS: usize = 8;
/// Maximum length of a receiver's URL, and that of its secret.
pub const MAX_WEBHOOK_TEXT_BYTES: usize = 2 * 1024;
/// Maximum number of incidents that the cluster tracks for one receiver.
pub const MAX_INCIDENTS: usize = 128;

// Cluster.

/// Maximum number of members that a node tracks.
pub const MAX_MEMBERS: usize = 4_096;
/// Maximum number of default address pools.
pub const MAX_ADDRESS_POOLS: usize = 16;
/// Maximum number of standalone containers that one node announces to the cluster network.
pub const MAX_STANDALONE_CONTAINERS: usize = 512;
/// How far a record's timestamp may be ahead of the local clock before the record is rejected.
pub const MAX_CLOCK_DRIFT: Duration = Duration::from_secs(60 * 60 * 24);
/// Maximum size of one request, and of all records that it changes. Each must fit in one entry of
/// the command log.
pub const MAX_ENTRY_BYTES: usize = 3 * 1024 * 1024;
/// How long a request waits for a leader that a majority of the voters confirms, and then again for
/// that leader's decision. It covers the election of a new leader.
pub const COMMIT_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of the latest changes whose results are kept, which makes a retry safe. A repeated
/// command gets its first reply.
pub const REPLY_WINDOW: u64 = 4_096;
/// Maximum number of requests in one node's queue, including those that have an outcome.
pub const MAX_QUEUED_REQUESTS: usize = 64;
/// Maximum total size of the queued requests that have no outcome yet.
pub const MAX_QUEUE_BYTES: usize = 8 * 1024 * 1024;
/// How long a queued request waits for a quorum.
pub const QUEUE_LIFETIME: Duration = Duration::from_secs(60 * 60);
/// Maximum number of entries in the audit log. Every node stores all of them.
pub const MAX_AUDIT_ENTRIES: usize = 5_000;
/// How long an entry of the audit log is kept.
pub const AUDIT_RETENTION: Duration = Duration::from_secs(90 * 24 * 60 * 60);

// API.

/// Maximum size of the body of an API request.
pub const MAX_API_BODY_BYTES: usize = 2 * 1024 * 1024;

// Internal.

/// Maximum size of one encoded message between nodes. A larger state is sent as several pages.
pub const MAX_MESSAGE_BYTES: usize = 4 * 1024 * 1024;
/// Maximum size of one membership packet. A datagram on a new QUIC connection holds about 1,160
/// bytes.
pub const MAX_GOSSIP_PACKET_BYTES: usize = 1_100;
/// Maximum encoded size of a record's key.
pub const MAX_KEY_BYTES: usize = 1_024;
/// Maximum encoded size of a record's value, both when it is written and when it is received. It is
/// far below [`MAX_MESSAGE_BYTES`], so every stored record can be sent and loaded.
pub const MAX_RECORD_BYTES: usize = 1_200_000;
/// Maximum bytes of records in one page of a delta. A single larger record is sent alone.
pub const MAX_DELTA_BYTES: usize = 512 * 1024;
/// Maximum number of records in one page of a delta.
pub const MAX_DELTA_RECORDS: usize = 2_000;
/// Maximum number of pages in one delta. The receiver buffers all pages until the last one arrives.
/// The limit is more than ten times what 1,000 nodes and 50,000 tasks need.
pub const MAX_DELTA_PAGES: usize = 1_024;
/// With at most this many live nodes, a new record is pushed directly to all of them.
pub const MAX_DIRECT_PUSH_NODES: usize = 32;
/// Maximum number of [gaps](crate::jobs::ScheduleGap) that a schedule keeps.
pub const MAX_SCHEDULE_GAPS: usize = 8;
/// A schedule treats clocks that differ by up to this time as equally correct.
pub const SCHEDULE_CLOCK_TOLERANCE: Duration = Duration::from_secs(5 * 60);
/// The readiness probe skips a run of more consecutive target ports than this. Applications open
/// such ports on demand, as FTP does, and a probe would take the connection that they wait for.
pub const MAX_PROBED_RUN: usize = 4;
/// Maximum length of an error message in a task's status.
pub const MAX_ERROR_CHARS: usize = 1_024;
/// Maximum number of past attempts in a task's status. `ps` shows them.
pub const MAX_PAST_ATTEMPTS: usize = 4;
/// Maximum number of certificates in one request for their data keys.
pub const MAX_REQUESTED_CERTIFICATES: usize = 256;
/// Maximum number of messages that wait for an unfinished disk write. Above this limit the oldest
/// messages are dropped, which is safe because all of them are retried.
pub const MAX_GATED_EFFECTS: usize = 50_000;
/// How long a read waits for the latest committed changes before it is served as stale.
pub const READ_BARRIER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum size of the encoded reply to a command.
pub const MAX_REPLY_BYTES: usize = 16 * 1024;
/// How long a write waits for the local disk. An fsync can take seconds while the engine is writing
/// a large image.
pub const DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an executor waits for all live nodes to deregister a task. After that it stops the task
/// anyway.
pub const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a restarted agent waits for a quorum to confirm its volume bindings. Tasks with bound
/// volumes do not start during that time. After a boot of the machine, the wait has no limit.
pub const BINDING_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of routes in a node's description.
pub const MAX_NODE_ROUTES: usize = 128;
/// Number of emptied logs (logs with no current record) that the store remembers, so that it does
/// not accept their collected tombstones again.
pub const MAX_EMPTIED_LOGS: usize = 2_048;
/// Minimum value of `stop-after-disconnect`: how long an at-most-once task may run without contact
/// with the leader. A leader change alone could exceed a shorter time.
pub const MIN_STOP_AFTER_DISCONNECT: Duration = Duration::from_secs(10);
/// Maximum value of `stop-after-disconnect`. With a longer time, a lost task would not be replaced
/// for hours.
pub const MAX_STOP_AFTER_DISCONNECT: Duration = Duration::from_secs(60 * 60);
/// Extra time, after the stop grace period, that the engine gets to stop an at-most-once task
/// before another task takes its slot.
pub const FENCING_MARGIN: Duration = Duration::from_secs(5);
/// How long after a run permit's expiry the watchdog stops a task that the agent has not stopped.
/// It is part of [`FENCING_MARGIN`].
pub const WATCHDOG_DELAY: Duration = Duration::from_secs(1);
/// The time between the stop signal and SIGKILL for a task with `peer.standby=auto` whose run permit
/// has expired. A failover waits for it. A service with a stop grace period above the default gets
/// all of that instead.
pub const AUTO_FAILOVER_GRACE: Duration = Duration::from_secs(1);
/// The lag above which a standby counts as behind.
pub const STANDBY_BEHIND_LAG: Duration = Duration::from_secs(15);
/// Maximum lag of a standby at the primary's last contact, for an automatic failover. It exceeds
/// [`STANDBY_BEHIND_LAG`], because a new leader counts from the start of its term.
pub const MAX_AUTO_FAILOVER_LAG: Duration = Duration::from_secs(30);
/// How long a standby's node may be down before another node gets a full copy.
pub const STANDBY_REPLACEMENT_DELAY: Duration = Duration::from_secs(5 * 60);
/// Maximum length of the name of a volume with a standby. The engine's name for it is longer.
pub const MAX_STANDBY_NAME_BYTES: usize = 200;
/// How long the transfer of one message may take before the transport abandons it. The collection
/// of tombstones relies on this bound.
pub const MAX_MESSAGE_DELAY: Duration = Duration::from_secs(30);
/// Minimum age of a tombstone before it is collected. Every member must also have received it.
pub const TOMBSTONE_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// Capacity that an empty queue keeps. Memory allocated for a burst, such as thousands of nodes
/// joining, is released.
const IDLE_QUEUE_CAPACITY: usize = 64;

/// Releases the excess capacity of `queue` if it is empty. Call it wherever a queue is drained.
pub fn shrink_if_empty<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() {
        queue.shrink_to(IDLE_QUEUE_CAPACITY);
    }
}

const _: () = assert!(MAX_RECORD_BYTES > MAX_SPEC_BYTES);
const _: () = assert!(
    MAX_RECORD_BYTES > MAX_CONFIG_BYTES + 64 * 1024 && MAX_CONFIG_BYTES >= MAX_SECRET_BYTES
);
const _: () = assert!(MAX_API_BODY_BYTES > MAX_CONFIG_BYTES / 3 * 4 + 64 * 1024);
const _: () = assert!(MAX_MESSAGE_BYTES > MAX_RECORD_BYTES + MAX_KEY_BYTES + MAX_DELTA_BYTES);
const _: () = assert!(MAX_API_BODY_BYTES > MAX_SPEC_BYTES);
const _: () = assert!(MAX_ENTRY_BYTES > 2 * MAX_RECORD_BYTES);
const _: () = assert!(MAX_MESSAGE_BYTES > MAX_ENTRY_BYTES + MAX_REPLY_BYTES + MAX_DELTA_BYTES);
