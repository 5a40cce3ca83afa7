//! System information: `/info`, `/version` and `/distribution`.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::{lossless_struct, null_as_default, string_enum};
use crate::{StringMap, Swarm};

lossless_struct! {
    /// The response of `GET /info`: the engine's own response, if there is one, plus `Swarm`.
    pub struct SystemInfo {
        /// The CPU architecture, such as `x86_64`.
        pub architecture: Option<String> = "Architecture",
        /// Whether containers can be pinned to CPUs.
        pub cpu_set: Option<bool> = "CPUSet",
        /// Whether CPU shares are supported.
        pub cpu_shares: Option<bool> = "CPUShares",
        /// The cgroup driver.
        pub cgroup_driver: Option<String> = "CgroupDriver",
        /// The number of containers.
        pub containers: Option<u64> = "Containers",
        /// The number of paused containers.
        pub containers_paused: Option<u64> = "ContainersPaused",
        /// The number of running containers.
        pub containers_running: Option<u64> = "ContainersRunning",
        /// The number of stopped containers.
        pub containers_stopped: Option<u64> = "ContainersStopped",
        /// Whether the CPU scheduler period can be set.
        pub cpu_cfs_period: Option<bool> = "CpuCfsPeriod",
        /// Whether CPU quotas are supported.
        pub cpu_cfs_quota: Option<bool> = "CpuCfsQuota",
        /// Whether the engine runs in debug mode.
        pub debug: Option<bool> = "Debug",
        /// The default OCI runtime.
        pub default_runtime: Option<String> = "DefaultRuntime",
        /// The storage driver.
        pub driver: Option<String> = "Driver",
        /// Details of the storage driver, as pairs of label and value.
        pub driver_status: Option<Vec<[String; 2]>> = "DriverStatus",
        /// Whether experimental features are enabled.
        pub experimental_build: Option<bool> = "ExperimentalBuild",
        /// The ID of the engine or, without an engine, of the node.
        pub id: Option<String> = "ID",
        /// Whether IPv4 forwarding is enabled.
        pub ipv4_forwarding: Option<bool> = "IPv4Forwarding",
        /// The number of images.
        pub images: Option<u64> = "Images",
        /// The kernel release.
        pub kernel_version: Option<String> = "KernelVersion",
        /// The engine labels, as `KEY=VALUE`.
        pub labels: Option<Vec<String>> = "Labels",
        /// The default log driver.
        pub logging_driver: Option<String> = "LoggingDriver",
        /// The total memory, in bytes.
        pub mem_total: Option<u64> = "MemTotal",
        /// Whether memory limits are supported.
        pub memory_limit: Option<bool> = "MemoryLimit",
        /// The number of CPUs.
        pub ncpu: Option<u64> = "NCPU",
        /// The hostname.
        pub name: Option<String> = "Name",
        /// The operating system, such as `linux`.
        pub os_type: Option<String> = "OSType",
        /// Whether the out-of-memory killer can be disabled.
        pub oom_kill_disable: Option<bool> = "OomKillDisable",
        /// The name of the distribution.
        pub operating_system: Option<String> = "OperatingSystem",
        /// Whether process limits are supported.
        pub pids_limit: Option<bool> = "PidsLimit",
        /// The installed plugins.
        pub plugins: Option<PluginsInfo> = "Plugins",
        /// The OCI runtimes, by name.
        pub runtimes: Option<Map<String, Value>> = "Runtimes",
        /// The enabled security features.
        pub security_options: Option<Vec<String>> = "SecurityOptions",
        /// The version of the engine or, without an engine, of the agent.
        pub server_version: Option<String> = "ServerVersion",
        /// Whether swap limits are supported.
        pub swap_limit: Option<bool> = "SwapLimit",
        /// The node's cluster membership.
        pub swarm: Option<SwarmInfo> = "Swarm",
        /// Problems of the engine.
        pub warnings: Option<Vec<String>> = "Warnings",
    }
}

