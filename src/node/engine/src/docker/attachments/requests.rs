//! Guards that report a network as in use before any container runs on it.
//!
//! A request makes the leader allocate this node's addresses on the network. A claim keeps the
//! leader from removing the network while a container starts.

use crate::docker::DockerEngine;
use peer_model::ids::ObjectId;
use std::time::Duration;

/// How long a request lasts after it is dropped. The container's own event arrives in this time,
/// and a series of short-lived containers can reuse the bridge.
pub(super) const REQUEST_LINGER: Duration = Duration::from_secs(5);

/// Marks a network as in use on this node, until shortly after this value is dropped.
pub struct NetworkRequest {
    engine: DockerEngine,
    network: ObjectId,
}

impl NetworkRequest {
    pub(in crate::docker) fn new(engine: DockerEngine, network: ObjectId) -> Self {
        engine
            .inner
            .requests
            .send_modify(|requests| requests.push(network));
        Self { engine, network }
    }
}

impl Drop for NetworkRequest {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };

        let engine = self.engine.clone();
        let network = self.network;
        runtime.spawn(async move {
            tokio::time::sleep(REQUEST_LINGER).await;
            engine.inner.requests.send_modify(|requests| {
                if let Some(index) = requests.iter().position(|requested| *requested == network) {
                    requests.swap_remove(index);
                }
            });
        });
    }
}

/// Reports that a container is starting on a network, until this value is dropped. The leader then
/// refuses to remove the network.
pub struct NetworkClaim {
    engine: DockerEngine,
    network: ObjectId,
}

impl NetworkClaim {
    pub(in crate::docker) fn new(engine: DockerEngine, network: ObjectId) -> Self {
        let claims = &engine.inner.claims;
        claims.send_modify(|claims| claims.push(network));
        Self { engine, network }
    }
}

impl Drop for NetworkClaim {
    fn drop(&mut self) {
        self.engine.inner.claims.send_modify(|claims| {
            if let Some(index) = claims.iter().position(|claimed| *claimed == self.network) {
                claims.swap_remove(index);
            }
        });
    }
}
