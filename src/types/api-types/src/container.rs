//! The container's part of a service spec.
//!
//! Unknown input survives a round trip. `lossless_struct!` adds the field `extra` for unknown keys,
//! and `string_enum!` adds the variant `Other` for unlisted values, such as the mount type `npipe`.

use crate::serde_support::{lossless_struct, string_enum};
use crate::{Driver, StringMap};

lossless_struct! {
    /// The container that a task runs.
    pub struct ContainerSpec {
        /// The image reference.
        pub image: Option<String> = "Image",
        /// The labels of the container.
        pub labels: Option<StringMap> = "Labels",
        /// Overrides the image's entrypoint.
        pub command: Option<Vec<String>> = "Command",
        /// Overrides the image's command.
        pub args: Option<Vec<String>> = "Args",
        /// The hostname. It may contain a template.
        pub hostname: Option<String> = "Hostname",
        /// Environment variables, as `KEY=VALUE`.
        pub env: Option<Vec<String>> = "Env",
        /// The working directory.
        pub dir: Option<String> = "Dir",
        /// The user that runs the process.
        pub user: Option<String> = "User",
        /// Additional groups of the process.
        pub groups: Option<Vec<String>> = "Groups",
        /// The security options.
        pub privileges: Option<Privileges> = "Privileges",
        /// Whether an init process runs as PID 1. The default is the engine's.
        pub init: Option<bool> = "Init",
        /// The signal that stops the container.
        pub stop_signal: Option<String> = "StopSignal",
        /// Whether the container has a terminal.
        pub tty: Option<bool> = "TTY",
        /// Whether standard input stays open.
        pub open_stdin: Option<bool> = "OpenStdin",
        /// Whether the root filesystem is read-only.
        pub read_only: Option<bool> = "ReadOnly",
        /// The filesystems to mount.
        pub mounts: Option<Vec<Mount>> = "Mounts",
        /// The wait between the stop signal and `SIGKILL`, in nanoseconds.
        pub stop_grace_period: Option<u64> = "StopGracePeriod",
        /// Overrides the image's health check.
        pub healthcheck: Option<HealthConfig> = "Healthcheck",
        /// Additional lines of `/etc/hosts`, as `IP HOSTNAME [ALIAS...]`.
        pub hosts: Option<Vec<String>> = "Hosts",
        /// The resolver settings.
        pub dns_config: Option<DnsConfig> = "DNSConfig",
        /// The secrets to mount as files.
        pub secrets: Option<Vec<SecretReference>> = "Secrets",
        /// The configs to mount as files.
        pub configs: Option<Vec<ConfigReference>> = "Configs",
        /// The isolation technology on Windows. Only `default` can run on Linux.
        pub isolation: Option<String> = "Isolation",
        /// Kernel parameters.
        pub sysctls: Option<StringMap> = "Sysctls",
        /// Linux capabilities to add.
        pub capability_add: Option<Vec<String>> = "CapabilityAdd",
        /// Linux capabilities to drop.
        pub capability_drop: Option<Vec<String>> = "CapabilityDrop",
        /// Process resource limits.
        pub ulimits: Option<Vec<Ulimit>> = "Ulimits",
        /// The adjustment of the out-of-memory score, from -1000 to 1000.
        pub oom_score_adj: Option<i64> = "OomScoreAdj",
    }
}

lossless_struct! {
    /// The security options of a container.
    pub struct Privileges {
        /// The source of a managed service account on Windows: `File`, `Registry` or `Config`.
        pub credential_spec: Option<StringMap> = "CredentialSpec",
        /// The SELinux label.
        pub selinux_context: Option<SelinuxContext> = "SELinuxContext",
        /// The seccomp profile.
        pub seccomp: Option<SeccompOptions> = "Seccomp",
        /// The AppArmor profile.
        pub app_armor: Option<AppArmorOptions> = "AppArmor",
        /// Whether processes are prevented from gaining privileges, for example through setuid.
        pub no_new_privileges: Option<bool> = "NoNewPrivileges",
    }
}

lossless_struct! {
    /// The SELinux label of a container. The engine chooses the parts that are absent.
    pub struct SelinuxContext {
        /// Whether SELinux labelling is turned off.
        pub disable: Option<bool> = "Disable",
        /// The label's user.
        pub user: Option<String> = "User",
        /// The label's role.
        pub role: Option<String> = "Role",
        /// The label's type.
        pub kind: Option<String> = "Type",
        /// The label's level.
        pub level: Option<String> = "Level",
    }
}

lossless_struct! {
    /// The seccomp settings of a container.
    pub struct SeccompOptions {
        /// `default`, `unconfined` or `custom`.
        pub mode: Option<String> = "Mode",
        /// The JSON of a custom profile, in base64.
        pub profile: Option<String> = "Profile",
    }
}

lossless_struct! {
    /// The AppArmor settings of a container.
    pub struct AppArmorOptions {
        /// `default` or `disabled`.
        pub mode: Option<String> = "Mode",
    }
}

