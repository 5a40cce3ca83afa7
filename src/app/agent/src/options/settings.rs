//! The file `settings.json`, which keeps the options of one start for the next.

use super::{
    ALL_INTERFACES, AUTO, DEFAULT_ENGINE, DEFAULT_LISTEN, DashboardChoice, InterfaceNames,
    MeshChoice, SETTINGS_FILE, StartOptions,
};
use anyhow::Context;
use peer_api::server_tls::CertificateFiles;
use peer_transport::interface::parse_ip_and_port;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

const SETTINGS_VERSION: u32 = 1;

/// Contents of `settings.json` in the data directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Settings {
    version: u32,
    pub listen: SocketAddr,
    pub advertise: Option<SocketAddr>,
    /// Docker's socket, or `None` for the demo engine.
    pub engine: Option<PathBuf>,
    pub(super) socket: PathBuf,
    /// `None` if the node has the machine's hostname.
    pub(super) hostname: Option<String>,
    #[serde(default)]
    interfaces: InterfaceNames,
    pub(super) dashboard: DashboardChoice,
    pub(super) dashboard_certificate: Option<CertificateFiles>,
    pub(super) standby: bool,
    pub mesh: MeshChoice,
    pub(super) publish_on: IpAddr,
    pub(super) api: Option<SocketAddr>,
}

impl Settings {
    /// Returns the settings of a data directory in which none are saved.
    pub(super) fn defaults(socket: PathBuf) -> Self {
        Self {
            version: SETTINGS_VERSION,
            listen: DEFAULT_LISTEN,
            advertise: None,
            engine: Some(DEFAULT_ENGINE.into()),
            socket,
            hostname: None,
            interfaces: InterfaceNames::default(),
            dashboard: DashboardChoice::Default,
            dashboard_certificate: None,
            standby: false,
            mesh: MeshChoice::default(),
            publish_on: ALL_INTERFACES,
            api: None,
        }
    }

    /// Returns these settings with the current addresses of their interfaces, and with the options
    /// that `flags` sets.
    pub(super) fn with_flags(mut self, flags: &StartOptions) -> Self {
        let old_port = self.listen.port();
        self.update_listen(flags);
        self.update_advertise(flags, old_port);

        if let Some(engine) = &flags.engine {
            self.engine = engine.docker_socket();
        }
        if let Some(hostname) = &flags.hostname {
            self.hostname = (hostname != AUTO).then(|| hostname.clone());
        }

        Self {
            socket: flags.socket.clone().unwrap_or(self.socket),
            dashboard: flags.dashboard.unwrap_or(self.dashboard),
            // Here and for `api`, a flag of `Some(None)` clears the saved value.
            dashboard_certificate: flags
                .dashboard_certificate
                .clone()
                .unwrap_or(self.dashboard_certificate),
            standby: flags.standby.unwrap_or(self.standby),
            mesh: flags.mesh.unwrap_or(self.mesh),
            publish_on: flags.publish_on.unwrap_or(self.publish_on),
            api: flags.api.unwrap_or(self.api),
            ..self
        }
    }

    /// Takes the listen address from `flags`, or else from its saved interface, if it has one.
    fn update_listen(&mut self, flags: &StartOptions) {
        if let Some(listen) = flags.listen {
            self.listen = listen;
            self.interfaces.listen.clone_from(&flags.interfaces.listen);
        } else if let Some(name) = &self.interfaces.listen {
            follow_interface(name, &mut self.listen);
        }
    }

    /// Takes the advertised address from `flags`. Otherwise, a saved one follows its interface, and
    /// the change of the listen port from `old_port`.
    fn update_advertise(&mut self, flags: &StartOptions, old_port: u16) {
        let port = self.listen.port();
        if flags.advertise.is_some() || flags.detects_advertise {
            self.advertise = flags
                .advertise
                .map(|(ip, explicit_port)| SocketAddr::new(ip, explicit_port.unwrap_or(port)));
            self.interfaces
                .advertise
                .clone_from(&flags.interfaces.advertise);
        } else if let Some(advertise) = &mut self.advertise {
            follow_port(advertise, old_port, port);
            if let Some(name) = &self.interfaces.advertise {
                follow_interface(name, advertise);
            }
        }
    }

    /// Returns each setting as the flag that would set it.
    pub(super) fn as_flags(&self) -> Vec<String> {
        let hostname = self.hostname.as_deref().unwrap_or(AUTO);
        let advertise = self
            .advertise
            .map_or(AUTO.to_owned(), |addr| addr.to_string());
        let engine = match &self.engine {
            Some(socket) => format!("unix://{}", socket.display()),
            None => "demo".to_owned(),
        };
        let dashboard = match self.dashboard {
            DashboardChoice::None => "none".to_owned(),
            DashboardChoice::Default => "default".to_owned(),
            DashboardChoice::On(addr) => addr.to_string(),
        };
        let certificate = match &self.dashboard_certificate {
            Some(files) => files.cert.display().to_string(),
            None => "none".to_owned(),
        };
        let mesh = match self.mesh {
            MeshChoice::Auto => "auto",
            MeshChoice::Kernel => "kernel",
            MeshChoice::Userspace => "userspace",
        };
        let api = self
            .api
            .map_or("none".to_owned(), |addr| format!("tcp://{addr}"));

        vec![
            format!("--hostname {hostname}"),
            format!("--listen-addr {}", self.listen),
            format!("--advertise-addr {advertise}"),
            format!("--publish-addr {}", self.publish_on),
            format!("--engine {engine}"),
            format!("--socket {}", self.socket.display()),
            format!("--dashboard {dashboard}"),
            format!("--dashboard-cert {certificate}"),
            format!("--mesh {mesh}"),
            format!("--api {api}"),
            format!("--standby={}", self.standby),
        ]
    }
}

/// Gives `addr` the current address of the interface `name`, if that has one.
fn follow_interface(name: &str, addr: &mut SocketAddr) {
    match parse_ip_and_port(name) {
        Ok((ip, _)) => addr.set_ip(ip),
        Err(error) => tracing::warn!(
            "cannot look up the interface {name}, so its previous address {} is kept: {error}",
            addr.ip()
        ),
    }
}

/// Moves an advertised address to the new listen port, unless a NAT gave it another port.
pub(crate) fn follow_port(advertise: &mut SocketAddr, old_port: u16, new_port: u16) {
    if advertise.port() == old_port {
        advertise.set_port(new_port);
    }
}

/// Reads the saved settings without locking the directory. Returns `None` if the file is missing or
/// not accessible.
pub(crate) fn read_settings(data_dir: &std::path::Path) -> anyhow::Result<Option<Settings>> {
    let path = data_dir.join(SETTINGS_FILE);
    let Ok(bytes) = std::fs::read(&path) else {
        return Ok(None);
    };

    parse_settings(&bytes)
        .map(Some)
        .with_context(|| format!("cannot use {}", path.display()))
}

pub(super) fn parse_settings(bytes: &[u8]) -> anyhow::Result<Settings> {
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
