//! Parsers for the values of single flags of `peer start`. Each error names its flag.

use peer_agent::{DashboardChoice, EngineChoice, MeshChoice};
use peer_cli::{CliError, parse_socket_path};
use peer_model::nodes::Availability;
use peer_transport::interface::parse_ip_and_port;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

const DEFAULT_PORT: u16 = 7373;
const DEFAULT_API_PORT: u16 = 2376;

/// The kernel's limit on the length of a unix socket path, in bytes.
const MAX_SOCKET_PATH: usize = 107;

/// Parses the value of an optional flag.
pub(super) fn parse_if_given<T>(
    value: &Option<String>,
    parse: impl FnOnce(&str) -> Result<T, CliError>,
) -> Result<Option<T>, CliError> {
    value.as_deref().map(parse).transpose()
}

pub(super) fn invalid_value(flag: &str, value: impl Display, reason: impl Display) -> CliError {
    CliError::usage(format!("{flag} {value}: {reason}"))
}

pub(super) fn absolute(flag: &str, path: &Path) -> Result<PathBuf, CliError> {
    if path.as_os_str().is_empty() {
        return Err(CliError::usage(format!("{flag}: the path is empty")));
    }

    std::path::absolute(path).map_err(|error| invalid_value(flag, path.display(), error))
}

pub(super) fn socket_path(text: &str) -> Result<PathBuf, CliError> {
    if text.contains("://") {
        return parse_socket_path("--socket", text)
            .map_err(|_| invalid_value("--socket", text, "expected the path of a unix socket"));
    }

    absolute("--socket", Path::new(text))
}

pub(super) fn check_socket(socket: &Path) -> Result<(), CliError> {
    if socket.as_os_str().len() <= MAX_SOCKET_PATH {
        return Ok(());
    }

    Err(invalid_value(
        "--socket",
        socket.display(),
        format!("the path exceeds the system limit of {MAX_SOCKET_PATH} bytes"),
    ))
}

pub(super) fn parse_availability(text: &str) -> Result<Availability, CliError> {
    text.parse()
        .map_err(|reason| invalid_value("--availability", text, reason))
}

pub(super) fn parse_publish_addr(text: &str) -> Result<IpAddr, CliError> {
    text.trim_start_matches('[')
        .trim_end_matches(']')
        .parse()
        .map_err(|_| invalid_value("--publish-addr", text, "expected an IP address"))
}

pub(super) fn parse_listen_addr(text: &str) -> Result<SocketAddr, CliError> {
    parse_address("--listen-addr", text, DEFAULT_PORT)
}

/// Parses `IP[:PORT]`, `INTERFACE[:PORT]` or `:PORT`.
pub(super) fn parse_address(
    flag: &str,
    text: &str,
    default_port: u16,
) -> Result<SocketAddr, CliError> {
    let (ip, port) = parse_flag_address(flag, text)?;
    Ok(SocketAddr::new(ip, port.unwrap_or(default_port)))
}

/// Like [`parse_address`], but an omitted port stays `None`.
fn parse_flag_address(flag: &str, text: &str) -> Result<(IpAddr, Option<u16>), CliError> {
    // An IPv6 address such as `::1` starts with a colon too.
    if let Some(port) = text.strip_prefix(':')
        && text.parse::<IpAddr>().is_err()
    {
        let port = parse_port(port).ok_or_else(|| invalid_value(flag, text, "expected IP:PORT"))?;
        return Ok((Ipv4Addr::UNSPECIFIED.into(), Some(port)));
    }

    match parse_ip_and_port(text).map_err(|reason| invalid_value(flag, text, reason))? {
        (_, Some(0)) => Err(invalid_value(flag, text, "the port cannot be 0")),
        parsed => Ok(parsed),
    }
}

/// Returns the interface in `INTERFACE[:PORT]`, or `None` for the other forms of an address.
pub(super) fn interface_name(text: &str) -> Option<String> {
    if text.starts_with([':', '[']) || text.parse::<IpAddr>().is_ok() {
        return None;
    }

    let name = text.rsplit_once(':').map_or(text, |(name, _)| name);
    name.parse::<IpAddr>().is_err().then(|| name.to_owned())
}

/// Parses a port from 1 to 65535.
pub(super) fn parse_port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}

/// Parses the value of `--dashboard`.
pub fn parse_dashboard(text: &str) -> Result<DashboardChoice, CliError> {
    if text == "none" {
        return Ok(DashboardChoice::None);
    }
    parse_address("--dashboard", text, DEFAULT_PORT).map(DashboardChoice::On)
}

pub(super) fn parse_mesh(text: &str) -> Result<MeshChoice, CliError> {
    match text {
        "auto" => Ok(MeshChoice::Auto),
        "kernel" => Ok(MeshChoice::Kernel),
        "userspace" => Ok(MeshChoice::Userspace),
        _ => Err(invalid_value(
            "--mesh",
            text,
            "expected auto, kernel or userspace",
        )),
    }
}

/// Parses `--api`. The value `none` turns the TCP listener off, and returns `None`.
pub(super) fn parse_api(text: &str) -> Result<Option<SocketAddr>, CliError> {
    match text.strip_prefix("tcp://") {
        Some(text) => parse_address("--api", text, DEFAULT_API_PORT).map(Some),
        None if text == "none" => Ok(None),
        None => Err(invalid_value(
            "--api",
            text,
            "expected tcp://IP[:PORT], or none",
        )),
    }
}

/// Parses `--advertise-addr`. Without a port, the agent advertises the port that it listens on.
pub(super) fn parse_advertise_addr(text: &str) -> Result<(IpAddr, Option<u16>), CliError> {
    let (ip, port) = parse_flag_address("--advertise-addr", text)?;
    if ip.is_unspecified() || ip.is_multicast() {
        return Err(invalid_value(
            "--advertise-addr",
            text,
            "other nodes cannot reach this address: expected a unicast address of this machine",
        ));
    }

    Ok((ip, port))
}

pub(super) fn is_hostname_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._".contains(c)
}

pub(super) fn parse_engine(text: &str) -> Result<EngineChoice, CliError> {
    match text.strip_prefix("unix://").unwrap_or(text) {
        "demo" => Ok(EngineChoice::Demo),
        path if path.starts_with('/') => Ok(EngineChoice::Docker(PathBuf::from(path))),
        _ => Err(invalid_value(
            "--engine",
            text,
            "expected demo or the socket of a local Docker Engine, such as \
             unix:///var/run/docker.sock",
        )),
    }
}

pub(super) fn parse_hostname(text: &str) -> Result<String, CliError> {
    let has_valid_length = (1..=253).contains(&text.len());
    let has_valid_chars = text.chars().all(is_hostname_char) && !text.starts_with(['-', '.']);
    if has_valid_length && has_valid_chars {
        return Ok(text.to_owned());
    }

    Err(invalid_value(
        "--hostname",
        text,
        "expected at most 253 letters, digits, hyphens, dots and underscores",
    ))
}
