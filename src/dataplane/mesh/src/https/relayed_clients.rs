//! The connections that workers relay to this node, so that a worker can have them closed.
//!
//! A worker cannot see where a request ends, and cannot send `Connection: close` or `GOAWAY`.
//!
//! Invariant: a worker can close only the connections that it relays itself.

use super::proxy_header::ClientAddresses;
use parking_lot::{Mutex, MutexGuard};
use peer_model::ids::NodeId;
use std::collections::BTreeMap;
use tokio_util::sync::CancellationToken;

/// Identifies a relayed connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RelayKey {
    /// The node that the transport has authenticated.
    worker: NodeId,
    /// The addresses that the worker reports.
    client: ClientAddresses,
}

/// For each connection, the token that closes it between requests.
type StopTokens = BTreeMap<RelayKey, CancellationToken>;

/// The relayed connections that are open.
#[derive(Default)]
pub struct RelayedClients(Mutex<StopTokens>);

/// Keeps a connection in [`RelayedClients`] until it is dropped.
pub struct Registration<'a> {
    clients: &'a RelayedClients,
    key: RelayKey,
    stop: CancellationToken,
}

impl RelayedClients {
    fn lock(&self) -> MutexGuard<'_, StopTokens> {
        self.0.lock()
    }

    /// Makes [`Self::close`] cancel `stop`.
    pub fn register(
        &self,
        worker: NodeId,
        client: ClientAddresses,
        stop: CancellationToken,
    ) -> Registration<'_> {
        let key = RelayKey { worker, client };
        self.lock().insert(key, stop.clone());

        Registration {
            clients: self,
            key,
            stop,
        }
    }

    /// Closes the connection of `client` between requests, if `worker` still relays it.
    pub fn close(&self, worker: NodeId, client: ClientAddresses) {
        if let Some(stop) = self.lock().get(&RelayKey { worker, client }) {
            stop.cancel();
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut tokens = self.clients.lock();

        // A newer connection can have the same addresses.
        if tokens.get(&self.key) == Some(&self.stop) {
            tokens.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses() -> ClientAddresses {
        ClientAddresses {
            from: "192.0.2.7:5000".parse().unwrap(),
            to: "192.0.2.1:443".parse().unwrap(),
        }
    }

    #[test]
    fn newer_connection_with_same_addresses_outlives_the_older_one() {
        let clients = RelayedClients::default();
        let worker = NodeId::from_u128(1);
        let stop = CancellationToken::new();

        let older = clients.register(worker, addresses(), CancellationToken::new());
        let newer = clients.register(worker, addresses(), stop.clone());
        drop(older);
        clients.close(worker, addresses());
        assert!(stop.is_cancelled());

        drop(newer);
        assert!(clients.lock().is_empty());
    }

    #[test]
    fn other_worker_can_neither_close_nor_displace_a_connection() {
        let clients = RelayedClients::default();
        let worker = NodeId::from_u128(1);
        let hostile = NodeId::from_u128(2);
        let stop = CancellationToken::new();
        let _registration = clients.register(worker, addresses(), stop.clone());

        clients.close(hostile, addresses());
        assert!(!stop.is_cancelled());

        let _forged = clients.register(hostile, addresses(), CancellationToken::new());
        clients.close(worker, addresses());
        assert!(stop.is_cancelled());
    }
}
