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
        /// A certificate for routes.
        Certificate = "certificate",
        /// A restic repository.
        Repository = "repository",
        /// A receiver of alerts.
        Receiver = "receiver",
    }
}

string_enum! {
    /// The stable code of a [`Condition`]. Causes come before their usual effects.
    pub enum ConditionKind {
        // The cluster and its members.
        /// A majority of the voters is unreachable.
        QuorumLost = "quorum-lost",
        /// A majority of the voters is reachable, but there is no leader.
        NoLeader = "no-leader",
        /// One more failure loses the quorum, because voters are unreachable.
        QuorumAtRisk = "quorum-at-risk",
        /// A cluster of several nodes has only one voter.
        SingleVoter = "single-voter",
        /// A restarted voter does not vote until nodes that are down have responded.
        VoterWaiting = "voter-waiting",
        /// The agents have different versions.
        MixedVersions = "mixed-versions",
        /// A forced recovery discarded changes that a node had applied.
        ChangesDiscarded = "changes-discarded",
        /// A forced recovery discarded the admission of a node that still runs.
        JoinDiscarded = "join-discarded",
        /// The issued token that admitted a removed node can still admit nodes.
        TokenStillValid = "token-still-valid",
        /// A worker reaches none of the full nodes that it knows.
        NoFullNode = "no-full-node",
        /// A node of another cluster responds at the address of a member's `--join`.
        JoinOtherCluster = "join-other-cluster",

        // A node's agent, engine and disks.
        /// A node does not respond, or its agent was stopped.
        NodeDown = "node-down",
        /// A node's engine does not respond.
        EngineUnreachable = "engine-unreachable",
        /// An agent cannot write to its data directory.
        DiskFailing = "disk-failing",
        /// An engine's file system is nearly full.
        DiskPressure = "disk-pressure",
        /// The file system of an agent's data directory is nearly full.
        DataDiskLow = "data-disk-low",
        /// An agent has reached its limit on open files.
        OpenFilesExhausted = "open-files-exhausted",
        /// Two agents use the identity of one node.
        DuplicateNode = "duplicate-node",
        /// Several live nodes have the same hostname.
        DuplicateHostname = "duplicate-hostname",
        /// A machine no longer has the address that its node advertises.
        AddressLost = "address-lost",
        /// An agent cannot reach the process that enforces run permits after its death.
        WatchdogFailed = "watchdog-failed",
        /// An agent cannot save a new key.
        KeyNotSaved = "key-not-saved",
        /// The files with a dashboard's own certificate cannot be used.
        CertificateInvalid = "certificate-invalid",
        /// An engine has containers from an earlier membership of its machine.
        LeftoverContainers = "leftover-containers",

        // Networks and published ports.
        /// A node cannot configure the cluster network.
        NetworkFailed = "network-failed",
        /// A node does not forward the packets of its containers.
        ForwardingFailed = "forwarding-failed",
        /// No rule masquerades the packets that a node's containers send to the outside.
        EgressMissing = "egress-missing",
        /// A node cannot reach other nodes on the cluster network.
        PeersUnreachable = "peers-unreachable",
        /// A node cannot open a published port.
        PortBlocked = "port-blocked",
        /// A node cannot open the HTTP port or the HTTPS port of the routes.
        EdgePortBlocked = "edge-port-blocked",
        /// A route receives requests only from a proxy that ends TLS and is not trusted.
        RedirectLoop = "redirect-loop",
        /// The option `listen` of a published port matches no address of any live node.
        ListenUnmatched = "listen-unmatched",
        /// A node has not yet applied a change that restricts or removes a published port.
        RestrictionPending = "restriction-pending",
        /// A node cannot connect to the direct ports of another node.
        DirectPortBlocked = "direct-port-blocked",
        /// A network has no subnet.
        SubnetMissing = "subnet-missing",
        /// A network's subnet overlaps a node's route or address.
        SubnetOverlap = "subnet-overlap",
        /// A task waits for an address that a task on a down node still has.
        AddressesHeld = "addresses-held",
        /// A container has resolved a name that several stacks use.
        NameAmbiguous = "name-ambiguous",
        /// Tasks use a DNS server that their node no longer uses.
        DnsServerOutdated = "dns-server-outdated",
        /// A node cannot redirect the DNS queries of a container.
        DnsRedirectFailed = "dns-redirect-failed",

        // Volumes.
        /// A node no longer has the data of a volume that is bound to it.
        VolumeMissing = "volume-missing",
        /// A volume that a task needs is on a node that cannot run the task.
        VolumeUnavailable = "volume-unavailable",
        /// A move, backup or restore has kept a volume's tasks stopped for a long time.
        VolumeHeld = "volume-held",
        /// Two services run the same program on one bound volume.
        VolumeShared = "volume-shared",

        // Backups and alerts.
        /// The cluster has a repository, and a full node has no restic that is new enough.
        ResticMissing = "restic-missing",
        /// The backup labels of a service have no effect.
        BackupMisconfigured = "backup-misconfigured",
        /// A scheduled backup has failed, or has not started.
        BackupOverdue = "backup-overdue",
        /// A recent manual backup has failed.
        BackupFailed = "backup-failed",
        /// The post-command or the retention of a backup has failed.
        BackupCleanupFailed = "backup-cleanup-failed",
        /// The latest check of a repository has failed.
        RepositoryFailed = "repository-failed",
        /// A receiver does not accept the messages of a node.
        AlertsUndelivered = "alerts-undelivered",

        // Services.
        /// A pre-start hook has failed, and holds back its service.
        PreStartFailed = "pre-start-failed",
        /// The outcome of a pre-start hook is unknown, which holds back its service.
        PreStartUnknown = "pre-start-unknown",
        /// No node can take the task of a scheduled run, a hook or a command.
        RunBlocked = "run-blocked",
        /// The latest run of a scheduled job has failed, has timed out or has an unknown outcome.
        RunFailed = "run-failed",
        /// Runs of a scheduled job were missed, skipped or replaced since its last success.
        RunsMissed = "runs-missed",
        /// A schedule starts no runs, because a leader's clock was ahead.
        ScheduleAhead = "schedule-ahead",
        /// The tasks of a service fail again and again.
        CrashLoop = "crash-loop",
        /// A service has fewer ready tasks than it should have.
        ReplicasMissing = "replicas-missing",
        /// The container of a task is paused.
        TaskPaused = "task-paused",
        /// A service's image may not survive the loss of one node.
        ImageAtRisk = "image-at-risk",
        /// A job cannot complete.
        JobFailed = "job-failed",
        /// Provisional replicas stand in for unreachable ones.
        ProvisionalReplicas = "provisional-replicas",
        /// Running tasks accept no connections on the target of a published port or a route.
        PortClosed = "port-closed",
        /// A service's published port routes to another service.
        PortConflict = "port-conflict",
        /// Another service has the host and path of a route, or a port that the routes need.
        RouteConflict = "route-conflict",
        /// No task accepts connections on the target of a route.
        RouteUnreachable = "route-unreachable",
        /// One of peer's service labels is set as a container label, where it has no effect.
        LabelMisplaced = "label-misplaced",

        // Operations.
        /// An update or a rollback is paused.
        RolloutPaused = "rollout-paused",
        /// An update or a rollback makes no progress.
        RolloutStuck = "rollout-stuck",
        /// No rollout is in progress, but tasks still run an earlier revision.
        TasksOutdated = "tasks-outdated",
        /// An update failed, and the service runs its previous revision.
        RolledBack = "rolled-back",
        /// A canary release waits for an operator.
        CanaryWaiting = "canary-waiting",
        /// A drained node still runs tasks that cannot move.
        DrainStuck = "drain-stuck",
        /// Requests wait in a node's queue for a quorum.
        RequestsQueued = "requests-queued",
        /// Queued requests were refused, expired or have no known outcome.
        RequestsFailed = "requests-failed",

        // Certificates. They come last, so that those of many hosts displace no other condition.
        /// Hosts need certificates, but no ACME email address is set.
        AcmeEmailMissing = "acme-email-missing",
        /// The ACME account cannot be created or updated.
        AcmeAccountFailed = "acme-account-failed",
        /// A wildcard needs a certificate, but no DNS hook is set.
        DnsHookMissing = "dns-hook-missing",
        /// A host needs an added certificate, or the validity of its certificate has not started.
        CertificateMissing = "certificate-missing",
        /// The latest attempt to order a host's certificate failed.
        CertificateOrderFailed = "certificate-order-failed",
        /// A certificate that is in use expires soon.
        CertificateExpiring = "certificate-expiring",
        /// A certificate that is in use has expired.
        CertificateExpired = "certificate-expired",
        /// A node that is no longer trusted may have the key of an added certificate.
        CertificateKeyExposed = "certificate-key-exposed",
    }
}
