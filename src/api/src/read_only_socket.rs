//! Serves the tasks whose mounted Docker socket is read-only.
//!
//! The engine driver owns each container's socket and passes the accepted connections on.

use crate::caller::Caller;
use crate::{Api, router};
use axum::body::Body;
use axum::extract::{ConnectInfo, State};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use peer_engine::docker::TaskConnection;
use peer_model::access::ClientRole;
use peer_model::audit::Actor;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Serves `connections` with the permissions of [`ClientRole::Read`] until the API stops.
pub async fn serve(api: Arc<Api>, mut connections: mpsc::Receiver<TaskConnection>) {
    while let Some(Some(connection)) = api.stop.run_until_cancelled(connections.recv()).await {
        tokio::spawn(
            api.stop
                .clone()
                .run_until_cancelled_owned(serve_connection(api.clone(), connection)),
        );
    }
}

async fn serve_connection(
    api: Arc<Api>,
    TaskConnection {
        container,
        stream,
        permit: _permit,
    }: TaskConnection,
) {
    let actor = Actor {
        client: format!("task {container}"),
        source: "read-only socket".to_owned(),
    };
    let caller = Caller {
        actor,
        role: ClientRole::Read,
        relay: None,
    };
    let service = service_fn(|request: hyper::Request<Incoming>| {
        let (api, mut request) = (api.clone(), request.map(Body::new));
        request.extensions_mut().insert(ConnectInfo(caller.clone()));
        async move { Ok::<_, Infallible>(router::handle_request(State(api), request).await) }
    });
    // Client disconnects are normal and are not logged.
    let _ = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await;
}
