//! The lock that excludes `peer migrate` commands on other managers.
//!
//! The lock is a config in Swarm, whose name is unique. Its holder updates a label every second.
//! A killed command leaves the config behind, so another command removes a config that has not
//! changed for [`EXPIRY`]. This needs no agreement between the managers' clocks.

use super::cluster_client::{ClusterClient, Deadline, POLL_INTERVAL};
use crate::error::CliError;
use crate::stack::with_filter;
use peer_api_types::{CreateResponse, Object};
use serde_json::json;
use std::time::Duration;

/// The name of the config.
pub const LOCK_CONFIG: &str = "peer-migrate-lock";
const RENEWAL_LABEL: &str = "com.peer.migration.renewed";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const EXPIRY: Duration = Duration::from_secs(5);

/// The lock, which this command holds until it calls [`Self::release`] or stops renewing it.
#[derive(Clone)]
pub struct SwarmLock {
    /// The id of the config. A command that takes the lock over creates a config with another id.
    id: String,
}

impl SwarmLock {
    /// Takes the lock. Fails if another command holds it.
    pub async fn acquire(swarm: &ClusterClient) -> Result<Self, CliError> {
        if let Some(existing) = find(swarm).await? {
            remove_when_expired(swarm, &existing).await?;
        }

        // Swarm refuses a config without data.
        let spec = json!({"Name": LOCK_CONFIG, "Data": "Cg=="});
        let error = match swarm.client.post("/configs/create", &spec).await {
            Ok(CreateResponse { id, .. }) => return Ok(Self { id }),
            Err(error) => swarm.error(error),
        };

        if find(swarm).await?.is_some() {
            return Err(held_error());
        }
        Err(error)
    }

    /// Renews the lock until another command has taken it over, and returns the error for that.
    pub async fn keep(&self, swarm: &ClusterClient) -> CliError {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;

            // A failed request, for example during an election, does not end the migration.
            if matches!(self.renew(swarm).await, Ok(false)) {
                return lost_error();
            }
        }
    }

    /// Renews the lock once. Fails unless this command still holds it.
    pub async fn confirm(&self, swarm: &ClusterClient) -> Result<(), CliError> {
        if self.renew(swarm).await? {
            return Ok(());
        }
        Err(lost_error())
    }

    /// Returns false if the lock is lost.
    async fn renew(&self, swarm: &ClusterClient) -> Result<bool, CliError> {
        let Some(config) = find(swarm).await?.filter(|config| config.id == self.id) else {
            return Ok(false);
        };

        let version = config.version.index;
        let mut spec = config.spec;
        let labels = spec.labels.get_or_insert_default();
        labels.insert(RENEWAL_LABEL.to_owned(), version.to_string());

        let path = format!("/configs/{}/update?version={version}", self.id);
        let written = swarm.write(&path, &spec, None).await;

        // A concurrent renewal by this command may have won.
        match written {
            Ok(()) => Ok(true),
            Err(_) => Ok(find(swarm)
                .await?
                .is_some_and(|config| config.id == self.id)),
        }
    }

    /// Releases the lock. If that fails, the lock expires.
    pub async fn release(&self, swarm: &ClusterClient) {
        let _ = swarm.delete(&format!("/configs/{}", self.id)).await;
    }
}

async fn find(swarm: &ClusterClient) -> Result<Option<Object>, CliError> {
    let configs: Vec<Object> = swarm
        .get(&with_filter("/configs", "name", LOCK_CONFIG))
        .await?;
    Ok(configs
        .into_iter()
        .find(|config| config.name() == LOCK_CONFIG))
}

/// Waits until the lock `existing` is released or has expired. Fails if its holder renews it.
async fn remove_when_expired(swarm: &ClusterClient, existing: &Object) -> Result<(), CliError> {
    let expiry = Deadline::after(EXPIRY);
    while !expiry.has_passed() {
        tokio::time::sleep(POLL_INTERVAL).await;

        let Some(current) = find(swarm).await? else {
            return Ok(());
        };
        if current.version != existing.version {
            return Err(held_error());
        }
    }

    swarm.delete(&format!("/configs/{}", existing.id)).await
}

fn held_error() -> CliError {
    CliError::new("another peer migrate command is running on another manager")
        .hint("wait until it has ended")
}

fn lost_error() -> CliError {
    CliError::new("another peer migrate command has taken over")
        .hint("wait until it has ended, and run the command again")
}
