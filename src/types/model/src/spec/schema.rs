//! The fields of Docker's `ServiceSpec`: their spelling, order and types, and when Docker omits
//! them.
//!
//! The source is moby's `api/types/swarm` for API 1.50, and `daemon/cluster/convert` for the values
//! that Swarm fills in or discards.

use Kind::*;

/// The type of a JSON value.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Text,
    Flag,
    /// A signed 64-bit integer. Durations have this type.
    Int,
    Uint,
    Uint32,
    /// A 32-bit floating-point number.
    Float,
    /// An object with string values, whose keys are case-sensitive.
    TextMap,
    List(&'static Kind),
    Struct(&'static [Field]),
    /// One of these strings. The first is the default.
    Keyword(&'static [&'static str], Matching),
    /// A value that Swarm accepts and discards.
    Discarded,
}

impl Field {
    /// Returns true if the field is a pointer, a list or a map in Docker's Go type.
    pub(super) fn is_nullable(&self) -> bool {
        matches!(self.presence, Presence::IfGiven | Presence::OrNull)
            || matches!(self.kind, Kind::List(_) | Kind::TextMap)
    }
}

/// How Swarm matches a [`Kind::Keyword`]. A string is Swarm's error for an unknown value, with `{}`
/// in place of that value.
#[derive(Clone, Copy)]
pub(super) enum Matching {
    Exact(&'static str),
    AnyCase(&'static str),
    /// Any case matches, and an unknown value selects the default.
    OrDefault,
}

/// When a field is part of the output.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Presence {
    /// Always. An absent field has its zero value.
    Always,
    /// Unless it is zero or empty.
    UnlessEmpty,
    /// If the input has it, even with a zero value.
    IfGiven,
    /// Always. An absent field is `null`.
    OrNull,
}

/// A member of a JSON object.
pub(super) struct Field {
    pub key: &'static str,
    pub kind: Kind,
    pub presence: Presence,
}

const fn always(key: &'static str, kind: Kind) -> Field {
    Field {
        key,
        kind,
        presence: Presence::Always,
    }
}

const fn unless_empty(key: &'static str, kind: Kind) -> Field {
    Field {
        key,
        kind,
        presence: Presence::UnlessEmpty,
    }
}

const fn if_given(key: &'static str, kind: Kind) -> Field {
    Field {
        key,
        kind,
        presence: Presence::IfGiven,
    }
}

const fn or_null(key: &'static str, kind: Kind) -> Field {
    Field {
        key,
        kind,
        presence: Presence::OrNull,
    }
}

const TEXTS: Kind = List(&Text);

pub(super) const SERVICE_SPEC: Kind = Struct(&[
    unless_empty("Name", Text),
    always("Labels", TextMap),
    always("TaskTemplate", TASK_SPEC),
    always("Mode", MODE),
    if_given("UpdateConfig", UPDATE_CONFIG),
    if_given("RollbackConfig", UPDATE_CONFIG),
    unless_empty("Networks", List(&NETWORK)),
    if_given("EndpointSpec", ENDPOINT_SPEC),
]);

const TASK_SPEC: Kind = Struct(&[
    if_given("ContainerSpec", CONTAINER_SPEC),
    if_given("PluginSpec", Discarded),
    if_given("NetworkAttachmentSpec", Discarded),
    if_given("Resources", RESOURCES),
    if_given("RestartPolicy", RESTART_POLICY),
    if_given("Placement", PLACEMENT),
    unless_empty("Networks", List(&NETWORK)),
    if_given("LogDriver", DRIVER),
    always("ForceUpdate", Uint),
    always(
        "Runtime",
        Keyword(&["container"], Matching::Exact("unsupported runtime")),
    ),
]);

const MODE: Kind = Struct(&[
    if_given("Replicated", Struct(&[if_given("Replicas", Uint)])),
    if_given("Global", Struct(&[])),
    if_given(
        "ReplicatedJob",
        Struct(&[
            if_given("MaxConcurrent", Uint),
            if_given("TotalCompletions", Uint),
        ]),
    ),
    if_given("GlobalJob", Struct(&[])),
]);

const UPDATE_CONFIG: Kind = Struct(&[
    always("Parallelism", Uint),
    unless_empty("Delay", Int),
    always(
        "FailureAction",
        Keyword(
            &["pause", "continue", "rollback"],
            Matching::Exact("unrecognized update failure action {}"),
        ),
    ),
    unless_empty("Monitor", Int),
    always("MaxFailureRatio", Float),
    always(
        "Order",
        Keyword(
            &["stop-first", "start-first"],
            Matching::Exact("unrecognized update order {}"),
        ),
    ),
]);

const NETWORK: Kind = Struct(&[
    unless_empty("Target", Text),
    unless_empty("Aliases", TEXTS),
    unless_empty("DriverOpts", TextMap),
]);

const ENDPOINT_SPEC: Kind = Struct(&[
    always(
        "Mode",
        Keyword(
            &["vip", "dnsrr"],
            Matching::Exact("invalid resolution mode: \"{}\""),
        ),
    ),
    unless_empty("Ports", List(&PORT)),
]);

const PORT: Kind = Struct(&[
    unless_empty("Name", Text),
    always(
        "Protocol",
        Keyword(&["tcp", "udp", "sctp"], Matching::OrDefault),
    ),
    unless_empty("TargetPort", Uint32),
    unless_empty("PublishedPort", Uint32),
    always(
        "PublishMode",
        Keyword(&["ingress", "host"], Matching::OrDefault),
    ),
]);

const DRIVER: Kind = Struct(&[unless_empty("Name", Text), unless_empty("Options", TextMap)]);

const RESOURCES: Kind = Struct(&[
    if_given(
        "Limits",
        Struct(&[
            unless_empty("NanoCPUs", Int),
            unless_empty("MemoryBytes", Int),
            unless_empty("Pids", Int),
        ]),
    ),
    if_given(
        "Reservations",
        Struct(&[
            unless_empty("NanoCPUs", Int),
            unless_empty("MemoryBytes", Int),
            unless_empty("GenericResources", List(&GENERIC_RESOURCE)),
        ]),
    ),
]);

const GENERIC_RESOURCE: Kind = Struct(&[
    if_given(
        "NamedResourceSpec",
        Struct(&[unless_empty("Kind", Text), unless_empty("Value", Text)]),
    ),
    if_given(
        "DiscreteResourceSpec",
        Struct(&[unless_empty("Kind", Text), unless_empty("Value", Int)]),
    ),
]);

const RESTART_POLICY: Kind = Struct(&[
    always(
        "Condition",
        Keyword(
            &["any", "on-failure", "none"],
            Matching::Exact("invalid RestartCondition: \"{}\""),
        ),
    ),
    if_given("Delay", Int),
    always("MaxAttempts", Uint),
    if_given("Window", Int),
]);

const PLACEMENT: Kind = Struct(&[
    unless_empty("Constraints", TEXTS),
    unless_empty(
        "Preferences",
        List(&Struct(&[if_given(
            "Spread",
            Struct(&[always("SpreadDescriptor", Text)]),
        )])),
    ),
    unless_empty("MaxReplicas", Uint),
    unless_empty(
        "Platforms",
        List(&Struct(&[
            unless_empty("Architecture", Text),
            unless_empty("OS", Text),
        ])),
    ),
]);

const CONTAINER_SPEC: Kind = Struct(&[
    unless_empty("Image", Text),
    unless_empty("Labels", TextMap),
    unless_empty("Command", TEXTS),
    unless_empty("Args", TEXTS),
    unless_empty("Hostname", Text),
    unless_empty("Env", TEXTS),
    unless_empty("Dir", Text),
    unless_empty("User", Text),
    unless_empty("Groups", TEXTS),
    if_given("Privileges", PRIVILEGES),
    if_given("Init", Flag),
    unless_empty("StopSignal", Text),
    unless_empty("TTY", Flag),
    unless_empty("OpenStdin", Flag),
    unless_empty("ReadOnly", Flag),
    unless_empty("Mounts", List(&MOUNT)),
    if_given("StopGracePeriod", Int),
    if_given("Healthcheck", HEALTHCHECK),
    unless_empty("Hosts", TEXTS),
    if_given(
        "DNSConfig",
        Struct(&[
            unless_empty("Nameservers", TEXTS),
            unless_empty("Search", TEXTS),
            unless_empty("Options", TEXTS),
        ]),
    ),
    unless_empty("Secrets", List(&SECRET)),
    unless_empty("Configs", List(&CONFIG)),
    always(
        "Isolation",
        Keyword(&["default", "process", "hyperv"], Matching::OrDefault),
    ),
    unless_empty("Sysctls", TextMap),
    unless_empty("CapabilityAdd", TEXTS),
    unless_empty("CapabilityDrop", TEXTS),
    unless_empty(
        "Ulimits",
        List(&Struct(&[
            always("Name", Text),
            always("Hard", Int),
            always("Soft", Int),
        ])),
    ),
    unless_empty("OomScoreAdj", Int),
]);

const PRIVILEGES: Kind = Struct(&[
    or_null(
        "CredentialSpec",
        Struct(&[
            always("Config", Text),
            always("File", Text),
            always("Registry", Text),
        ]),
    ),
    or_null(
        "SELinuxContext",
        Struct(&[
            always("Disable", Flag),
            always("User", Text),
            always("Role", Text),
            always("Type", Text),
            always("Level", Text),
        ]),
    ),
    if_given(
        "Seccomp",
        Struct(&[
            always(
                "Mode",
                Keyword(&["default", "unconfined", "custom"], Matching::OrDefault),
            ),
            unless_empty("Profile", Text),
        ]),
    ),
    if_given(
        "AppArmor",
        Struct(&[always(
            "Mode",
            Keyword(&["default", "disabled"], Matching::OrDefault),
        )]),
    ),
    // Docker has emitted `false` since API 1.44. Clients of older versions do not expect the key.
    unless_empty("NoNewPrivileges", Flag),
]);

const HEALTHCHECK: Kind = Struct(&[
    unless_empty("Test", TEXTS),
    unless_empty("Interval", Int),
    unless_empty("Timeout", Int),
    unless_empty("StartPeriod", Int),
    unless_empty("StartInterval", Int),
    unless_empty("Retries", Int),
]);

const MOUNT: Kind = Struct(&[
    always(
        "Type",
        Keyword(
            &["bind", "volume", "tmpfs", "npipe", "cluster"],
            Matching::AnyCase("invalid MountType: \"{}\""),
        ),
    ),
    unless_empty("Source", Text),
    unless_empty("Target", Text),
    unless_empty("ReadOnly", Flag),
    if_given("Consistency", Discarded),
    if_given("BindOptions", BIND_OPTIONS),
    if_given(
        "VolumeOptions",
        Struct(&[
            unless_empty("NoCopy", Flag),
            unless_empty("Labels", TextMap),
            unless_empty("Subpath", Text),
            if_given("DriverConfig", DRIVER),
        ]),
    ),
    if_given("ImageOptions", Discarded),
    if_given(
        "TmpfsOptions",
        Struct(&[
            unless_empty("SizeBytes", Int),
            unless_empty("Mode", Uint32),
            unless_empty("Options", List(&TEXTS)),
        ]),
    ),
    if_given("ClusterOptions", Discarded),
]);

/// The propagation of a bind mount that has other options.
pub(super) const DEFAULT_PROPAGATION: &str = "rprivate";

const BIND_OPTIONS: Kind = Struct(&[
    unless_empty(
        "Propagation",
        Keyword(
            &[
                DEFAULT_PROPAGATION,
                "private",
                "rshared",
                "shared",
                "rslave",
                "slave",
            ],
            Matching::AnyCase("invalid MountPropagation: \"{}\""),
        ),
    ),
    unless_empty("NonRecursive", Flag),
    unless_empty("CreateMountpoint", Flag),
    unless_empty("ReadOnlyNonRecursive", Flag),
    unless_empty("ReadOnlyForceRecursive", Flag),
]);

const FILE: Kind = Struct(&[
    always("Name", Text),
    always("UID", Text),
    always("GID", Text),
    always("Mode", Uint32),
]);

const SECRET: Kind = Struct(&[
    or_null("File", FILE),
    always("SecretID", Text),
    always("SecretName", Text),
]);

const CONFIG: Kind = Struct(&[
    if_given("File", FILE),
    if_given("Runtime", Struct(&[])),
    always("ConfigID", Text),
    always("ConfigName", Text),
]);
