//! The API of a node on standby, which behaves like a Docker Engine outside a swarm.
//!
//! `swarm init` and `swarm join` are sent to the agent as a [`StandbyRequest`]. Requests that are
//! unrelated to swarms are forwarded to the local engine. A locked node behaves in the same way,
//! but accepts `swarm unlock` instead.

use super::ModeSwitch;
use crate::handlers::trust::autolock;
use crate::handlers::{swarm, system};
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::routes::{self, Standby};
use crate::{passthrough, router, swarm_settings};
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use peer_api_types::{
    self as api, ClusterNetworkSettings, EmptyResponse, ErrorCode, InitRequest, JoinRequest,
    LocalNodeState, SwarmInfo, SwarmSpec,
};
use peer_crypto::{UnlockError, UnlockKey};
use peer_model::ids::NodeId;
use peer_model::networks::NetworkSettingsChange;
use peer_model::nodes::Availability;
use peer_model::trust::Role;
use peer_operations::engine_proxy::{ApiVersion, EngineProxy};
use peer_transport::interface::parse_ip_and_port;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// Docker's exact text. Scripts match on it.
const NOT_A_MANAGER: &str = "This node is not a swarm manager. Use \"docker swarm init\" or \
    \"docker swarm join\" to connect this node to swarm and try again.";
const NOT_IN_SWARM: &str = "This node is not part of a swarm";
const ON_STANDBY: &str = "this node is on standby: it is in no cluster; create one with `docker \
    swarm init`, or join one with `docker swarm join --token TOKEN HOST` (run `peer token` on a \
    member to get the token)";
/// Docker's exact text.
const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please \
    use \"docker swarm unlock\" to unlock it.";
const LOCKED_LEAVE: &str = "Swarm is encrypted and locked. Please unlock it first. If the key is \
    lost, remove this node with `docker node rm` on another node, stop its agent and delete its \
    data directory.";
const SWARM_PORT: u16 = 2377;
/// The mask length that the docker CLI sends by default.
pub const SWARM_SUBNET_SIZE: u8 = 24;
const MAX_REMOTES: usize = 16;

/// A request from the standby API to the agent.
pub struct StandbyRequest {
    /// The operation to perform.
    pub command: StandbyCommand,
    /// Receives the node id on success, or an error that is sent to the client.
    pub reply: oneshot::Sender<anyhow::Result<NodeId>>,
}

/// An operation that a node on standby accepts.
pub enum StandbyCommand {
    /// Create or join a cluster.
    InitOrJoin(BootstrapParams),
    /// Start the agent of a locked node.
    Unlock(UnlockKey),
    /// Stop the agent.
    Stop,
}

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
    /// Whether a new cluster has autolock on.
    pub autolock: bool,
}

/// Handles one request on a node on standby.
pub async fn handle_request(switch: &ModeSwitch, request: Request) -> Response {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();

    let response = respond(switch, request).await;

    tracing::debug!(%method, path, status = response.status().as_u16(), "api, on standby");
    response
}

/// Passes a request to the agent's handlers, or to the local engine.
async fn respond(switch: &ModeSwitch, request: Request) -> Response {
    let method = request.method().clone();
    let segments = request::segments(request.uri());
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();

    let action = routes::find(method.as_str(), &segments).standby;
    let result = if action != Standby::Forward {
        perform(switch, action, &segments, request).await
    } else if let Some(engine) = &switch.engine {
        return passthrough::forward(engine, request).await.into_response();
    } else {
        request::discard(request.into_body()).await;
        match &segments[..] {
            // There is no cluster and no engine, so there are no events.
            ["events"] => Ok(empty_stream(switch.stop.clone())),
            _ => passthrough::without_engine(&method, &segments),
        }
    };

    let mut response = result.into_response();
    response::add_server_headers(
        api_version(switch),
        &switch.agent_version,
        response.headers_mut(),
    );
    response
}

/// Returns a response that stays open and empty until `stop` is cancelled.
fn empty_stream(stop: CancellationToken) -> Response {
    let never = futures_util::stream::pending::<Result<axum::body::Bytes, !>>();
    Response::new(Body::from_stream(never.take_until(stop.cancelled_owned())))
}

fn api_version(switch: &ModeSwitch) -> ApiVersion {
    EngineProxy::advertised_version(switch.engine.as_ref())
}

