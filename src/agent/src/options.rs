//! Agent startup options and their persistence.
//!
//! Options are saved in the data directory and apply until they are overridden, so a restart needs
//! only the data directory.

use anyhow::Context;
use peer_api::ApiConfig;
use peer_core::io::Timing;
use peer_identity::DataDir;
use peer_model::network::NetworkSettingsChange;
use peer_model::node::Availability;
use peer_model::wire::version::VersionRange;
use peer_transport::DEFAULT_PORT;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

pub(super) const SETTINGS_FILE: &str = "settings.json";
const SETTINGS_VERSION: u32 = 1;
const ALL_INTERFACES: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
pub(super) const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(ALL_INTERFACES, DEFAULT_PORT);
pub(super) const DEFAULT_ENGINE: &str = "/var/run/docker.sock";

/// The fully resolved configuration of an agent.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// The directory that holds the node's identity, state and settings.
    pub data_dir: PathBuf,
    /// The UDP address for node-to-node traffic.
    pub listen: SocketAddr,
    /// The address that other nodes connect to. Detected automatically if `None`.
    pub advertise: Option<SocketAddr>,
    /// The cluster to join, if this node is not a member yet. A member uses only the address.
    pub join: Option<JoinTarget>,
    /// The address in a member's `--join` that has no token, as `HOST` or `HOST:PORT`.
    pub seed: Option<String>,
    /// Whether a node without a cluster waits for `docker swarm init` or `join` instead of creating
    /// one.
    pub standby: bool,
    /// The container engine.
    pub engine: EngineChoice,
    /// The path of the API's Unix socket.
    pub socket: PathBuf,
    /// The node's name in the cluster.
    pub hostname: String,
    /// Initial node labels. Used only at the first start.
    pub labels: BTreeMap<String, String>,
    /// Initial availability. Used only at the first start.
    pub availability: Option<Availability>,
    /// The network settings. Used only when this node creates a cluster.
    pub network: NetworkSettingsChange,
    /// The address on which published ports listen.
    pub publish_on: IpAddr,
    /// The data plane of the routing mesh.
    pub mesh: MeshChoice,
    /// Where to serve the dashboard.
    pub dashboard: DashboardChoice,
    /// The TCP address of the API, if enabled. Clients need a certificate.
    pub api: Option<SocketAddr>,
    /// The autolock options.
    pub autolock: crate::AutolockOptions,
    /// The backup from which this node creates its cluster. Used only at the first start.
    pub restore: Option<crate::Restore>,
    /// The core's protocol timeouts and intervals.
    pub timing: Timing,
    /// The file to write the trace to, if any. See [`crate::trace`].
    pub trace_file: Option<PathBuf>,
}

impl AgentConfig {
    pub(super) fn api_config(&self) -> ApiConfig {
        ApiConfig {
            socket: self.socket.clone(),
            engine: self.engine.docker_socket(),
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}

/// The data plane that forwards connections to published ports (`--mesh`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum MeshChoice {
    /// Use the kernel if possible, otherwise the userspace proxy.
    #[default]
    Auto,
    /// Use nftables, and fail to start if that is not possible.
    Kernel,
    /// Use the agent's userspace proxy.
    Userspace,
}

/// Where the dashboard is served (`--dashboard`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DashboardChoice {
    /// The dashboard is disabled.
    None,
    /// On the default address, or on another loopback port if that one is in use.
    Default,
    /// On exactly this address.
    On(SocketAddr),
}

/// The node and token used to join a cluster.
#[derive(Debug, Clone)]
pub struct JoinTarget {
    /// An existing member, as `HOST` or `HOST:PORT`.
    pub host: String,
    /// The join token.
    pub token: String,
}

/// The container engine to use (`--engine`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineChoice {
    /// The Docker Engine at this Unix socket.
    Docker(PathBuf),
    /// The built-in engine, which simulates containers.
    Demo,
}

impl EngineChoice {
    fn docker_socket(&self) -> Option<PathBuf> {
        match self {
            Self::Docker(socket) => Some(socket.clone()),
            Self::Demo => None,
        }
    }
}

/// Options from the command line. A field that is `None` falls back to the saved setting, then to
/// the default. `join`, `seed`, `labels`, `availability` and `network` are never saved.
#[derive(Debug, Clone)]
pub struct StartOptions {
    /// The directory that holds the node's identity, state and settings.
    pub data_dir: PathBuf,
    /// The UDP address for node-to-node traffic.
    pub listen: Option<SocketAddr>,
    /// The address that other nodes connect to. The port defaults to the listen port.
    pub advertise: Option<(IpAddr, Option<u16>)>,
    /// The cluster to join.
    pub join: Option<JoinTarget>,
    /// The address in a member's `--join` that has no token.
    pub seed: Option<String>,
    /// Whether a node without a cluster waits for `docker swarm init` or `join`.
    pub standby: Option<bool>,
    /// The container engine.
    pub engine: Option<EngineChoice>,
    /// The path of the API's Unix socket.
    pub socket: Option<PathBuf>,
    /// The socket path to use if none is given or saved.
    pub default_socket: PathBuf,
    /// The node's name. Defaults to the machine's hostname.
    pub hostname: Option<String>,
    /// Initial node labels.
    pub labels: BTreeMap<String, String>,
    /// Initial availability.
    pub availability: Option<Availability>,
    /// The network settings of a new cluster.
    pub network: NetworkSettingsChange,
    /// Where to serve the dashboard.
    pub dashboard: Option<DashboardChoice>,
    /// The address on which published ports listen.
    pub publish_on: Option<IpAddr>,
    /// The data plane of the routing mesh.
    pub mesh: Option<MeshChoice>,
    /// The TCP address of the API. `Some(None)` disables it.
    pub api: Option<Option<SocketAddr>>,
}

