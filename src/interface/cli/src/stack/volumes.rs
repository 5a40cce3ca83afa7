//! The volumes of a project.

mod groups;

pub use groups::label_volume_groups;

use crate::client::Client;
use crate::error::CliError;
use crate::transfer::volumes::volume_path;
use peer_api_types::Volume;
use peer_compose::Stack;

/// Fails if no node has an external volume of the stack. The engine would create an empty one.
pub async fn check_external_volumes(stack: &Stack, client: &Client) -> Result<(), CliError> {
    // A name with `{{` is a template, whose result depends on the task.
    for name in stack
        .external_volumes
        .iter()
        .filter(|name| !name.contains("{{"))
    {
        match client.get::<Volume>(&volume_path(name)).await {
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                let message = format!(
                    "volume {name:?} is declared as external, but no reachable node has it"
                );
                let hint = format!(
                    "correct its name, create it on a node with `docker volume create {name}`, or \
                     delete `external`"
                );
                return Err(CliError::new(message).hint(hint));
            }
            Err(error) => return Err(error.into()),
        }
    }

    Ok(())
}
