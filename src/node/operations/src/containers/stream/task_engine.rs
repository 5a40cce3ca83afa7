//! The HTTP server behind a container stream. It forwards permitted requests to the local engine.
//!
//! A *container stream* is a connection on which another node sends Docker API requests for the
//! containers of this node's tasks, as for `docker exec`.

use super::EngineConnection;
use crate::OperationError;
use crate::containers::client_processes;
use crate::containers::inspect::{InspectedContainer, RESPONSE_TIMEOUT, inspect};
use crate::containers::route::Route;
use crate::engine_proxy::{
    self, ApiVersion, EngineProxy, FetchError, Request, Response, UpgradeTracker, body, path,
};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::{Method, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use peer_api_types::{ErrorBody, ErrorCode};
use peer_model::engine::{ContainerOwner, LABEL_CLUSTER, LABEL_NODE, LABEL_TASK};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

const LOCAL_BUFFER_BYTES: usize = 64 * 1024;

/// The part of the local engine's API that concerns this node's tasks.
pub struct TaskEngine {
    engine: EngineProxy,
    owner: ContainerOwner,
}

/// The field of `GET /exec/{id}/json` that names the container.
#[derive(Deserialize)]
struct InspectedExec {
    #[serde(rename = "ContainerID")]
    container: String,
}

/// An element of `GET /containers/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedContainer {
    id: String,
    labels: Option<BTreeMap<String, String>>,
}

impl TaskEngine {
    /// Creates the API for the tasks of the node in `owner`, whose engine listens at `socket`.
    pub fn new(socket: PathBuf, owner: ContainerOwner, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            engine: EngineProxy::new(socket, stop),
            owner,
        })
    }

    /// Returns a connection within this process.
    pub fn connect(self: Arc<Self>) -> EngineConnection {
        let (client, server) = tokio::io::duplex(LOCAL_BUFFER_BYTES);
        peer_io_util::task::spawn(self.serve(Box::new(server)));
        Box::new(client)
    }

    /// Serves a connection until it has ended, also after an upgrade. Dropping the future closes
    /// it.
    pub(super) async fn serve(self: Arc<Self>, connection: EngineConnection) {
        let (upgrades, mut all_closed) = UpgradeTracker::new();
        let _close_upgrades = upgrades.cancel.clone().drop_guard();

        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let server = self.clone();
            let mut request = request.map(body::boxed);
            request.extensions_mut().insert(upgrades.clone());
            async move { Ok::<_, !>(server.respond(request).await) }
        });

        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(RESPONSE_TIMEOUT);
        let serving = builder.serve_connection(TokioIo::new(connection), service);
        if let Err(error) = serving.with_upgrades().await {
            tracing::debug!(%error, "container stream failed");
        }

        // Upgraded streams run in their own tasks. Each holds a clone of the tracker until it ends.
        all_closed.recv().await;
    }

    /// Forwards a request to the engine, if its route is listed and concerns one of this node's
    /// tasks.
    async fn respond(&self, request: Request) -> Response {
        let segments = path::segments(request.uri());
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        if let (&Method::DELETE, [client_processes::PATH, client]) =
            (request.method(), &segments[..])
        {
            return match self.end_processes(client).await {
                Ok(()) => Response::default(),
                Err(error) => error_response(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
            };
        }

        let Some(route) = Route::parse(request.method().as_str(), &segments) else {
            let message = "this route is not available to other nodes";
            return error_response(StatusCode::FORBIDDEN, message);
        };

        self.forward(route, request).await.unwrap_or_else(|error| {
            let status = match error {
                OperationError::Invalid(_) => StatusCode::BAD_REQUEST,
                OperationError::NotFound(_) => StatusCode::NOT_FOUND,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            error_response(status, &error.to_string())
        })
    }

    /// Ends the processes that `client` has started in this node's tasks.
    async fn end_processes(&self, client: &str) -> io::Result<()> {
        let listing = engine_proxy::empty_request(Method::GET, "/containers/json");
        let listed = self.engine.fetch_body(listing, RESPONSE_TIMEOUT).await;
        let running: Vec<ListedContainer> =
            serde_json::from_slice(&listed.map_err(io::Error::other)?)?;

        let mut ids = Vec::new();
        for ListedContainer { id, labels } in running {
            let labels = labels.unwrap_or_default();
            if self.has_own_labels(|key| labels.get(key).map(String::as_str)) {
                ids.push(id);
            }
        }
        if ids.is_empty() {
            return Ok(());
        }

        let client = client.to_owned();
        tokio::task::spawn_blocking(move || client_processes::end(&ids, &client)).await?
    }

    async fn forward(
        &self,
        route: Route<'_>,
        mut request: Request,
    ) -> Result<Response, OperationError> {
        match self.is_own_task(route).await {
            Ok(true) => {}
            Ok(false) | Err(FetchError::Status(StatusCode::NOT_FOUND)) => {
                return Err(route.not_found());
            }
            Err(error) => {
                return Err(OperationError::Unavailable(format!(
                    "on the task's node, {error}"
                )));
            }
        }

        let version = match path::version_prefix(request.uri()) {
            Some(requested) => Some(self.supported_version(requested).await),
            None => None,
        };
        route.rewrite(version, &mut request)?;
        self.engine.forward(request).await
    }

    /// Returns the closest API version that this engine accepts. The client has negotiated
    /// `requested` with another engine, which may be newer or older.
    async fn supported_version(&self, requested: ApiVersion) -> ApiVersion {
        let newest = EngineProxy::advertised_version(Some(&self.engine));
        if requested >= newest {
            return newest;
        }

        // The minimum is not cached, because an upgrade of the engine changes it.
        match self.engine.version().await {
            Ok(engine) => raise_to_minimum(requested, engine.min_api_version.as_deref()),
            Err(_) => requested,
        }
    }

    /// Returns whether the route's container has the labels of a task of this cluster and this
    /// node.
    async fn is_own_task(&self, route: Route<'_>) -> Result<bool, FetchError> {
        let mut id = route.reference.to_owned();
        if route.is_exec_instance() {
            id = inspect::<InspectedExec>(&self.engine, "exec", &id)
                .await?
                .container;
        }

        let container: InspectedContainer = inspect(&self.engine, "containers", &id).await?;
        Ok(self.has_own_labels(|key| container.label(key)))
    }

    fn has_own_labels<'a>(&self, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        label(LABEL_TASK).is_some()
            && label(LABEL_CLUSTER) == Some(&self.owner.cluster.to_string())
            && label(LABEL_NODE) == Some(&self.owner.node.to_string())
    }
}

/// Builds an error in the engine's format.
fn error_response(status: StatusCode, message: &str) -> Response {
    let error = ErrorBody::new(ErrorCode::from_status(status.as_u16()), message);
    let json = serde_json::to_string(&error).expect("an error has only string keys");

    let mut response = Response::new(body::full(json + "\n"));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Raises `requested` to the engine's `MinAPIVersion`, if the engine reports one.
fn raise_to_minimum(requested: ApiVersion, minimum: Option<&str>) -> ApiVersion {
    match minimum.and_then(ApiVersion::parse) {
        Some(minimum) => requested.max(minimum),
        None => requested,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_below_engine_minimum_is_raised() {
        let requested = ApiVersion::parse("1.41").unwrap();
        let raised = |minimum| raise_to_minimum(requested, minimum).to_string();

        assert_eq!(raised(Some("1.44")), "1.44");
        assert_eq!(raised(Some("1.24")), "1.41");
        assert_eq!(raised(None), "1.41");
    }
}
