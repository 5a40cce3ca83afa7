//! Conditions: what is wrong with the cluster and its nodes, services, volumes and requests.

use serde::{Deserialize, Serialize};

use crate::Severity;
use crate::serde_support::string_enum;

/// One thing that is wrong, with its cause and the next step. Lists are sorted with errors first.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Condition {
    /// How serious the condition is.
    pub severity: Severity,
    /// The stable code, on which programs match.
    pub kind: ConditionKind,
    /// What has the condition.
    pub subject: Subject,
    /// What is wrong and why, as a clause that is printed after the subject and a colon.
    pub cause: String,
    /// What the operator can do next, as an imperative clause with a command in backticks.
    pub fix: String,
}

impl Condition {
    /// Creates a condition with [`Severity::Error`].
    pub fn error(
        kind: ConditionKind,
        subject: Subject,
        cause: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self {
            severity: Severity::Error,
            kind,
            subject,
            cause: cause.into(),
            fix: fix.into(),
        }
    }

    /// Creates a condition with [`Severity::Warning`].
    pub fn warning(
        kind: ConditionKind,
        subject: Subject,
        cause: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self {
            severity: Severity::Warning,
            ..Self::error(kind, subject, cause, fix)
        }
    }
}

impl std::fmt::Display for Condition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.subject.kind == SubjectKind::Cluster {
            return write!(f, "{}; {}", self.cause, self.fix);
        }

        write!(f, "{}: {}; {}", self.subject, self.cause, self.fix)
    }
}

/// The object that has a [`Condition`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Subject {
    /// The type of the object.
    pub kind: SubjectKind,
    /// Its name. For a node this is the hostname, and for the cluster it is `""`.
    pub name: String,
}

impl Subject {
    /// Returns the cluster as a whole.
    pub fn cluster() -> Self {
        Self::new(SubjectKind::Cluster, "")
    }

    /// Returns the node with this hostname.
    pub fn node(hostname: impl Into<String>) -> Self {
        Self::new(SubjectKind::Node, hostname)
    }

    /// Returns the service with this name.
    pub fn service(name: impl Into<String>) -> Self {
        Self::new(SubjectKind::Service, name)
    }

    /// Returns the stack with this name.
    pub fn stack(name: impl Into<String>) -> Self {
        Self::new(SubjectKind::Stack, name)
    }

    /// Returns the volume with this name.
    pub fn volume(name: impl Into<String>) -> Self {
        Self::new(SubjectKind::Volume, name)
    }

    /// Returns the network with this name.
    pub fn network(name: impl Into<String>) -> Self {
        Self::new(SubjectKind::Network, name)
    }

    /// Returns the added certificate with this name, or the certificate of this host.
    pub fn certificate(name: impl Into<String>) -> Self {
        Self::new(SubjectKind::Certificate, name)
    }

    /// Returns the subject for the host of routes.
    pub fn host(name: impl Into<String>) -> Self {
        Self::new(SubjectKind::Host, name)
    }

    /// Returns the repository with this name.
    pub fn repository(name: impl Into<String>) -> Self {
        Self::new(SubjectKind::Repository, name)
    }

    /// Returns the receiver of alerts with this name.
    pub fn receiver(name: impl Into<String>) -> Self {
        Self::new(SubjectKind::Receiver, name)
    }

    fn new(kind: SubjectKind, name: impl Into<String>) -> Self {
        Self {
            kind,
            name: name.into(),
        }
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.name.is_empty() {
            return write!(f, "{}", self.kind);
        }

        write!(f, "{} {}", self.kind, self.name)
    }
}

string_enum! {
    /// The type of a [`Subject`].
    pub enum SubjectKind {
        /// The cluster as a whole.
        Cluster = "cluster",
        /// A node.
        Node = "node",
        /// A network.
        Network = "network",
        /// A volume.
        Volume = "volume",
        /// A service.
        Service = "service",
        /// A stack.
        Stack = "stack",
        /// A certificate for routes.
        Certificate = "certificate",
        /// The host of routes.
        Host = "host",
        /// A restic repository.
        Repository = "repository",
        /// A receiver of alerts.
        Receiver = "receiver",
    }
}

