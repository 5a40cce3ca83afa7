//! Serves the requests of one authenticated client of the TCP API.
//!
//! The client's grant is read again for each request. The connection is closed once the client's
//! certificate is revoked or this node becomes a worker.

use super::Source;
use crate::caller::Caller;
use crate::handlers::trust::clients;
use crate::http_server::{self, WriteTimeout};
use crate::response::ApiError;
use crate::{Api, access, router};
use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use peer_model::audit::Actor;
use peer_model::trust::access::ClientIdentity;
use peer_model::trust::grant::Grant;
use peer_operations::engine_proxy::UpgradeTracker;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Serves one client until the connection and its upgraded streams have ended, its certificate is
/// revoked or this node is demoted.
pub(crate) async fn serve_client<S>(
    api: Arc<Api>,
    stream: S,
    client: ClientIdentity,
    source: Source,
    check_interval: Duration,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let client = Arc::new(client);
    let (upgrades, mut all_closed) = UpgradeTracker::new();
    let _cancel_upgrades = upgrades.cancel.clone().drop_guard();

    let context = ClientContext {
        api: api.clone(),
        client: client.clone(),
        source,
        upgrades,
    };
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        let responding = context.clone().respond(request.map(Body::new));
        async move { Ok::<_, !>(responding.await) }
    });

    let serving = async {
        if let Err(error) = http_server::builder()
            .serve_connection(TokioIo::new(WriteTimeout::new(stream)), service)
            .with_upgrades()
            .await
        {
            tracing::debug!(client = client.name, %error, "API connection failed");
        }

        // Upgraded streams run in their own tasks. Each holds a clone of the tracker until it ends.
        all_closed.recv().await;
    };

    tokio::select! {
        () = serving => {}
        reason = wait_for_loss_of_access(&api, &client, check_interval) => {
            tracing::warn!(client = client.name, "closed an API connection: {reason}");
        }
    }
}

/// What the requests of one authenticated connection share.
#[derive(Clone)]
struct ClientContext {
    api: Arc<Api>,
    client: Arc<ClientIdentity>,
    source: Source,
    upgrades: UpgradeTracker,
}

impl ClientContext {
    /// Routes one request, with the grant that the client has at this moment.
    async fn respond(self, mut request: Request) -> Response {
        let grant = match current_grant(&self.api, &self.client).await {
            Ok(grant) => grant,
            Err(error) => return error.into_response(),
        };

        let caller = Caller {
            actor: Actor {
                client: self.client.name.clone(),
                source: self.source.to_string(),
            },
            grant,
            relay: self.source.relay,
            certificate: Some(self.client),
        };
        request.extensions_mut().insert(self.upgrades);
        request.extensions_mut().insert(ConnectInfo(caller));

        router::handle_request(State(self.api), request).await
    }
}

/// Returns the client's current grant. A node that was demoted serves no client itself.
async fn current_grant(api: &Api, client: &ClientIdentity) -> Result<Grant, ApiError> {
    if api.agent.is_worker() {
        Err(access::not_a_manager())
    } else {
        clients::grant_of(api, client).await
    }
}

/// Returns the reason once this node may no longer serve the client.
async fn wait_for_loss_of_access(
    api: &Api,
    client: &ClientIdentity,
    check_interval: Duration,
) -> &'static str {
    loop {
        tokio::time::sleep(check_interval).await;

        if api.agent.is_worker() {
            return "this node is now a worker";
        }

        // Any other error is a failure of this node, and not a decision about the client.
        let grant = clients::grant_of(api, client).await;
        if grant.is_err_and(|error| error.status == StatusCode::FORBIDDEN) {
            return "the client certificate was revoked or has expired";
        }
    }
}