/// The names of an engine's plugins, by type.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginsInfo {
    /// The authorization plugins.
    pub authorization: Option<Vec<String>>,
    /// The log drivers.
    pub log: Option<Vec<String>>,
    /// The network drivers.
    pub network: Option<Vec<String>>,
    /// The volume drivers.
    pub volume: Option<Vec<String>>,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The cluster membership of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmInfo {
    /// The cluster, without its join tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Swarm>,
    /// Whether the node serves the cluster API.
    pub control_available: bool,
    /// The cluster's warnings, joined with `; `.
    pub error: String,
    /// Whether the node is a member of a cluster.
    pub local_node_state: LocalNodeState,
    /// The number of managers, which peer calls full nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managers: Option<usize>,
    /// The IP address of the node, or `""` on standby.
    pub node_addr: String,
    /// The ID of the node, or `""` on standby.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The number of nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<usize>,
    /// The nodes that are not down. It is `null` on standby.
    pub remote_managers: Option<Vec<RemoteManager>>,
}

string_enum! {
    /// Whether a node is a member of a cluster.
    pub enum LocalNodeState {
        /// The node is on standby.
        Inactive = "inactive",
        /// The node is a member.
        Active = "active",
        /// The node is a member, and its agent waits for the unlock key.
        Locked = "locked",
    }
}

/// The address of a manager.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RemoteManager {
    /// The address for cluster traffic, as `IP:PORT`.
    pub addr: String,
    /// The ID of the node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
}

lossless_struct! {
    /// The response of `GET /version`: the engine's own response, if there is one, plus the agent's
    /// component.
    pub struct SystemVersion {
        /// The newest supported API version.
        pub api_version: Option<String> = "ApiVersion",
        /// The CPU architecture, such as `amd64`.
        pub arch: Option<String> = "Arch",
        /// When the engine was built.
        pub build_time: Option<String> = "BuildTime",
        /// The versions of the components.
        pub components: Option<Vec<ComponentVersion>> = "Components",
        /// The commit from which the engine was built.
        pub git_commit: Option<String> = "GitCommit",
        /// The Go version with which the engine was built.
        pub go_version: Option<String> = "GoVersion",
        /// The kernel release.
        pub kernel_version: Option<String> = "KernelVersion",
        /// The oldest supported API version.
        pub min_api_version: Option<String> = "MinAPIVersion",
        /// The operating system, such as `linux`.
        pub os: Option<String> = "Os",
        /// The product.
        pub platform: Option<ProductInfo> = "Platform",
        /// The version of the engine or, without an engine, of the agent.
        pub version: Option<String> = "Version",
    }
}

lossless_struct! {
    /// The product that serves the API.
    pub struct ProductInfo {
        /// The name of the product.
        pub name: Option<String> = "Name",
    }
}

lossless_struct! {
    /// The version of one component.
    pub struct ComponentVersion {
        /// Component-specific details.
        pub details: Option<StringMap> = "Details",
        /// The name of the component.
        pub name: Option<String> = "Name",
        /// The version of the component.
        pub version: Option<String> = "Version",
    }
}

/// The response of `GET /distribution/{image}/json`, which the engine serves.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DistributionInspect {
    /// The image's manifest.
    pub descriptor: OciDescriptor,
    /// The platforms that the image supports.
    #[serde(deserialize_with = "null_as_default")]
    pub platforms: Vec<OciPlatform>,
}

/// A reference to an image manifest.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OciDescriptor {
    /// The content digest, such as `sha256:...`.
    #[serde(rename = "digest")]
    pub digest: String,
}

/// A platform that an image supports.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OciPlatform {
    /// The CPU architecture, such as `amd64`.
    #[serde(rename = "architecture")]
    pub architecture: String,
    /// The operating system, such as `linux`.
    #[serde(rename = "os")]
    pub os: String,
}

/// Registry credentials. The `X-Registry-Auth` header holds their JSON in URL-safe base64.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuthConfig {
    /// A token that replaces the user name and password.
    #[serde(rename = "identitytoken", skip_serializing_if = "String::is_empty")]
    pub identity_token: String,
    /// The password.
    #[serde(rename = "password", skip_serializing_if = "String::is_empty")]
    pub password: String,
    /// The address of the registry.
    #[serde(rename = "serveraddress", skip_serializing_if = "String::is_empty")]
    pub server_address: String,
    /// The user name.
    #[serde(rename = "username", skip_serializing_if = "String::is_empty")]
    pub username: String,
}
