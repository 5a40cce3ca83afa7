//! Serves the tasks whose mounted Docker socket is read-only.
//!
//! The engine driver owns each container's socket and passes the accepted connections on.

use crate::caller::Caller;
use crate::http_server::{self, WriteTimeout};
use crate::{Api, router};
use axum::body::Body;
use axum::extract::{ConnectInfo, State};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use peer_engine::docker::TaskConnection;
use peer_io_util::task;
use peer_model::audit::Actor;
use peer_model::trust::access::ClientRole;
use peer_model::trust::grant::Grant;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Serves `connections` with the permissions of [`ClientRole::Read`] until the API stops.
pub async fn serve(api: Arc<Api>, mut connections: mpsc::Receiver<TaskConnection>) {
    while let Some(Some(connection)) = api.stop.run_until_cancelled(connections.recv()).await {
        let serving = serve_connection(api.clone(), connection);
        task::spawn(api.stop.clone().run_until_cancelled_owned(serving));
    }
}

async fn serve_connection(api: Arc<Api>, connection: TaskConnection) {
    // The permit counts this connection against the container's limit until it ends.
    let TaskConnection {
        container,
        stream,
        permit: _permit,
    } = connection;

    let actor = Actor {
        client: format!("task {container}"),
        source: "read-only socket".to_owned(),
    };
    let caller = Caller {
        actor,
        grant: Grant::of_role(ClientRole::Read),
        relay: None,
        certificate: None,
    };

    let service = service_fn(|request: hyper::Request<Incoming>| {
        let api = api.clone();
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(ConnectInfo(caller.clone()));
        async move { Ok::<_, !>(router::handle_request(State(api), request).await) }
    });

    // Client disconnects are normal and are not logged.
    let _ = http_server::builder()
        .serve_connection(TokioIo::new(WriteTimeout::new(stream)), service)
        .await;
}
