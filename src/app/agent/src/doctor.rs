//! The checks of `peer doctor` on a machine whose agent does not serve them.

use crate::options::{DEFAULT_ENGINE, DEFAULT_LISTEN, read_settings};
use crate::{AgentConfig, MeshChoice};
use peer_identity::{DataDir, DataDirError};
use peer_operations::doctor::{Check, Finding, Machine};
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;

/// Describes what a running agent, which advertises `addr`, needs from its machine.
pub(crate) fn machine(config: &AgentConfig, addr: SocketAddr) -> Machine {
    Machine {
        data_dir: config.data_dir.clone(),
        engine: config.api_config().engine,
        addr: SocketAddr::new(addr.ip(), config.listen.port()),
        wants_kernel_mesh: config.mesh != MeshChoice::Userspace,
    }
}

/// Checks this machine for an agent with the options that are saved in `data_dir`, or with the
/// defaults. It neither creates nor locks the directory.
///
/// `engine` overrides the socket of the engine. With `is_port_unused`, the caller knows that its
/// agent has not opened the UDP port, so any other use of the port is a finding.
pub async fn check_machine(
    data_dir: PathBuf,
    engine: Option<PathBuf>,
    is_port_unused: bool,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Err(error) = DataDir::verify(&data_dir)
        && let Some(finding) = data_dir_finding(error)
    {
        findings.push(finding);
    }

    let settings = match read_settings(&data_dir) {
        Ok(settings) => settings,
        Err(error) => {
            let fix = "delete the file, and pass all options to `peer start` again";
            findings.push(Finding::error(Check::Agent, format!("{error:#}"), fix));
            None
        }
    };
    let settings = settings.as_ref();

    let listen = settings.map_or(DEFAULT_LISTEN, |settings| settings.listen);
    if is_port_unused && let Some(finding) = check_port(listen) {
        findings.push(finding);
    }

    let advertise = settings
        .and_then(|settings| settings.advertise)
        .unwrap_or(listen);
    let mesh = settings.map(|settings| settings.mesh);
    let saved_engine = match settings {
        Some(settings) => settings.engine.clone(),
        None => Some(DEFAULT_ENGINE.into()),
    };
    let machine = Machine {
        data_dir,
        addr: SocketAddr::new(advertise.ip(), listen.port()),
        wants_kernel_mesh: mesh != Some(MeshChoice::Userspace),
        engine: engine.or(saved_engine),
    };
    findings.extend(machine.check().await);
    findings
}

fn data_dir_finding(error: DataDirError) -> Option<Finding> {
    let (problem, fix) = match &error {
        // Locked keys are normal with autolock.
        DataDirError::Locked { .. } => return None,
        DataDirError::Left { marker } => (
            "this node has left its cluster or was removed, so the agent refuses to start"
                .to_owned(),
            format!(
                "to create or join a cluster, check /etc/peer/peer.env and run `rm {}`",
                marker.display()
            ),
        ),
        DataDirError::Io { .. } => (
            format!("cannot read the data directory: {error}"),
            "run `sudo peer doctor`".to_owned(),
        ),
        DataDirError::NewerVersion { .. } => (
            error.to_string(),
            "install the latest release of peer".to_owned(),
        ),
        _ => (
            error.to_string(),
            "run `peer node rm NODE` on another node, empty the data directory, and join the \
             cluster again"
                .to_owned(),
        ),
    };

    Some(Finding::error(Check::Agent, problem, fix))
}

/// Returns a finding if the UDP address cannot be bound.
fn check_port(listen: SocketAddr) -> Option<Finding> {
    let Err(error) = UdpSocket::bind(listen) else {
        return None;
    };

    let port = listen.port();
    let fix = match error.kind() {
        ErrorKind::AddrInUse => format!(
            "find the process that uses it with `ss -ulpn 'sport = :{port}'`, or choose another \
             port with `peer start --listen-addr`"
        ),
        _ => "choose an address of this machine with `peer start --listen-addr`".to_owned(),
    };

    Some(Finding::error(
        Check::Ports,
        format!("the agent cannot listen on UDP address {listen}: {error}"),
        fix,
    ))
}
