//! `peer node ls`.

use super::Ls;
use crate::client::{ApiResult, Client, with_optional_query};
use crate::console::Console;
use crate::error::CliError;
use crate::list::{self, Row};
use crate::table::natural_cmp;
use crate::units::capitalize;
use peer_api_types::{Node, SystemInfo};

const HEADER: [&str; 6] = [
    "ID",
    "HOSTNAME",
    "STATUS",
    "AVAILABILITY",
    "MANAGER STATUS",
    "ENGINE VERSION",
];
const FIELDS: [&str; 6] = [
    "ID",
    "Hostname",
    "Status",
    "Availability",
    "ManagerStatus",
    "EngineVersion",
];

pub(super) async fn ls(args: &Ls, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let filters = list::encode_filters(&args.list.filter);
    let path = with_optional_query("/nodes", &[("filters", filters.as_deref())]);
    let mut nodes: Vec<Node> = client.get(&path).await?;
    nodes.sort_by(|a, b| natural_cmp(a.hostname(), b.hostname()));

    let local_id = local_node_id(&nodes, client).await?;
    let rows = nodes.iter().map(|node| row(node, &local_id)).collect();
    list::print_rows(&args.list.output, &HEADER, rows, console)
}

/// Returns the id of the node that serves the API. A peer agent marks it in the node list. A Docker
/// daemon reports it only in `/info`.
async fn local_node_id(nodes: &[Node], client: &Client) -> ApiResult<String> {
    if nodes.iter().any(|node| node.peer_status.is_some()) {
        let local_node = nodes.iter().find(|node| {
            node.peer_status
                .as_ref()
                .is_some_and(|status| status.is_self)
        });
        return Ok(local_node.map(|node| node.id.clone()).unwrap_or_default());
    }

    let info: SystemInfo = client.get("/info").await?;
    Ok(info.swarm.unwrap_or_default().node_id)
}

fn row(node: &Node, local_id: &str) -> Row {
    let id = &node.id;
    let manager = match &node.manager_status {
        Some(status) if status.leader => "leader",
        Some(status) => status.reachability.as_str(),
        None => "",
    };
    let cells = vec![
        id.clone(),
        node.hostname().to_owned(),
        capitalize(node.status.state.as_str()),
        capitalize(node.spec.availability.as_str()),
        capitalize(manager),
        node.description.engine.engine_version.clone(),
    ];
    let mut row = Row::new(id.clone(), &FIELDS, cells);
    row.fields
        .insert("Self".to_owned(), (id == local_id).into());
    row.fields
        .insert("Role".to_owned(), node.spec.role.as_str().into());

    // Only the table has these marks. The fields for templates keep Docker's values.
    let has_disk_pressure = node
        .peer_status
        .as_ref()
        .is_some_and(|status| status.disk_pressure.is_some());
    if let [id_cell, _, status_cell, ..] = &mut row.cells[..] {
        id_cell.push_str(if id == local_id { " *" } else { "  " });
        if has_disk_pressure {
            status_cell.push_str(" (low disk)");
        }
    }

    row
}
