//! Requests about services and nodes that several commands share.

use super::{ApiResult, Client, with_query};
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{Node, NodeSpec, Service, UpdateResponse, percent_encode};

/// Maximum number of attempts for an update that conflicts with concurrent writes.
const MAX_UPDATE_ATTEMPTS: usize = 4;

/// Returns the API path of a service, given its name or id.
pub fn service_path(service: &str) -> String {
    format!("/services/{}", percent_encode(service))
}

/// Returns a service, given its name or id.
pub async fn fetch_service(name_or_id: &str, client: &Client) -> ApiResult<Service> {
    client.get(&service_path(name_or_id)).await
}

/// Returns the API path of a node, given its hostname or id, or `self`.
pub fn node_path(node: &str) -> String {
    format!("/nodes/{}", percent_encode(node))
}

/// Reads the node's spec, applies `edit` and writes it back. Retries if another client updated the
/// node in between.
pub async fn update_node(
    node: &str,
    edit: impl Fn(&mut NodeSpec) -> Result<(), CliError>,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut attempt = 1;
    loop {
        let Node {
            id,
            version,
            mut spec,
            ..
        } = client.get(&node_path(node)).await?;
        edit(&mut spec)?;

        // Each command that drains a node has checked the drain's plan, or has a flag to skip that.
        let path = with_query(
            &format!("{}/update", node_path(&id)),
            &[("force", "1"), ("version", &version.index.to_string())],
        );
        match client.post::<UpdateResponse>(&path, &spec).await {
            Err(error) if error.is_out_of_sequence() && attempt < MAX_UPDATE_ATTEMPTS => {
                attempt += 1
            }
            Err(error) => return Err(error.into()),
            Ok(response) => {
                console.print_warnings(&response.warnings);
                return Ok(());
            }
        }
    }
}
