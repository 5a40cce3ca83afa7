//! The steps of a command after the agent has accepted its change of a service.

use super::flags::WaitArgs;
use crate::client::{Client, POLL_INTERVAL, fetch_service};
use crate::console::Console;
use crate::error::CliError;
use crate::https;
use crate::progress::{self, Operation, WaitOptions};
use peer_api_types::ServiceSpec;

/// A change of a service that the agent has accepted.
pub(super) struct AcceptedWrite<'a> {
    pub(super) id: &'a str,
    /// The name or id that the user gave, for use in messages.
    pub(super) display_name: &'a str,
    /// The number of the revision that the change selected, if it is known.
    pub(super) revision: Option<u16>,
    pub(super) operation: Operation,
}

impl AcceptedWrite<'_> {
    /// Waits for the service to converge, unless `--detach` is set.
    pub(super) async fn wait_unless_detached(
        &self,
        wait_args: WaitArgs,
        client: &Client,
        console: &mut Console,
    ) -> Result<(), CliError> {
        if wait_args.detach == Some(true) {
            return Ok(());
        }

        let target = progress::WaitTarget {
            id: self.id,
            display_name: self.display_name,
            revision: self.revision,
            operation: self.operation,
            options: WaitOptions::new(wait_args.quiet == Some(true), wait_args.timeout),
            poll_interval: POLL_INTERVAL,
        };
        progress::wait(&target, client, console).await
    }
}

/// Prints the URLs of the service `id`, which has converged to `spec` unless `--detach` is set.
pub(super) async fn report_urls(
    id: &str,
    spec: &ServiceSpec,
    wait_args: WaitArgs,
    client: &Client,
    console: &mut Console,
) {
    if wait_args.detach == Some(true) || https::routes::routes_of(spec).is_empty() {
        return;
    }

    // The spec lacks a name that the cluster has generated.
    match fetch_service(id, client).await {
        Ok(service) => {
            let is_quiet = wait_args.quiet == Some(true);
            https::routes::report_urls(&[service.name()], is_quiet, client, console).await;
        }
        Err(error) => https::routes::warn_state_unknown(&error.into(), console),
    }
}
