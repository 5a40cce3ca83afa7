//! Parser for the bodies of `swarm init` and `swarm join`.

use crate::request::{self, ParsedRequest};
use crate::response::ApiError;
use crate::swarm_settings;
use peer_api_types::{self as api, ClusterNetworkSettings, InitRequest, JoinRequest, SwarmSpec};
use peer_model::networks::NetworkSettingsChange;
use peer_model::nodes::Availability;
use peer_transport::interface::parse_ip_and_port;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

const SWARM_PORT: u16 = 2377;
/// The mask length that the docker CLI sends by default.
pub const SWARM_SUBNET_SIZE: u8 = 24;
const MAX_REMOTES: usize = 16;

/// Parameters of `swarm init` or `swarm join`. Unset fields default to the agent's startup options.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BootstrapParams {
    /// The addresses to try and the join token. `None` creates a new cluster.
    pub join: Option<(Vec<String>, String)>,
    /// The address to listen on for other nodes.
    pub listen: Option<SocketAddr>,
    /// The address, and optionally the port, at which other nodes reach this node.
    pub advertise: Option<(IpAddr, Option<u16>)>,
    /// The node's initial availability.
    pub availability: Option<Availability>,
    /// The network settings of a new cluster.
    pub network: NetworkSettingsChange,
    /// Whether a new cluster has autolock on, so that a restarted node needs the unlock key.
    pub autolock: bool,
}

pub(super) fn parse_init(body: InitRequest) -> Result<(BootstrapParams, SwarmSpec), ApiError> {
    if body.force_new_cluster {
        return Err(ApiError::unsupported_field(
            "ForceNewCluster",
            "this node is not in a cluster; if a cluster has permanently lost a majority of its \
             voters, run `peer cluster recover` on one of its members",
        ));
    }

    let mut spec = body.spec.unwrap_or_default();
    spec.encryption_config.auto_lock_managers |= body.auto_lock_managers;
    let spec = swarm_settings::for_init(spec)?;

    let default_addr_pool = body.default_addr_pool.filter(|pools| !pools.is_empty());
    // Without a pool, Docker's default mask length does not override the agent's options.
    let subnet_size = match body.subnet_size {
        0 => None,
        size if size == u32::from(SWARM_SUBNET_SIZE) && default_addr_pool.is_none() => None,
        size => Some(size),
    };
    let network = NetworkSettingsChange::parse(&ClusterNetworkSettings {
        default_addr_pool,
        subnet_size,
        ..Default::default()
    })?;

    warn_about_data_path(body.data_path_addr.as_deref());
    let params = parse_params(
        body.listen_addr.as_deref(),
        body.advertise_addr.as_deref(),
        body.availability.as_ref().map(api::Availability::as_str),
    )?;

    let params = BootstrapParams {
        network,
        autolock: spec.encryption_config.auto_lock_managers,
        ..params
    };
    Ok((params, spec))
}

pub(super) fn parse_join(call: &ParsedRequest) -> Result<BootstrapParams, ApiError> {
    let body: JoinRequest = request::json(&call.body)?;
    let remotes = body.remote_addrs;
    let token = body.join_token.unwrap_or_default();

    if remotes.is_empty() || remotes.iter().any(|addr| addr.trim().is_empty()) {
        return Err(ApiError::invalid_field(
            "RemoteAddrs",
            "expected the address of a cluster node, as HOST or HOST:PORT",
        ));
    }
    if remotes.len() > MAX_REMOTES {
        return Err(ApiError::invalid_field(
            "RemoteAddrs",
            format!("{} addresses, at most {MAX_REMOTES}", remotes.len()),
        ));
    }

    // Never include the token in responses or logs.
    if token.starts_with("SWMTKN-") {
        return Err(ApiError::invalid(
            "invalid join token: this is a Docker Swarm token; run `docker swarm join-token \
             manager` or `peer token` on a node of the peer cluster to get its token",
        ));
    }
    if token.trim().is_empty() {
        return Err(ApiError::invalid("invalid join token: it is empty"));
    }

    warn_about_data_path(body.data_path_addr.as_deref());
    let params = parse_params(
        body.listen_addr.as_deref(),
        body.advertise_addr.as_deref(),
        body.availability.as_ref().map(api::Availability::as_str),
    )?;
    Ok(BootstrapParams {
        join: Some((remotes, token.trim().to_owned())),
        ..params
    })
}

fn warn_about_data_path(addr: Option<&str>) {
    if addr.is_some_and(|addr| !addr.is_empty()) {
        tracing::warn!(
            "--data-path-addr has no effect: all traffic between nodes uses --advertise-addr"
        );
    }
}