lossless_struct! {
    /// A health check. A value that is zero or absent is inherited from the image.
    pub struct HealthConfig {
        /// `["NONE"]`, `["CMD", args...]` or `["CMD-SHELL", command]`.
        pub test: Option<Vec<String>> = "Test",
        /// The wait between checks, in nanoseconds.
        pub interval: Option<u64> = "Interval",
        /// The time limit of one check, in nanoseconds.
        pub timeout: Option<u64> = "Timeout",
        /// How long after the start failures are not counted, in nanoseconds.
        pub start_period: Option<u64> = "StartPeriod",
        /// The wait between checks during the start period, in nanoseconds.
        pub start_interval: Option<u64> = "StartInterval",
        /// How many consecutive failures make the container unhealthy.
        pub retries: Option<u64> = "Retries",
    }
}

lossless_struct! {
    /// The contents of the container's `resolv.conf`.
    pub struct DnsConfig {
        /// The IP addresses of the name servers.
        pub nameservers: Option<Vec<String>> = "Nameservers",
        /// The search domains.
        pub search: Option<Vec<String>> = "Search",
        /// The resolver options.
        pub options: Option<Vec<String>> = "Options",
    }
}

lossless_struct! {
    /// A process resource limit. The value -1 means no limit.
    pub struct Ulimit {
        /// The name of the limit, such as `nofile`.
        pub name: Option<String> = "Name",
        /// The hard limit.
        pub hard: Option<i64> = "Hard",
        /// The soft limit.
        pub soft: Option<i64> = "Soft",
    }
}

lossless_struct! {
    /// A secret that a container mounts.
    pub struct SecretReference {
        /// The file in the container.
        pub file: Option<FileTarget> = "File",
        /// The ID of the secret.
        pub id: Option<String> = "SecretID",
        /// The name of the secret.
        pub name: Option<String> = "SecretName",
    }
}

lossless_struct! {
    /// A config that a container mounts.
    pub struct ConfigReference {
        /// The file in the container.
        pub file: Option<FileTarget> = "File",
        /// Set to `{}`, instead of `file`, if the config is a credential spec.
        pub runtime: Option<StringMap> = "Runtime",
        /// The ID of the config.
        pub id: Option<String> = "ConfigID",
        /// The name of the config.
        pub name: Option<String> = "ConfigName",
    }
}

lossless_struct! {
    /// The file that holds a secret or config in a container.
    pub struct FileTarget {
        /// The path. A relative path starts at `/run/secrets` for a secret and at `/` for a config.
        pub name: Option<String> = "Name",
        /// The numeric ID of the owner.
        pub uid: Option<String> = "UID",
        /// The numeric ID of the group.
        pub gid: Option<String> = "GID",
        /// The permission bits.
        pub mode: Option<u32> = "Mode",
    }
}

lossless_struct! {
    /// A filesystem that a container mounts.
    pub struct Mount {
        /// The type of the mount. The default is `bind`.
        pub kind: Option<MountType> = "Type",
        /// The path on the node, or the name of the volume.
        pub source: Option<String> = "Source",
        /// The path in the container.
        pub target: Option<String> = "Target",
        /// Whether the mount is read-only.
        pub read_only: Option<bool> = "ReadOnly",
        /// The cache consistency on Docker Desktop.
        pub consistency: Option<String> = "Consistency",
        /// The options of a bind mount.
        pub bind_options: Option<BindOptions> = "BindOptions",
        /// The options of a volume.
        pub volume_options: Option<VolumeOptions> = "VolumeOptions",
        /// The options of a tmpfs.
        pub tmpfs_options: Option<TmpfsOptions> = "TmpfsOptions",
    }
}

string_enum! {
    /// The type of a mount.
    pub enum MountType {
        /// A path on the node.
        Bind = "bind",
        /// A volume of the node's engine.
        Volume = "volume",
        /// A filesystem in memory.
        Tmpfs = "tmpfs",
    }
}

lossless_struct! {
    /// The options of a bind mount.
    pub struct BindOptions {
        /// The mount propagation, such as `rprivate`.
        pub propagation: Option<String> = "Propagation",
        /// Whether mounts below the source are excluded.
        pub non_recursive: Option<bool> = "NonRecursive",
        /// Whether the engine creates a missing source.
        pub create_mountpoint: Option<bool> = "CreateMountpoint",
    }
}

lossless_struct! {
    /// The options of a volume mount.
    pub struct VolumeOptions {
        /// Whether a new volume starts empty instead of with the image's files.
        pub no_copy: Option<bool> = "NoCopy",
        /// The labels of a new volume.
        pub labels: Option<StringMap> = "Labels",
        /// The path within the volume to mount.
        pub subpath: Option<String> = "Subpath",
        /// The driver of a new volume.
        pub driver_config: Option<Driver> = "DriverConfig",
    }
}

lossless_struct! {
    /// The options of a tmpfs mount.
    pub struct TmpfsOptions {
        /// The size limit, in bytes.
        pub size_bytes: Option<u64> = "SizeBytes",
        /// The permission bits.
        pub mode: Option<u32> = "Mode",
    }
}
