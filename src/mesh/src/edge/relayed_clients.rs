//! The connections that workers relay to this node, so that a worker can have them closed.
//!
//! A worker cannot see where a request ends, and cannot send `Connection: close` or `GOAWAY`.

use super::proxy_header::ClientAddresses;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio_util::sync::CancellationToken;

/// For each connection, the token that closes it between requests.
type StopTokens = BTreeMap<ClientAddresses, CancellationToken>;

/// The relayed connections that are open.
#[derive(Default)]
pub struct RelayedClients(Mutex<StopTokens>);

/// Keeps a connection in [`RelayedClients`] until it is dropped.
pub struct Registration<'a> {
    clients: &'a RelayedClients,
    client: ClientAddresses,
    stop: CancellationToken,
}

impl RelayedClients {
    fn lock(&self) -> MutexGuard<'_, StopTokens> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes [`Self::close`] cancel `stop`.
    pub fn register(&self, client: ClientAddresses, stop: CancellationToken) -> Registration<'_> {
        self.lock().insert(client, stop.clone());

        Registration {
            clients: self,
            client,
            stop,
        }
    }

    /// Closes the connection of `client` between requests, if it is still open.
    pub fn close(&self, client: ClientAddresses) {
        if let Some(stop) = self.lock().get(&client) {
            stop.cancel();
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut tokens = self.clients.lock();

        // A newer connection can have the same addresses.
        if tokens.get(&self.client) == Some(&self.stop) {
            tokens.remove(&self.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_connection_with_same_addresses_outlives_the_older_one() {
        let clients = RelayedClients::default();
        let client = ClientAddresses {
            from: "192.0.2.7:5000".parse().unwrap(),
            to: "192.0.2.1:443".parse().unwrap(),
        };
        let stop = CancellationToken::new();

        let older = clients.register(client, CancellationToken::new());
        let newer = clients.register(client, stop.clone());
        drop(older);
        clients.close(client);
        assert!(stop.is_cancelled());

        drop(newer);
        assert!(clients.lock().is_empty());
    }
}
