//! Agent startup options and their persistence.
//!
//! Options are saved in the data directory and apply until they are overridden, so a restart needs
//! only the data directory. A value that was detected is never saved as an option, and every saved
//! option that applies is logged.

mod settings;

use anyhow::Context;
use peer_api::ApiConfig;
use peer_api::server_tls::CertificateFiles;
use peer_core::io::Timing;
use peer_identity::DataDir;
use peer_model::networks::NetworkSettingsChange;
use peer_model::nodes::Availability;
use peer_model::wire::version::VersionRange;
use peer_transport::DEFAULT_PORT;
use serde::{Deserialize, Serialize};
use settings::parse_settings;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

pub(super) use settings::{Settings, follow_port, read_settings};

pub(super) const SETTINGS_FILE: &str = "settings.json";
const ALL_INTERFACES: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
pub(super) const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(ALL_INTERFACES, DEFAULT_PORT);
pub(super) const DEFAULT_ENGINE: &str = "/var/run/docker.sock";
/// The value of `--hostname` and `--advertise-addr` that discards the saved one.
pub const AUTO: &str = "auto";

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
    /// True if the operator vouches that the member at the address in `--join` is a full node.
    pub trusts_seed: bool,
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
    /// The operator's certificate for the dashboard and the metrics, if any.
    pub dashboard_certificate: Option<CertificateFiles>,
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
/// the default. `join`, `seed`, `trusts_seed`, `labels`, `availability` and `network` are never
/// saved.
#[derive(Debug, Clone)]
pub struct StartOptions {
    /// The directory that holds the node's identity, state and settings.
    pub data_dir: PathBuf,
    /// The UDP address for node-to-node traffic.
    pub listen: Option<SocketAddr>,
    /// The address that other nodes connect to. The port defaults to the listen port.
    pub advertise: Option<(IpAddr, Option<u16>)>,
    /// The interfaces that the flags have named in place of an IP address.
    pub interfaces: InterfaceNames,
    /// True if the saved address is discarded, and the agent detects one.
    pub detects_advertise: bool,
    /// The cluster to join.
    pub join: Option<JoinTarget>,
    /// The address in a member's `--join` that has no token.
    pub seed: Option<String>,
    /// True if the operator vouches that the member at the address in `--join` is a full node.
    pub trusts_seed: bool,
    /// Whether a node without a cluster waits for `docker swarm init` or `join`.
    pub standby: Option<bool>,
    /// The container engine.
    pub engine: Option<EngineChoice>,
    /// The path of the API's Unix socket.
    pub socket: Option<PathBuf>,
    /// The socket path to use if none is given or saved.
    pub default_socket: PathBuf,
    /// The node's name, or [`AUTO`]. Defaults to the machine's current hostname.
    pub hostname: Option<String>,
    /// Initial node labels.
    pub labels: BTreeMap<String, String>,
    /// Initial availability.
    pub availability: Option<Availability>,
    /// The network settings of a new cluster.
    pub network: NetworkSettingsChange,
    /// Where to serve the dashboard.
    pub dashboard: Option<DashboardChoice>,
    /// The operator's certificate for the dashboard. `Some(None)` discards the saved one.
    pub dashboard_certificate: Option<Option<CertificateFiles>>,
    /// The address on which published ports listen.
    pub publish_on: Option<IpAddr>,
    /// The data plane of the routing mesh.
    pub mesh: Option<MeshChoice>,
    /// The TCP address of the API. `Some(None)` disables it.
    pub api: Option<Option<SocketAddr>>,
}

