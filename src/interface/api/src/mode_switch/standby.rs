//! The API of a node on [standby](super). It behaves like a Docker Engine outside a swarm.
//!
//! `swarm init` and `swarm join` are sent to the agent as a [`StandbyRequest`]. Requests that are
//! unrelated to swarms are forwarded to the local engine. A locked node behaves in the same way,
//! but accepts `swarm unlock` instead.

mod bootstrap;

pub use bootstrap::{BootstrapParams, SWARM_SUBNET_SIZE};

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
use bootstrap::{parse_init, parse_join};
use futures_util::StreamExt;
use peer_api_types::{
    self as api, EmptyResponse, ErrorCode, InitRequest, LocalNodeState, SwarmInfo,
};
use peer_crypto::{UnlockError, UnlockKey};
use peer_model::ids::NodeId;
use peer_model::trust::Role;
use peer_operations::engine_proxy::{ApiVersion, EngineProxy};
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

    let action = match routes::find(method.as_str(), &segments).standby {
        Standby::ForwardUnlessLocked if !switch.is_locked() => Standby::Forward,
        action => action,
    };
    let result = match (action, &switch.engine) {
        // The engine's response keeps its own server headers.
        (Standby::Forward, Some(engine)) => {
            return passthrough::forward(engine, request).await.into_response();
        }
        (Standby::Forward, None) => {
            request::discard(request.into_body()).await;
            match &segments[..] {
                // There is no cluster and no engine, so there are no events.
                ["events"] => Ok(empty_stream(switch.stop.clone())),
                _ => passthrough::without_engine(&method, &segments),
            }
        }
        (action, _) => perform(switch, action, &segments, request).await,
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

    // `member` returns the API of the cluster that was just created.
    let api = switch.member().ok_or_else(|| standby_error(NOT_IN_SWARM))?;
    // `None` writes the settings without a version check. The write also creates a join token for
    // each role, which Docker's clients expect.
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
