//! `peer service scale`: sets the replica counts of services, and then waits for each of them.

use super::flags::replicas_mut;
use super::write::AcceptedWrite;
use super::{MAX_UPDATE_ATTEMPTS, Scale};
use crate::client::{Client, fetch_service, service_path, with_query};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::progress::Operation;
use peer_api_types::{UpdateResponse, UpdateState};

pub(super) async fn scale(
    args: &Scale,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    // Scale all services before waiting for any.
    let mut to_wait_for = Vec::new();
    let mut errors = Vec::new();
    for (name, replicas) in &args.services {
        match scale_one(name, *replicas, client, console).await {
            Ok(scaled) => {
                console.line(&format!("{name} scaled to {replicas}"))?;
                to_wait_for.push((name, scaled));
            }
            Err(error) => errors.push(error),
        }
    }

    for (name, scaled) in to_wait_for {
        let write = AcceptedWrite {
            id: &scaled.id,
            display_name: name,
            revision: scaled.revision,
            operation: if scaled.stays_paused {
                Operation::ScaleWhilePaused
            } else {
                Operation::Scale
            },
        };
        if let Err(error) = write
            .wait_unless_detached(args.wait_args, client, console)
            .await
        {
            let is_interrupt = error.is_interrupt();
            errors.push(error);
            if is_interrupt {
                break;
            }
        }
    }

    combine_errors(errors)
}

/// A service whose new replica count the agent has accepted.
struct ScaledService {
    id: String,
    revision: Option<u16>,
    /// True if the service has a paused update that this write does not retry.
    stays_paused: bool,
}

/// Scales one service. Retries if another client updated it between the read and the write.
async fn scale_one(
    service: &str,
    replicas: u64,
    client: &Client,
    console: &mut Console,
) -> Result<ScaledService, CliError> {
    let client = &client.with_input(replicas.to_string());

    let mut attempt = 1;
    loop {
        let current = fetch_service(service, client).await?;
        let mut spec = current.spec.clone();
        let field = replicas_mut(&mut spec).ok_or_else(|| {
            CliError::new(format!(
                "{service}: scale can only be used with replicated or replicated-job mode"
            ))
        })?;
        *field = Some(replicas);

        let version = current.version.index.to_string();
        let path = with_query(
            &format!("{}/update", service_path(&current.id)),
            &[("version", &version)],
        );
        let response: UpdateResponse = match client.post(&path, &spec).await {
            Ok(response) => response,
            Err(error) if error.is_out_of_sequence() && attempt < MAX_UPDATE_ATTEMPTS => {
                attempt += 1;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        console.print_warnings(&response.warnings);

        // Scaling to the current number retries a paused update. Any other number leaves it paused.
        let stays_paused =
            current.update_state() == Some(&UpdateState::Paused) && current.spec != spec;
        if stays_paused {
            console.note(&format!(
                "the update of {service} stays paused, and scaling does not resume it; \
                 retry it with: peer service update {service}"
            ));
        }

        return Ok(ScaledService {
            id: current.id,
            revision: response.peer_revision,
            stays_paused,
        });
    }
}