/// Contents of `settings.json` in the data directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Settings {
    version: u32,
    pub listen: SocketAddr,
    pub advertise: Option<SocketAddr>,
    /// Docker's socket, or `None` for the demo engine.
    pub engine: Option<PathBuf>,
    socket: PathBuf,
    hostname: String,
    dashboard: DashboardChoice,
    standby: bool,
    pub mesh: MeshChoice,
    publish_on: IpAddr,
    api: Option<SocketAddr>,
}

impl Settings {
    /// Returns the settings of a data directory in which none are saved.
    fn defaults(socket: PathBuf) -> Self {
        Self {
            version: SETTINGS_VERSION,
            listen: DEFAULT_LISTEN,
            advertise: None,
            engine: Some(DEFAULT_ENGINE.into()),
            socket,
            hostname: system_hostname(),
            dashboard: DashboardChoice::Default,
            standby: false,
            mesh: MeshChoice::default(),
            publish_on: ALL_INTERFACES,
            api: None,
        }
    }

    /// Returns the part of `config` that is saved.
    fn from_config(config: &AgentConfig) -> Self {
        Self {
            version: SETTINGS_VERSION,
            listen: config.listen,
            advertise: config.advertise,
            engine: config.engine.docker_socket(),
            socket: config.socket.clone(),
            hostname: config.hostname.clone(),
            dashboard: config.dashboard,
            standby: config.standby,
            mesh: config.mesh,
            publish_on: config.publish_on,
            api: config.api,
        }
    }
}

impl StartOptions {
    /// Fills unset options from the saved settings or the defaults, and saves the result for the
    /// next start.
    pub fn resolve(self) -> anyhow::Result<AgentConfig> {
        let dir = DataDir::open_with_retry(&self.data_dir)?;
        let saved = match dir.read_private(SETTINGS_FILE)? {
            Some(bytes) => parse_settings(&bytes).with_context(|| {
                let path = dir.path().join(SETTINGS_FILE);
                format!("cannot use {}; it was not modified", path.display())
            })?,
            None => Settings::defaults(self.default_socket.clone()),
        };

        let config = self.fill_from(saved);
        check_address_family(&config)?;

        let settings = Settings::from_config(&config);
        dir.write_private(SETTINGS_FILE, &serde_json::to_vec_pretty(&settings)?)?;
        Ok(config)
    }

    /// Takes each option that is not set from `saved`.
    fn fill_from(self, saved: Settings) -> AgentConfig {
        let listen = self.listen.unwrap_or(saved.listen);
        let advertise = self
            .advertise
            .map(|(ip, port)| SocketAddr::new(ip, port.unwrap_or(listen.port())));
        let saved_engine = saved
            .engine
            .map_or(EngineChoice::Demo, EngineChoice::Docker);

        AgentConfig {
            data_dir: self.data_dir,
            listen,
            advertise: advertise.or(saved.advertise),
            join: self.join,
            seed: self.seed,
            standby: self.standby.unwrap_or(saved.standby),
            engine: self.engine.unwrap_or(saved_engine),
            socket: self.socket.unwrap_or(saved.socket),
            hostname: self.hostname.unwrap_or(saved.hostname),
            labels: self.labels,
            availability: self.availability,
            network: self.network,
            publish_on: self.publish_on.unwrap_or(saved.publish_on),
            mesh: self.mesh.unwrap_or(saved.mesh),
            dashboard: self.dashboard.unwrap_or(saved.dashboard),
            api: self.api.unwrap_or(saved.api),
            autolock: crate::AutolockOptions::default(),
            restore: None,
            timing: Timing::default(),
            trace_file: None,
        }
    }
}

/// Reads the saved settings without locking the directory. Returns `None` if the file is missing or
/// not accessible.
pub(super) fn read_settings(data_dir: &std::path::Path) -> anyhow::Result<Option<Settings>> {
    let path = data_dir.join(SETTINGS_FILE);
    let Ok(bytes) = std::fs::read(&path) else {
        return Ok(None);
    };

    parse_settings(&bytes)
        .map(Some)
        .with_context(|| format!("cannot use {}", path.display()))
}

