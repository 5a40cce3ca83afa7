//! The reasons why the value of one key is invalid, and the hints that go with them.

use super::ReadError;
use crate::env_file::EnvFileError;
use crate::environment_files::ForeignFile;
use crate::syntax::{PortError, SecurityOptionError, UnclosedQuote};
use peer_api_types::FileKind;
use peer_api_types::ModeKind;
use peer_model::spec::devices::HardwareError;
use peer_model::spec::{RouteError, SpecError};
use peer_model::units::UnitError;
use std::num::ParseIntError;

/// The reason why the value of a key is invalid.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// A label `peer.route.NAME` is invalid.
    #[error(transparent)]
    Route(#[from] RouteError),
    /// The value is not a mapping.
    #[error("expected a mapping")]
    ExpectedMapping,
    /// The value is not a list.
    #[error("expected a list")]
    ExpectedList,
    /// The value is not a string, a number or a boolean.
    #[error("expected a string")]
    ExpectedString,
    /// This text is not a non-negative integer.
    #[error("{0:?} is not a non-negative integer")]
    NotAnInteger(String),
    /// This text is not a finite, non-negative number.
    #[error("{0:?} is not a non-negative number")]
    NotANumber(String),
    /// This text is not a file mode.
    #[error("{0:?} is not a valid file mode: expected an octal number such as 0440")]
    InvalidFileMode(String),
    /// This text was rejected by a parser, for the nested reason.
    #[error("{0:?}: {1}")]
    Unparsable(String, Box<KeyError>),
    /// A signed integer is invalid.
    #[error(transparent)]
    SignedInteger(#[from] ParseIntError),
    /// A duration, size, CPU count or boolean is invalid.
    #[error(transparent)]
    Unit(#[from] UnitError),
    /// A command has an unclosed quote.
    #[error(transparent)]
    Command(#[from] UnclosedQuote),
    /// A port is invalid.
    #[error(transparent)]
    Port(#[from] PortError),
    /// A security option is invalid.
    #[error(transparent)]
    SecurityOption(#[from] SecurityOptionError),
    /// A device or a GPU request is invalid.
    #[error(transparent)]
    Hardware(#[from] HardwareError),
    /// The file that the key names is unreadable.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The environment file that the key names is invalid.
    #[error(transparent)]
    EnvFile(#[from] Box<EnvFileError>),
    /// The file that the key names belongs to another environment.
    #[error(transparent)]
    Foreign(#[from] ForeignFile),
    /// The environment lacks the file that replaces the one that the key names.
    #[error("this environment reads {own} in place of {written}, but that file does not exist")]
    MissingOwnFile {
        /// The path in the Compose file.
        written: String,
        /// The path of the environment's file.
        own: String,
    },
    /// An `env_file` has this unknown `format`.
    #[error("unknown format {0:?}: expected raw")]
    EnvFileFormat(String),
    /// A service has no image.
    #[error("image is missing")]
    MissingImage,
    /// A service has `build` but no image.
    #[error("peer stack builds no images, and the service has no image key")]
    BuildWithoutImage,
    /// A built image cannot have this name.
    #[error("{0:?} is not a valid name for a built image: set image to NAME[:TAG]")]
    InvalidBuildName(String),
    /// Two different builds have this image name.
    #[error("another service builds {0} differently: give each build its own image name")]
    ConflictingBuilds(String),
    /// A service has both `pre_start` and the label that it is converted to.
    #[error("the service also has the label peer.pre-start: remove one of them")]
    PreStartWithLabel,
    /// The agent would refuse the steps in `pre_start`, for this reason.
    #[error("{0}")]
    InvalidPreStart(Box<SpecError>),
    /// This address of a port is malformed.
    #[error("{0:?} is not an IP address")]
    InvalidAddress(String),
    /// This adjustment of the out-of-memory score is out of range.
    #[error("{0} is out of range: expected -1000 to 1000")]
    OomScoreOutOfRange(i64),
    /// A `credential_spec` has several sources.
    #[error("expected only one of config, file and registry")]
    SeveralCredentialSpecs,
    /// A condition in `depends_on` is unknown.
    #[error("expected one of service_started, service_healthy, service_completed_successfully")]
    InvalidCondition,
    /// A required dependency can never meet its condition, for this reason.
    #[error("the condition can never be met: {0}")]
    ImpossibleDependency(Obstacle),
    /// The network with this name is not defined.
    #[error("undefined network {0}")]
    UndefinedNetwork(String),
    /// The volume with this name is not defined.
    #[error("undefined volume {0}")]
    UndefinedVolume(String),
    /// The secret or config with this name is not defined.
    #[error("{1} is not defined")]
    UndefinedFile(FileKind, String),
    /// A cluster cannot apply this value, and the tasks would be less restricted without it.
    #[error("cannot apply {0:?}, and the tasks may be less restricted without it")]
    UnappliedRestriction(String),
    /// A cluster does not have this network mode.
    #[error("cannot apply {0:?}, and the tasks would join the stack's network instead")]
    UnsupportedNetworkMode(String),
    /// The table of keys refuses the key, with this reason and advice.
    #[error("not supported: {0}")]
    Refused(&'static str),
    /// A service would use the network namespace of this service or container.
    #[error("cannot share the network of {0}, because each task has its own and can move")]
    SharedNetworkMode(String),
    /// The alias of a link is already a name of another service on the same network.
    #[error("{alias} is also a name of {other}, and an alias holds for the whole network")]
    AmbiguousLink {
        /// The alias.
        alias: String,
        /// The short name of the other service.
        other: String,
    },
    /// An `ipv4_address` is not in the subnet of its network.
    #[error("{0} is not in the network's subnet: set one that has it in the network's ipam.config")]
    AddressOutsideSubnet(std::net::Ipv4Addr),
    /// An `ipv4_address` has another use on its network.
    #[error("{0} belongs to another service, the gateway or aux_addresses: choose another address")]
    AddressTaken(std::net::Ipv4Addr),
    /// A service is configured with an `ipv4_address` that cannot be applied.
    #[error(
        "{user} uses {address}, but a fixed address needs a virtual IP on a network that the \
         project creates"
    )]
    FixedAddressInUse {
        /// The address.
        address: String,
        /// The short name of the service that should have the address.
        owner: String,
        /// The short name of the service that uses it.
        user: String,
    },
    /// This `platform` is not for Linux.
    #[error("{0:?}: the nodes run only images for linux")]
    UnsupportedPlatform(String),
    /// `volumes_from` names this, which is not an enabled service.
    #[error("{0} is not a service of the project: list its mounts under volumes instead")]
    VolumesFromUnknown(String),
    /// `volumes_from` names this service, whose volumes have no names.
    #[error("cannot share the anonymous volumes of {0}: mount a named volume in both services")]
    VolumesFromAnonymous(String),
    /// The entries of `volumes_from` lead back to their own service.
    #[error("the services take their volumes from each other")]
    VolumesFromCycle,
    /// A bind mount has an unknown value of `recursive`.
    #[error("expected enabled, disabled, writable or readonly")]
    InvalidRecursion,
    /// A later file defines an internal network again, without that key.
    #[error(
        "the later definition replaces the earlier one, as in docker stack deploy, and would drop \
         internal: repeat that key in the later file"
    )]
    InternalDropped,
    /// A later file gives a variable an empty value, which Docker's rules ignore.
    #[error(
        "an empty value does not override the earlier one, as in docker stack deploy: remove the \
         variable from one of the files"
    )]
    EmptyOverride,
    /// A service uses both the host network and other networks.
    #[error("host cannot be combined with networks")]
    HostModeWithNetworks,
    /// A service on the host network publishes a port that needs forwarding.
    #[error(
        "host cannot be combined with ports, unless they have mode: host and publish their target \
         port"
    )]
    HostModeWithPorts,
    /// This variable, which holds the content of a secret or config, is not set.
    #[error("{0} is not set")]
    UnsetVariable(String),
    /// A secret or config has no source for its content.
    #[error("expected file, environment or external to specify the content")]
    MissingContent,
    /// This scheduling mode is unknown.
    #[error("unknown mode {0:?}: expected replicated, global, replicated-job or global-job")]
    UnknownMode(String),
    /// A service in this global mode has a replica count.
    #[error("replicas cannot be used with mode {0}")]
    ReplicasWithMode(ModeKind),
    /// This value of `restart` is unknown.
    #[error("{0:?}: expected no, always, unless-stopped or on-failure[:NUMBER]")]
    InvalidRestart(String),
    /// This value of `restart` has an invalid number of attempts.
    #[error("{0:?}: expected on-failure:NUMBER")]
    InvalidRestartAttempts(String),
    /// A service has more than one GPU request.
    #[error("more than one request for devices is not supported")]
    SeveralDeviceRequests,
    /// A device request is not for a GPU.
    #[error("capabilities: only [gpu] is supported")]
    UnsupportedDeviceCapability,
    /// A GPU request has both a count and ids.
    #[error("count and device_ids cannot be used together")]
    CountWithDeviceIds,
    /// A mount in the long syntax has no type.
    #[error("type is missing: expected bind, volume or tmpfs")]
    MissingMountType,
    /// This mount type is not supported.
    #[error("type {0:?} is not supported: expected bind, volume or tmpfs")]
    UnsupportedMountType(String),
    /// A bind mount has no source.
    #[error("source is missing: a bind mount requires a path on the node")]
    BindWithoutSource,
    /// A tmpfs mount has a source.
    #[error("a tmpfs mount cannot have a source")]
    TmpfsWithSource,
    /// This mount in the short syntax has too many parts.
    #[error("{0:?}: expected SOURCE:TARGET[:OPTIONS]")]
    InvalidMount(String),
    /// This mount target is a relative path.
    #[error("{0:?}: expected an absolute path in the container")]
    RelativeMountTarget(String),
    /// Another mount has this target.
    #[error("{0:?} is already the target of another mount")]
    DuplicateMountTarget(String),
    /// The mode of a `tmpfs` entry is invalid.
    #[error("mode: expected an octal mode such as 1777")]
    InvalidTmpfsMode,
    /// A value under `build` is invalid.
    #[error(transparent)]
    Build(#[from] crate::build::BuildError),
}

impl KeyError {
    /// Returns advice on how to fix this error, if there is any.
    pub(super) fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Foreign(error) => error.hint(),
            Self::MissingOwnFile { own, .. } => {
                format!("create {own}; it may be empty, or a symbolic link to shared values")
            }
            Self::MissingImage => {
                "set the image key, or add a build key and run: peer deploy".to_owned()
            }
            Self::BuildWithoutImage => {
                "to build the image and deploy it, run: peer deploy".to_owned()
            }
            Self::UnappliedRestriction(_) | Self::SecurityOption(_) => {
                "correct the value, or delete it to run the tasks without it".to_owned()
            }
            Self::UnsupportedNetworkMode(_) => {
                "delete the key; to isolate the service, give it a network of its own with \
                 internal: true"
                    .to_owned()
            }
            Self::SharedNetworkMode(_) => {
                "run both programs in one container; if the traffic need not pass through the \
                 other one, delete the key and use that service's name in place of localhost"
                    .to_owned()
            }
            Self::AmbiguousLink { .. } => {
                "delete the alias, and use the linked service's own name".to_owned()
            }
            Self::FixedAddressInUse { owner, .. } => {
                format!("use the name {owner} in place of the address, and delete ipv4_address")
            }
            Self::ImpossibleDependency(obstacle) => obstacle.hint().to_owned(),
            Self::UndefinedNetwork(name) => {
                format!("define it at the top level: networks: {{{name}: {{}}}}")
            }
            Self::UndefinedVolume(name) => {
                format!("define it at the top level: volumes: {{{name}: {{}}}}")
            }
            Self::UndefinedFile(kind, _) => {
                format!("define it in the top-level {} section", kind.plural())
            }
            _ => return None,
        };
        Some(hint)
    }
}

/// The reason why a dependency can never meet its condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The service is not defined, or its profile is not enabled.
    #[error("the stack has no such service, or its profile is not enabled")]
    Undefined,
    /// The service waits for its own dependent.
    #[error("the dependencies form a cycle")]
    Cycle,
    /// The service runs no task.
    #[error("the service has 0 replicas")]
    NoReplicas,
    /// The service must be healthy, but has no health check.
    #[error("the service's health check is disabled")]
    HealthCheckDisabled,
    /// The service must be healthy, but is a job.
    #[error("the service is a job, which does not stay healthy")]
    Job,
    /// The service must complete, but starts again after every exit.
    #[error("the service is restarted after it has completed")]
    AlwaysRestarted,
}

impl Obstacle {
    fn hint(self) -> &'static str {
        match self {
            Self::Undefined => "define the service, enable its profile, or set required: false",
            Self::Cycle => "remove one dependency of the cycle",
            Self::NoReplicas => "give the service a replica, or set required: false",
            Self::HealthCheckDisabled => "enable its health check, or use service_started",
            Self::Job => "use service_completed_successfully",
            Self::AlwaysRestarted => {
                "set its deploy.restart_policy.condition to none or on-failure"
            }
        }
    }
}