string_enum! {
    /// The stable code of a [`Condition`]. Causes come before their usual effects.
    ///
    /// `docs/reference/conditions.md` is generated from the comments below.
    pub enum ConditionKind {
        // The cluster and its members.
        /// A majority of the voters is unreachable. Severity: error.
        QuorumLost = "quorum-lost",
        /// A majority of the voters is reachable, but there is no leader. Severity: warning.
        NoLeader = "no-leader",
        /// Voters are unreachable, and one more failure loses the quorum. Severity: warning.
        QuorumAtRisk = "quorum-at-risk",
        /// A cluster of several nodes has fewer than three full nodes. Severity: warning.
        SingleVoter = "single-voter",
        /// A restarted voter does not vote until nodes that are down have responded. Severity:
        /// warning.
        VoterWaiting = "voter-waiting",
        /// The agents have different versions. Severity: warning.
        MixedVersions = "mixed-versions",
        /// A forced recovery discarded changes that a node had applied. Severity: warning.
        ChangesDiscarded = "changes-discarded",
        /// A forced recovery discarded the join of a node that still runs. Severity: warning.
        JoinDiscarded = "join-discarded",
        /// The token that admitted a recently removed node can still admit nodes. Severity:
        /// warning.
        TokenStillValid = "token-still-valid",
        /// A worker reaches none of the full nodes that it knows. Severity: error.
        NoFullNode = "no-full-node",
        /// A node of another cluster responds at the address of a member's `--join`. Severity:
        /// warning.
        JoinOtherCluster = "join-other-cluster",

        // A node's agent, engine and disks.
        /// A node does not respond, or its agent was stopped. An agent that has just started also
        /// reports the nodes that it has not reached yet. Severity: error.
        NodeDown = "node-down",
        /// A node's Docker Engine does not respond. Severity: error.
        EngineUnreachable = "engine-unreachable",
        /// An agent cannot write its state. On other nodes, only `peer doctor` shows this.
        /// Severity: error.
        DiskFailing = "disk-failing",
        /// An engine's file system is nearly full, so its node gets no new tasks. Severity: error.
        DiskPressure = "disk-pressure",
        /// The file system of an agent's data directory is nearly full, so its node gets no new
        /// tasks. Severity: warning.
        DataDiskLow = "data-disk-low",
        /// An agent has reached its limit on open files, and resets new connections to the ports
        /// that it proxies. It keeps a quarter of the limit, at most `descriptors::MAX_RESERVE`
        /// files, for its own work. Severity: error.
        OpenFilesExhausted = "open-files-exhausted",
        /// A node has refused an agent that uses a copy of a data directory. Severity: warning.
        DuplicateNode = "duplicate-node",
        /// Several live nodes have the same hostname, so a constraint on it selects all of them.
        /// Severity: warning.
        DuplicateHostname = "duplicate-hostname",
        /// A machine no longer has the address that its node advertises. Severity: error.
        AddressLost = "address-lost",
        /// Nothing would stop a node's at-most-once tasks if its agent died. Severity: warning.
        WatchdogFailed = "watchdog-failed",
        /// An agent cannot save a new signing key or the autolock setting. Severity: warning.
        KeyNotSaved = "key-not-saved",
        /// The files with a dashboard's own certificate cannot be used. Severity: warning.
        CertificateInvalid = "certificate-invalid",
        /// An engine has task containers from an earlier membership of its machine. Severity:
        /// warning.
        LeftoverContainers = "leftover-containers",

        // Networks and published ports.
        /// A node cannot configure the cluster network. Severity: error.
        NetworkFailed = "network-failed",
        /// A node does not forward the packets of its containers. Severity: error.
        ForwardingFailed = "forwarding-failed",
        /// Docker runs with `"iptables": false`, and no other rule masquerades the packets of the
        /// node's containers. Severity: warning.
        EgressMissing = "egress-missing",
        /// A node cannot reach live nodes on the cluster network. Severity: error.
        PeersUnreachable = "peers-unreachable",
        /// A node cannot open a published port: another process uses it, the machine lacks the
        /// address in `--publish-addr`, or Docker has switched to its nftables backend under a
        /// running agent. Severity: error.
        PortBlocked = "port-blocked",
        /// A node cannot open the port that `peer cluster settings --api` has selected for the
        /// API. Severity: error.
        ApiPortBlocked = "api-port-blocked",
        /// A node cannot open the HTTP port or the HTTPS port of the routes. Severity: error.
        EdgePortBlocked = "edge-port-blocked",
        /// In the last `redirect_loop::MEMORY`, a route got requests from a proxy that ends TLS and
        /// is not trusted, and forwarded no HTTPS request. Severity: error.
        RedirectLoop = "redirect-loop",
        /// A port is open nowhere, because its `listen` matches no address of any live node.
        /// Severity: warning.
        ListenUnmatched = "listen-unmatched",
        /// A node has not confirmed a change that restricts or removes a published port, so the
        /// port may still be open there. Severity: error.
        RestrictionPending = "restriction-pending",
        /// A node cannot connect to the published ports of another node. Severity: warning.
        DirectPortBlocked = "direct-port-blocked",
        /// The leader cannot allocate a subnet for a network. Severity: error.
        SubnetMissing = "subnet-missing",
        /// A network's subnet overlaps a node's route or address. Severity: warning.
        SubnetOverlap = "subnet-overlap",
        /// A task waits for an address on a full network, while tasks on a node that is down have
        /// some. Severity: error.
        AddressesHeld = "addresses-held",
        /// A container has resolved a name that several stacks use, and belongs to none of them.
        /// Severity: warning.
        NameAmbiguous = "name-ambiguous",
        /// A task on no cluster network still uses a DNS server that its node no longer uses.
        /// Severity: warning.
        DnsServerOutdated = "dns-server-outdated",
        /// A node cannot redirect the DNS queries of a container, which may then resolve names
        /// wrongly. Severity: warning.
        DnsRedirectFailed = "dns-redirect-failed",

        // Volumes.
        /// A node no longer has the data of a volume that is bound to it. It is a warning while no
        /// service uses the volume. Severity: error or warning.
        VolumeMissing = "volume-missing",
        /// A task needs a volume whose node is down, drained, removed, not selected yet, or without
        /// a quorum since its boot. It is a warning while the task keeps running on a drained node.
        /// Severity: error or warning.
        VolumeUnavailable = "volume-unavailable",
        /// A move, backup, export or import has taken more than `volumes::conditions::HOLD_GRACE`.
        /// It is an error if its agent has stopped. Severity: error or warning.
        VolumeHeld = "volume-held",
        /// Services of two stacks write to one volume, and neither has `peer.volume.owner`.
        /// Severity: warning.
        VolumeShared = "volume-shared",
        /// A node has not deleted its copy of a removed volume or image, because it is down, its
        /// engine refuses, or it has taken more than `deletion::conditions::DELETION_GRACE`.
        /// Severity: warning.
        DeletionPending = "deletion-pending",
        /// A volume with `peer.standby` has no copy on another available node. It is a warning
        /// during the first transfer. Severity: error or warning.
        StandbyMissing = "standby-missing",
        /// A standby's lag is above `limits::STANDBY_BEHIND_LAG`. Severity: error.
        StandbyBehind = "standby-behind",
        /// A standby is not updated, because its node or that of the primary has no disk space.
        /// Severity: error.
        StandbyFull = "standby-full",
        /// A volume with `peer.standby=auto` cannot fail over automatically, because a service
        /// without that label writes to it too. Severity: error.
        StandbyManual = "standby-manual",
        /// A node could not convert a volume after `peer.standby` was added or removed. The old
        /// data stays in use. Severity: error.
        StandbyConversionFailed = "standby-conversion-failed",
        /// A volume has failed over, and the node with its last writes is still down. Severity:
        /// warning.
        StandbyPromoted = "standby-promoted",
        /// A node keeps a copy of a standby volume that may have writes which the current data
        /// lacks. It ends when an operator deletes that copy. Severity: warning.
        StandbyCopyKept = "standby-copy-kept",

        // Backups and alerts.
        /// The cluster has a repository, and a full node has no restic that is new enough.
        /// Severity: warning.
        ResticMissing = "restic-missing",
        /// The cluster has a repository, and a service has a bound volume without a scheduled
        /// backup. It ends with a schedule, with `peer.backup.schedule=off`, or if the volume is in
        /// `peer.backup.exclude`. Previews are exempt. Severity: warning.
        BackupMissing = "backup-missing",
        /// A service's backup labels are misplaced or name no repository that exists, or it has no
        /// bound volume, or data that no backup can read. It is a warning if its volume follows
        /// another service's labels, or if `peer.backup.dump-volume` is missing or wrong. Severity:
        /// error or warning.
        BackupMisconfigured = "backup-misconfigured",
        /// A scheduled backup has failed, or is `backups::conditions::START_GRACE` late while its
        /// repository is idle. It ends with the next success. Severity: error.
        BackupOverdue = "backup-overdue",
        /// A manual backup has failed less than `backups::conditions::MANUAL_REPORT_TIME` ago, and
        /// none has succeeded since. Severity: warning.
        BackupFailed = "backup-failed",
        /// The post-command of the last backup failed, or old snapshots were not removed. Severity:
        /// warning.
        BackupCleanupFailed = "backup-cleanup-failed",
        /// The last check of a repository failed. Severity: error.
        RepositoryFailed = "repository-failed",
        /// A receiver has not accepted `notifier::REPORTED_FAILURES` attempts in a row. Severity:
        /// warning.
        AlertsUndelivered = "alerts-undelivered",

        // Services.
        /// A pre-start hook has failed, so no task of the new revision starts. It replaces
        /// `rollout-paused`. Severity: error.
        PreStartFailed = "pre-start-failed",
        /// The task of a pre-start hook was lost with its node, so the update has stopped. The hook
        /// may have done all, some or none of its work. Severity: error.
        PreStartUnknown = "pre-start-unknown",
        /// The task of a scheduled run, a hook or a command has had no node for
        /// `health::BLOCKED_GRACE`. It is a warning during the copy of a volume. Severity: error or
        /// warning.
        RunBlocked = "run-blocked",
        /// The last run of a scheduled job has failed, has timed out or has an unknown outcome. It
        /// ends when a run succeeds. Severity: error.
        RunFailed = "run-failed",
        /// Runs were missed, skipped or cancelled since the job's last success. Severity: warning.
        RunsMissed = "runs-missed",
        /// A leader's clock was more than `limits::SCHEDULE_CLOCK_TOLERANCE` ahead, so the next
        /// runs count as recorded and do not start. Severity: error.
        ScheduleAhead = "schedule-ahead",
        /// A slot's task has ended `failures::CRASH_LOOP_EXITS` times in `failures::FAILURE_WINDOW`.
        /// An exit with 0 at least `failures::LONG_RUN` after the previous exit does not count. It
        /// ends once the task has run for twice the time between its last two exits, but for
        /// `failures::MIN_STABLE_RUN` to `failures::MAX_STABLE_RUN`. Severity: error.
        CrashLoop = "crash-loop",
        /// The kernel has killed a process of a task for lack of memory in the last
        /// `crashes::MEMORY_REPORT_TIME`. It ends earlier if the service's memory limit changes.
        /// Severity: warning.
        OutOfMemory = "out-of-memory",
        /// A slot has no ready task. It is a warning during a download or the copy of a volume,
        /// while the slot waits for a hook or a command, and for a global service that no node
        /// satisfies. Severity: error or warning.
        ReplicasMissing = "replicas-missing",
        /// The container of a task is paused, for example by a backup tool. Severity: warning.
        TaskPaused = "task-paused",
        /// A node cannot get its spare copy of the service's image. Severity: warning.
        ImageAtRisk = "image-at-risk",
        /// A job's task has failed or was lost with its node, and has no restarts left. A scheduled
        /// job has `run-failed` instead. Severity: error.
        JobFailed = "job-failed",
        /// Provisional replicas stand in for unreachable ones. Severity: warning.
        ProvisionalReplicas = "provisional-replicas",
        /// Running tasks accept no connections on the target of a published port or a route.
        /// Severity: warning.
        PortClosed = "port-closed",
        /// A service's published port routes to another service. Severity: error.
        PortConflict = "port-conflict",
        /// Another service has the host and path of a route, or a port that the routes need.
        /// Severity: error.
        RouteConflict = "route-conflict",
        /// No task accepts connections on a route's target, so the route fails or still uses its
        /// previous target. It replaces `port-closed`. Severity: error.
        RouteUnreachable = "route-unreachable",
        /// The service of a route's `forward-auth` has no ready task, so the route refuses every
        /// request. Severity: error.
        RouteAuthUnavailable = "route-auth-unavailable",
        /// An operator has put a host into maintenance. Severity: warning.
        Maintenance = "maintenance",
        /// One of peer's service labels is set on a container or a volume, where it has no effect.
        /// Severity: warning.
        LabelMisplaced = "label-misplaced",

        // Operations.
        /// An update or a rollback has paused. Severity: error.
        RolloutPaused = "rollout-paused",
        /// A replacement task does not become ready, a task cannot leave a node that no longer
        /// meets its constraints, or a rollout makes no progress. Severity: error.
        RolloutStuck = "rollout-stuck",
        /// An update has ended, but tasks still run an earlier revision, because their replacements
        /// fail. It is a warning if the update has skipped their node. Severity: error or warning.
        TasksOutdated = "tasks-outdated",
        /// An update was rolled back automatically, or a stack's service was rolled back after a
        /// failure or after `rollouts::DEPLOY_GRACE` without converging. It ends with the next
        /// change of the service. Severity: warning.
        RolledBack = "rolled-back",
        /// A stack's release has failed or was overridden, and services still have its changes. It
        /// ends when a later release succeeds. The failed service's own condition replaces it, if no
        /// other service has kept an update. Severity: warning.
        ReleaseIncomplete = "release-incomplete",
        /// A canary release waits for an operator, or is held for lack of requests. Severity:
        /// warning.
        CanaryWaiting = "canary-waiting",
        /// A service's tasks cannot leave a drained node. Severity: error.
        DrainStuck = "drain-stuck",
        /// `peer cluster reboot` has drained a node, and is still running or has stopped there.
        /// Severity: warning.
        RebootUnfinished = "reboot-unfinished",
        /// Requests wait in a node's queue for a quorum. Severity: warning.
        RequestsQueued = "requests-queued",
        /// Queued requests were refused, have expired or have no known outcome. Severity: warning.
        RequestsFailed = "requests-failed",

        // Certificates. They come last, so that those of many hosts displace no other condition.
        /// Hosts need certificates, but no ACME email address is set. Severity: error or warning.
        AcmeEmailMissing = "acme-email-missing",
        /// The ACME account cannot be created or updated. Severity: error or warning.
        AcmeAccountFailed = "acme-account-failed",
        /// A wildcard needs a certificate, but no DNS hook is set. Severity: error or warning.
        DnsHookMissing = "dns-hook-missing",
        /// A host has `tls=custom` but no added certificate, or its certificate is not valid yet.
        /// Severity: error or warning.
        CertificateMissing = "certificate-missing",
        /// The last attempt to order a host's certificate failed. Severity: error or warning.
        CertificateOrderFailed = "certificate-order-failed",
        /// A certificate in use has less than an eighth of its lifetime left, and less than 30
        /// days. Severity: warning.
        CertificateExpiring = "certificate-expiring",
        /// A certificate in use has expired. Severity: error.
        CertificateExpired = "certificate-expired",
        /// A node that is no longer trusted may have the key of an added certificate. It ends when
        /// the certificate has a new key or is removed. Severity: warning.
        CertificateKeyExposed = "certificate-key-exposed",
    }
}
