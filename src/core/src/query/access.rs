//! Queries for the API's clients and its certificate authority.

use super::Query;
use peer_model::access::{ApiCa, ApiClient, UnsealedApiCa};

impl<'a> Query<'a> {
    /// Returns the clients of the TCP API, sorted by name.
    pub fn api_clients(&self) -> Vec<ApiClient> {
        self.cluster.store.api_clients().cloned().collect()
    }

    /// Returns the client of the TCP API with this name.
    pub fn api_client(&self, name: &str) -> Option<&'a ApiClient> {
        self.cluster.store.api_client(name)
    }

    /// Returns the API's CA with its key. Returns `None` on a worker, and until the CA and the
    /// cluster key have arrived.
    pub fn api_ca(&self) -> Option<UnsealedApiCa> {
        let ApiCa {
            cert_pem,
            cross_signed_pem,
            key,
        } = self.cluster.store.api_ca()?.clone();
        let key_pem =
            String::from_utf8(self.keyring().open(ApiCa::SEAL_CONTEXT, &key).ok()?).ok()?;
        Some(UnsealedApiCa {
            cert_pem,
            cross_signed_pem,
            key_pem,
        })
    }
}