fn parse_settings(bytes: &[u8]) -> anyhow::Result<Settings> {
    let settings: Settings = serde_json::from_slice(bytes)?;

    anyhow::ensure!(
        settings.version <= SETTINGS_VERSION,
        "version {} is newer than this build reads ({SETTINGS_VERSION}): upgrade peer on this node",
        settings.version
    );
    if let Some(engine) = &settings.engine
        && !engine.is_absolute()
    {
        anyhow::bail!(
            "invalid engine {engine:?}: expected the absolute path of a Docker Engine socket, or \
             null for the demo engine"
        );
    }

    Ok(settings)
}

/// Fails if the advertised and listen addresses are of different IP families. The IPv6 wildcard
/// address accepts both.
pub(super) fn check_address_family(config: &AgentConfig) -> anyhow::Result<()> {
    let listen = config.listen.ip();
    let is_dual_stack = listen.is_ipv6() && listen.is_unspecified();

    match config.advertise {
        Some(addr) if addr.is_ipv4() != listen.is_ipv4() && !is_dual_stack => anyhow::bail!(
            "--advertise-addr {addr}: its IP version differs from that of --listen-addr {}",
            config.listen
        ),
        _ => Ok(()),
    }
}

/// Returns the protocol versions that the agent announces. With `PEER_TEST_NEXT_PROTOCOL`, the lab
/// makes an agent stand in for the next release.
pub(super) fn protocol() -> VersionRange {
    let is_next_release = std::env::var_os("PEER_TEST_NEXT_PROTOCOL").is_some();
    VersionRange {
        max: VersionRange::CURRENT.max + u16::from(is_next_release),
        ..VersionRange::CURRENT
    }
}

fn system_hostname() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns default options for the demo engine in `dir`.
    pub fn options(dir: &std::path::Path) -> StartOptions {
        StartOptions {
            data_dir: dir.to_owned(),
            listen: None,
            advertise: None,
            join: None,
            seed: None,
            standby: None,
            engine: Some(EngineChoice::Demo),
            socket: None,
            default_socket: dir.join("peer.sock"),
            hostname: None,
            labels: BTreeMap::new(),
            network: NetworkSettingsChange::default(),
            availability: None,
            dashboard: None,
            publish_on: None,
            mesh: None,
            api: None,
        }
    }

    #[test]
    fn mismatched_address_family_is_rejected_and_not_saved() {
        let dir = tempfile::tempdir().unwrap();
        let resolve = |listen: &str, advertise: &str| {
            let advertise = Some((advertise.parse().unwrap(), None));
            StartOptions {
                listen: Some(listen.parse().unwrap()),
                advertise,
                ..options(dir.path())
            }
            .resolve()
        };
        for (listen, advertise) in [("[::1]:7984", "127.0.0.1"), ("0.0.0.0:7373", "::1")] {
            let error = resolve(listen, advertise).unwrap_err().to_string();
            assert!(
                error.starts_with("--advertise-addr") && error.contains(listen),
                "{error}"
            );
        }
        assert!(!dir.path().join(SETTINGS_FILE).exists());
        resolve("[::]:7373", "127.0.0.1").expect("the IPv6 wildcard accepts both families");
        resolve("[::1]:7373", "::1").unwrap();
    }

    /// A restart must not expose on all addresses a port that was restricted to one.
    #[test]
    fn publish_address_persists_until_overridden() {
        let dir = tempfile::tempdir().unwrap();
        let resolve = |flag: Option<&str>| {
            let publish_on = flag.map(|ip| ip.parse().unwrap());
            StartOptions {
                publish_on,
                ..options(dir.path())
            }
            .resolve()
            .unwrap()
            .publish_on
            .to_string()
        };
        let addresses: Vec<String> = [None, Some("127.0.0.7"), None, Some("0.0.0.0"), None]
            .into_iter()
            .map(resolve)
            .collect();
        assert_eq!(
            addresses,
            ["0.0.0.0", "127.0.0.7", "127.0.0.7", "0.0.0.0", "0.0.0.0"]
        );
    }

    #[test]
    fn invalid_settings_file_is_reported_and_not_modified() {
        let dir = tempfile::tempdir().unwrap();
        options(dir.path()).resolve().unwrap();
        let path = dir.path().join(SETTINGS_FILE);
        let good: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let with = |key: &str, value: serde_json::Value| {
            let mut bad = good.clone();
            bad[key] = value;
            bad.to_string()
        };
        for bad in [
            "".to_owned(),
            "]".to_owned(),
            with("engine", "podman".into()),
            with("version", 2.into()),
        ] {
            std::fs::write(&path, &bad).unwrap();
            let error = format!("{:#}", options(dir.path()).resolve().unwrap_err());
            assert!(
                error.contains(&path.display().to_string()) && error.contains("was not modified"),
                "{error}"
            );
            assert_eq!(std::fs::read_to_string(&path).unwrap(), bad);
        }
    }
}
