//! Queries for what a limited client may see.

use super::Query;
use crate::machinery::permissions::{Territory, check_operation};
use crate::state::io::RequestError;
use peer_model::trust::grant::Grant;

impl Query<'_> {
    /// Returns the territory of a grant.
    pub fn territory(&self, grant: Grant) -> Territory {
        Territory::new(grant, self.cluster)
    }

    /// Fails unless an operation on a repository is a backup of the client's volumes.
    pub fn check_operation(&self, id: u64, territory: &Territory) -> Result<(), RequestError> {
        check_operation(id, territory, &self.cluster.store)
    }
}
