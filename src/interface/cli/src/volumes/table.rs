//! `peer volume ls`.

use super::Ls;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::list::{self, Row};
use crate::units::capitalize;
use peer_api_types::{StandbyState, Volume, VolumeCopy, VolumeList, VolumeStandby};
use peer_model::units::format_duration;

const HEADER: [&str; 7] = [
    "NAME",
    "NODE",
    "STATE",
    "SERVICES",
    "STANDBY",
    "LAG",
    "OTHER COPIES",
];

const FIELDS: [&str; 7] = [
    "Name",
    "Node",
    "State",
    "Services",
    "Standby",
    "Lag",
    "OtherCopies",
];

pub(super) async fn ls(args: &Ls, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let VolumeList {
        volumes,
        unreachable,
    } = client.get("/peer/volumes").await?;
    let rows = volumes.iter().map(row).collect();
    list::print_rows(&args.list, &HEADER, rows, console)?;

    if !unreachable.is_empty() {
        console.warn(&format!(
            "copies on these nodes are not listed, because they did not respond: {}",
            unreachable.join(", ")
        ));
    }

    Ok(())
}

fn row(volume: &Volume) -> Row {
    let mut others = Vec::new();
    for copy in &volume.copies {
        if copy.kept || copy.node_id != volume.node_id {
            others.push(describe_copy(copy));
        }
    }

    let mut state = capitalize(volume.state.as_str());
    if !volume.activity.is_empty() {
        state.push_str(&format!(" (being {})", volume.activity));
    }

    let standby = volume.standby.as_ref();
    let lag = standby.and_then(|standby| standby.lag);

    let cells = vec![
        volume.name.clone(),
        volume.hostname.clone(),
        state,
        volume.services.join(", "),
        standby.map(describe_standby).unwrap_or_default(),
        lag.map(format_lag).unwrap_or_default(),
        others.join(", "),
    ];
    Row::new(volume.name.clone(), &FIELDS, cells)
}

fn describe_copy(copy: &VolumeCopy) -> String {
    let hostname = &copy.hostname;
    if copy.incomplete {
        format!("{hostname} (incomplete)")
    } else if copy.kept {
        format!("{hostname} (kept)")
    } else {
        hostname.clone()
    }
}

/// Names the node of a standby, and its state unless it is current.
fn describe_standby(standby: &VolumeStandby) -> String {
    match (standby.hostname.as_str(), &standby.state) {
        ("", state) => format!("({state})"),
        (hostname, StandbyState::Current) => hostname.to_owned(),
        (hostname, state) => format!("{hostname} ({state})"),
    }
}

/// Formats a lag in whole seconds. It rounds up, so that no standby looks synchronous.
fn format_lag(nanos: u64) -> String {
    const SECOND: u64 = 1_000_000_000;
    format_duration(nanos.div_ceil(SECOND).saturating_mul(SECOND))
}