/// Parses the parameters that `swarm init` and `swarm join` share. An empty one counts as unset.
fn parse_params(
    listen: Option<&str>,
    advertise: Option<&str>,
    availability: Option<&str>,
) -> Result<BootstrapParams, ApiError> {
    // The docker CLI always sends Swarm's default address, so treat that value as unset.
    let swarm_default = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), SWARM_PORT);
    let mut listen = match listen.filter(|text| !text.is_empty()) {
        Some(text) => Some(listen_addr(text)?).filter(|addr| *addr != swarm_default),
        None => None,
    };

    let advertise = advertise
        .filter(|text| !text.is_empty())
        .map(advertise_addr)
        .transpose()?;

    // As in Swarm, listen on the advertised port unless a listen address is given.
    if listen.is_none()
        && let Some((_, Some(port))) = advertise
    {
        listen = Some(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port));
    }

    let availability = match availability.filter(|text| !text.is_empty()) {
        Some(text) => Some(text.to_ascii_lowercase().parse()?),
        None => None,
    };

    Ok(BootstrapParams {
        join: None,
        listen,
        advertise,
        availability,
        ..BootstrapParams::default()
    })
}

/// Parses `:PORT`, or an IP address or an interface name with an optional port.
fn listen_addr(text: &str) -> Result<SocketAddr, ApiError> {
    let bare_port = text.strip_prefix(':').and_then(|port| port.parse().ok());
    let addr = match bare_port {
        Some(port) => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port),
        None => {
            let (ip, port) = parse_ip_and_port(text)
                .map_err(|reason| invalid_addr("listen", text, &reason.to_string()))?;
            SocketAddr::new(ip, port.unwrap_or(SWARM_PORT))
        }
    };

    if addr.port() == 0 {
        return Err(invalid_addr("listen", text, "the port cannot be 0"));
    }
    Ok(addr)
}

fn advertise_addr(text: &str) -> Result<(IpAddr, Option<u16>), ApiError> {
    let (ip, port) = parse_ip_and_port(text)
        .map_err(|reason| invalid_addr("advertise", text, &reason.to_string()))?;

    if ip.is_unspecified() || ip.is_multicast() || port == Some(0) {
        return Err(ApiError::invalid(
            "advertise address must be a non-zero IP address or network interface (with optional \
             port number)",
        ));
    }
    Ok((ip, port))
}

fn invalid_addr(kind: &str, text: &str, reason: &str) -> ApiError {
    ApiError::invalid(format!("invalid {kind} address {text:?}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_defaults_are_treated_as_unset() {
        assert_eq!(
            parse_params(Some("0.0.0.0:2377"), Some(""), Some("")).unwrap(),
            BootstrapParams::default()
        );
        let params = parse_params(Some("0.0.0.0:2377"), Some("10.0.0.5"), Some("Drain")).unwrap();
        assert_eq!(
            (params.listen, params.advertise),
            (None, Some(("10.0.0.5".parse().unwrap(), None)))
        );
        assert_eq!(params.availability, Some(Availability::Drain));
        let params = parse_params(Some("0.0.0.0:2377"), Some("10.0.0.5:2377"), None).unwrap();
        assert_eq!(
            params.listen,
            Some("0.0.0.0:2377".parse().unwrap()),
            "joining nodes connect to the advertised port"
        );
        assert_eq!(
            parse_params(Some("10.0.0.5"), None, None).unwrap().listen,
            Some("10.0.0.5:2377".parse().unwrap())
        );
        assert_eq!(
            parse_params(Some(":7400"), None, None).unwrap().listen,
            Some("0.0.0.0:7400".parse().unwrap())
        );
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for (listen, advertise) in [
            ("x", ""),
            ("1.2.3.4:0", ""),
            ("", "nosuch0"),
            ("", "0.0.0.0"),
            ("", "::"),
            ("", "1.2.3.4:0"),
        ] {
            assert!(
                parse_params(Some(listen), Some(advertise), None).is_err(),
                "{listen} {advertise}"
            );
        }
        assert!(parse_params(None, None, Some("sleepy")).is_err());
    }

    #[test]
    fn interface_name_resolves_to_address() {
        let params = parse_params(Some("lo:7400"), Some("lo"), None).unwrap();
        assert_eq!(params.listen, Some("127.0.0.1:7400".parse().unwrap()));
        assert_eq!(params.advertise, Some(("127.0.0.1".parse().unwrap(), None)));
    }
}
