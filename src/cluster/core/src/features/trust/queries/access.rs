//! Queries for the API's clients and its certificate authority.
//!
//! The private key of the certificate authority (CA) is encrypted under the cluster key, which a
//! node with the worker role does not have.

use crate::machinery::permissions;
use crate::machinery::query::Query;
use crate::state::io::RequestError;
use peer_model::time::WallTime;
use peer_model::trust::access::{ApiCa, ApiClient, ClientIdentity, UnsealedApiCa};
use peer_model::trust::grant::Grant;

impl<'a> Query<'a> {
    /// Returns the clients of the TCP API, sorted by name.
    pub fn api_clients(&self) -> Vec<ApiClient> {
        self.cluster.store.api_clients().cloned().collect()
    }

    /// Returns the client of the TCP API with this name.
    pub fn api_client(&self, name: &str) -> Option<&'a ApiClient> {
        self.cluster.store.api_client(name)
    }

    /// Returns what a client may do at the time `now`. Fails unless its key is listed and valid.
    pub fn grant_of(&self, client: &ClientIdentity, now: WallTime) -> Result<Grant, RequestError> {
        permissions::grant_of(client, &self.cluster.store, now)
    }

    /// Returns the port on which every node serves the TCP API, if they do.
    pub fn api_port(&self) -> Option<u16> {
        self.cluster.store.api_port()
    }

    /// Returns the stack that a volume belongs to.
    pub fn stack_of_volume(&self, name: &str) -> Option<String> {
        crate::machinery::ownership::stack_of_volume(name, self.cluster)
    }

    /// Returns the API's CA with its key. Returns `None` on a worker, and until the CA and the
    /// cluster key have arrived.
    pub fn api_ca(&self) -> Option<UnsealedApiCa> {
        let ca = self.cluster.store.api_ca()?;
        let key = self.keyring().open(ApiCa::SEAL_CONTEXT, &ca.key).ok()?;

        Some(UnsealedApiCa {
            cert_pem: ca.cert_pem.clone(),
            cross_signed_pem: ca.cross_signed_pem.clone(),
            key_pem: String::from_utf8(key).ok()?,
        })
    }
}