/// The interfaces whose addresses the agent uses. Each start looks them up again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceNames {
    /// The interface in `--listen-addr`.
    pub listen: Option<String>,
    /// The interface in `--advertise-addr`.
    pub advertise: Option<String>,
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

        let settings = saved.clone().with_flags(&self);
        let config = self.to_config(&settings);
        check_address_family(&config)?;
        if let Some(Some(files)) = &self.dashboard_certificate {
            files.load()?;
        }

        // A systemd unit repeats its flags at every start, so only a changed value replaces what
        // `docker swarm init` or `join` has set.
        let new_listen = self.listen.filter(|listen| *listen != saved.listen);
        let has_new_advertise = self.advertise.is_some() && settings.advertise != saved.advertise;
        // The *overrides* are the addresses that those two commands have saved.
        crate::run::replace_overrides(
            &dir,
            saved.listen,
            new_listen,
            has_new_advertise || self.detects_advertise,
        )?;
        if self.detects_advertise {
            dir.remove_private(peer_identity::data_dir::ADDR)?;
        }
        dir.write_private(SETTINGS_FILE, &serde_json::to_vec_pretty(&settings)?)?;

        for message in self.describe_kept(&settings) {
            tracing::info!("{message}");
        }
        Ok(config)
    }

    /// Returns the log lines about the settings that come from an earlier start.
    fn describe_kept(&self, settings: &Settings) -> Vec<String> {
        let without_saved = Settings::defaults(self.default_socket.clone()).with_flags(self);
        let current_flags = without_saved.as_flags();
        let mut kept = settings.as_flags();
        kept.retain(|flag| !current_flags.contains(flag));

        let mut messages = Vec::new();
        if !kept.is_empty() {
            messages.push(format!(
                "keeping these options of an earlier start: {}; to change one, pass its flag",
                kept.join(" ")
            ));
        }

        let machine = system_hostname();
        if self.hostname.is_none()
            && let Some(name) = &settings.hostname
            && *name != machine
        {
            messages.push(format!(
                "the node keeps the name {name}, although this machine is named {machine}; to use \
                 the machine's name, start with --hostname {AUTO}"
            ));
        }
        messages
    }

    /// Combines `settings` with the options that are never saved.
    fn to_config(&self, settings: &Settings) -> AgentConfig {
        let settings = settings.clone();

        AgentConfig {
            data_dir: self.data_dir.clone(),
            listen: settings.listen,
            advertise: settings.advertise,
            join: self.join.clone(),
            seed: self.seed.clone(),
            trusts_seed: self.trusts_seed,
            standby: settings.standby,
            engine: settings
                .engine
                .map_or(EngineChoice::Demo, EngineChoice::Docker),
            socket: settings.socket,
            hostname: settings.hostname.unwrap_or_else(system_hostname),
            labels: self.labels.clone(),
            availability: self.availability,
            network: self.network.clone(),
            publish_on: settings.publish_on,
            mesh: settings.mesh,
            dashboard: settings.dashboard,
            dashboard_certificate: settings.dashboard_certificate,
            api: settings.api,
            autolock: crate::AutolockOptions::default(),
            restore: None,
            timing: Timing::default(),
            trace_file: None,
        }
    }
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

/// Returns the protocol versions that the agent announces. Tests of upgrades set
/// `PEER_TEST_NEXT_PROTOCOL`, which makes this build announce the next release's version too.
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
            interfaces: InterfaceNames::default(),
            detects_advertise: false,
            join: None,
            seed: None,
            trusts_seed: false,
            standby: None,
            engine: Some(EngineChoice::Demo),
            socket: None,
            default_socket: dir.join("peer.sock"),
            hostname: None,
            labels: BTreeMap::new(),
            network: NetworkSettingsChange::default(),
            availability: None,
            dashboard: None,
            dashboard_certificate: None,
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

    fn saved(dir: &std::path::Path) -> Settings {
        read_settings(dir).unwrap().unwrap()
    }

    #[test]
    fn hostname_is_saved_only_if_it_was_given() {
        let dir = tempfile::tempdir().unwrap();
        let resolve = |flag: Option<&str>| {
            let flags = StartOptions {
                hostname: flag.map(str::to_owned),
                ..options(dir.path())
            };
            flags.resolve().unwrap().hostname
        };

        assert_eq!(resolve(None), system_hostname());
        assert_eq!(saved(dir.path()).hostname, None);

        resolve(Some("given"));
        assert_eq!(resolve(None), "given");
        let messages = options(dir.path()).describe_kept(&saved(dir.path()));
        assert!(messages[0].contains(": --hostname given;"), "{messages:?}");
        assert!(messages[1].ends_with("--hostname auto"), "{messages:?}");

        resolve(Some(AUTO));
        assert_eq!(resolve(None), system_hostname());
    }

    #[test]
    fn saved_address_follows_its_interface_and_the_listen_port() {
        let dir = tempfile::tempdir().unwrap();
        let first = StartOptions {
            advertise: Some(("192.0.2.1".parse().unwrap(), None)),
            interfaces: InterfaceNames {
                listen: None,
                advertise: Some("lo".to_owned()),
            },
            ..options(dir.path())
        };
        first.resolve().unwrap();

        let moved = StartOptions {
            listen: Some("0.0.0.0:8000".parse().unwrap()),
            ..options(dir.path())
        };
        let advertise = moved.resolve().unwrap().advertise;
        assert_eq!(advertise, Some("127.0.0.1:8000".parse().unwrap()));

        let detected = StartOptions {
            detects_advertise: true,
            ..options(dir.path())
        };
        detected.resolve().unwrap();
        assert_eq!(options(dir.path()).resolve().unwrap().advertise, None);
    }

    #[test]
    fn only_a_changed_flag_replaces_the_address_of_swarm_init() {
        let dir = tempfile::tempdir().unwrap();
        let resolve = |ip: &str| {
            let flags = StartOptions {
                advertise: Some((ip.parse().unwrap(), None)),
                ..options(dir.path())
            };
            flags.resolve().unwrap();
        };
        let file = dir.path().join(peer_identity::data_dir::MEMBER);
        let has_override = || {
            std::fs::read_to_string(&file)
                .unwrap()
                .contains("192.0.2.9")
        };

        resolve("192.0.2.1");
        let overrides = br#"{"version": 1, "advertise": "192.0.2.9:7373"}"#;
        DataDir::open(dir.path())
            .unwrap()
            .write_private(peer_identity::data_dir::MEMBER, overrides)
            .unwrap();

        resolve("192.0.2.1");
        assert!(has_override());
        resolve("192.0.2.2");
        assert!(!has_override());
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