/// Handles a request that is not for the engine.
async fn perform(
    switch: &ModeSwitch,
    action: Standby,
    segments: &[&str],
    request: Request,
) -> ApiResult {
    let call = ParsedRequest::read(request).await?;
    router::check_version(&call, api_version(switch))?;

    let is_locked = switch.is_locked();
    let state = if is_locked {
        LocalNodeState::Locked
    } else {
        LocalNodeState::Inactive
    };

    match action {
        Standby::Ping => {
            let swarm = if is_locked { "locked" } else { "inactive" };
            system::ping(switch.engine.as_ref(), swarm).await
        }
        Standby::Version => {
            system::version(switch.engine.as_ref(), &switch.agent_version, || {
                api_version(switch)
            })
            .await
        }
        Standby::Info => info(switch, state).await,
        Standby::Unlock if is_locked => unlock(switch, &call).await,
        Standby::Init | Standby::Join if is_locked => {
            Err(ApiError::unavailable(swarm::ALREADY_MEMBER))
        }
        Standby::Leave if is_locked => Err(locked_error(LOCKED_LEAVE)),
        Standby::Init => init(switch, &call).await,
        Standby::Join => {
            init_or_join(switch, parse_join(&call)?).await?;
            response::ok(&EmptyResponse {})
        }
        Standby::Leave => Err(standby_error(NOT_IN_SWARM)),
        Standby::Stop => {
            send_command(switch, StandbyCommand::Stop)
                .await?
                .map_err(|error| ApiError::unavailable(format!("{error:#}")))?;
            response::ok(&EmptyResponse {})
        }
        _ if is_locked => Err(locked_error(LOCKED)),
        // Only Docker's own routes need Docker's text.
        _ if segments.first() == Some(&"peer") => Err(standby_error(ON_STANDBY)),
        _ => Err(standby_error(NOT_A_MANAGER)),
    }
}

fn standby_error(message: &str) -> ApiError {
    ApiError::unavailable(message).with_code(ErrorCode::Standby)
}

fn locked_error(message: &str) -> ApiError {
    ApiError::unavailable(message).with_code(ErrorCode::Locked)
}

async fn unlock(switch: &ModeSwitch, call: &ParsedRequest) -> ApiResult {
    let body: api::UnlockRequest = request::json(&call.body)?;
    let key =
        UnlockKey::parse(&body.unlock_key).map_err(|error| ApiError::invalid(error.to_string()))?;

    match send_command(switch, StandbyCommand::Unlock(key)).await {
        Ok(Ok(_)) => response::ok(&EmptyResponse {}),
        Ok(Err(error)) if error.is::<UnlockError>() => Err(ApiError::invalid(error.to_string())),
        Ok(Err(error)) => Err(ApiError::unavailable(format!("{error:#}"))),
        // Another request has unlocked the node first.
        Err(_) if switch.member().is_some() => Err(autolock::not_locked()),
        Err(error) => Err(error),
    }
}

async fn info(switch: &ModeSwitch, local_node_state: LocalNodeState) -> ApiResult {
    let swarm = SwarmInfo {
        local_node_state,
        ..SwarmInfo::default()
    };
    system::info_response(switch.engine.as_ref(), swarm, &[], || {
        system::agent_only_info(&switch.hostname, &switch.agent_version)
    })
    .await
}

async fn init_or_join(switch: &ModeSwitch, params: BootstrapParams) -> Result<NodeId, ApiError> {
    match send_command(switch, StandbyCommand::InitOrJoin(params)).await? {
        Ok(node) => Ok(node),
        Err(error) => Err(ApiError::invalid(format!("{error:#}"))),
    }
}

/// Sends a command to the agent. The outer error means that the agent did not take it, and the
/// inner one that it failed.
async fn send_command(
    switch: &ModeSwitch,
    command: StandbyCommand,
) -> Result<anyhow::Result<NodeId>, ApiError> {
    let (reply, receiver) = oneshot::channel();
    let queued = switch.requests.try_send(StandbyRequest { command, reply });
    if queued.is_err() {
        return Err(ApiError::unavailable(
            "this node is about to become part of a swarm: try again in a moment",
        ));
    }

    // The sender is dropped if another init or join succeeded first, or the agent is stopping.
    receiver
        .await
        .map_err(|_| ApiError::unavailable(swarm::ALREADY_MEMBER))
}

/// Creates a cluster and then stores its settings, as Docker does. The response has no place for
/// warnings, so they go to the log, and `GET /info` repeats them.
async fn init(switch: &ModeSwitch, call: &ParsedRequest) -> ApiResult {
    let body: InitRequest = request::json(&call.body)?;
    let port = body.data_path_port;
    let (params, spec) = parse_init(body)?;
    let node = init_or_join(switch, params).await?;

    // Docker's clients expect both standing tokens.
    let api = switch.member().ok_or_else(|| standby_error(NOT_IN_SWARM))?;
    let write = swarm_settings::write(&spec, port, None, [Role::Full, Role::Worker].into());
    api.agent.request(write).await.map_err(|error| {
        ApiError::unavailable(format!(
            "the cluster was created with the default settings and without join tokens: {error}; \
             run `docker swarm update` and `docker swarm join-token --rotate`"
        ))
    })?;

    for warning in swarm_settings::warnings(&spec, port) {
        tracing::warn!("{}", warning.message);
    }

    response::ok(&node.to_string())
}

fn parse_init(body: InitRequest) -> Result<(BootstrapParams, SwarmSpec), ApiError> {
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

fn parse_join(call: &ParsedRequest) -> Result<BootstrapParams, ApiError> {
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

    if let (None, Some((_, Some(port)))) = (listen, advertise) {
        // As in Swarm, listen on the advertised port unless a listen address is given.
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
