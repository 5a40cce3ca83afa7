//! `peer network`.
//!
//! `create`, `ls`, `inspect` and `rm` match the docker CLI. `settings` and `check` apply to the
//! cluster network as a whole.

mod check;
mod create;
mod settings;

pub use settings::{AddressPoolArgs, Switch};

use crate::client::{Client, no_such, with_optional_query};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::inspect::{InspectFormat, print_objects};
use crate::list::{self, FilteredListArgs, Row};
use crate::table::natural_cmp;
use crate::units::format_timestamp;
use clap::{Args, Subcommand};
use peer_api_types::{EmptyResponse, Network, StringMap, percent_encode};

const INSPECT_EXAMPLES: &str = "\
Examples:
  peer network inspect front
  peer network inspect --format '{{json .IPAM.Config}}' front";

/// Manage networks
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    Create(Box<create::CreateArgs>),
    /// List networks
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer network ls\n  peer network ls --filter scope=swarm -q"
    )]
    Ls(FilteredListArgs),
    /// Display detailed information on one or more networks
    #[command(after_help = INSPECT_EXAMPLES)]
    Inspect(InspectArgs),
    /// Remove one or more unused networks
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  peer network rm front\n  peer network rm -f front back"
    )]
    Rm(RmArgs),
    Settings(settings::SettingsArgs),
    Check(check::CheckArgs),
}

/// Arguments of `inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Name or ID of a network
    #[arg(value_name = "NETWORK", required = true)]
    networks: Vec<String>,
    /// Output format: json, or a Go template (e.g. '{{.Id}}')
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Arguments of `rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Name or ID of a network
    #[arg(value_name = "NETWORK", required = true)]
    networks: Vec<String>,
    /// Do not fail if a network does not exist
    #[arg(short, long)]
    force: bool,
}

/// Runs a `peer network` subcommand.
pub async fn run(
    command: &NetworkCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        NetworkCommand::Create(args) => create::create(args, client, console).await,
        NetworkCommand::Ls(args) => ls(args, client, console).await,
        NetworkCommand::Inspect(args) => inspect(args, client, console).await,
        NetworkCommand::Rm(args) => rm(args, client, console).await,
        NetworkCommand::Settings(args) => settings::settings(args, client, console).await,
        NetworkCommand::Check(args) => check::check(args, client, console).await,
    }
}

/// Returns the names of all networks by id.
pub async fn network_names(client: &Client) -> Result<StringMap, CliError> {
    let networks: Vec<Network> = client.get("/networks").await?;
    Ok(networks
        .into_iter()
        .map(|network| (network.id, network.name))
        .collect())
}

fn network_path(reference: &str) -> String {
    format!("/networks/{}", percent_encode(reference))
}

const HEADER: [&str; 5] = ["NETWORK ID", "NAME", "DRIVER", "SCOPE", "SUBNET"];
const FIELDS: [&str; 5] = ["ID", "Name", "Driver", "Scope", "Subnet"];

async fn ls(
    args: &FilteredListArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let filters = list::encode_filters(&args.filter);
    let path = with_optional_query("/networks", &[("filters", filters.as_deref())]);
    let mut networks: Vec<Network> = client.get(&path).await?;
    networks.sort_by(|a, b| natural_cmp(&a.name, &b.name));

    let rows = networks
        .iter()
        .map(|network| row(network, args.output.no_trunc))
        .collect();
    list::print_rows(&args.output, &HEADER, rows, console)?;

    for network in &networks {
        if let Some(reason) = &network.peer_subnet_error {
            console.warn(&format!("network {} has no subnet: {reason}", network.name));
        }
    }

    Ok(())
}

fn row(network: &Network, no_trunc: bool) -> Row {
    let id = list::short_id(&network.id, no_trunc);
    let subnets: Vec<&str> = network
        .ipam
        .config
        .iter()
        .flatten()
        .filter_map(|config| config.subnet.as_deref())
        .collect();
    let cells = vec![
        id.clone(),
        network.name.clone(),
        network.driver.clone(),
        network.scope.to_string(),
        subnets.join(", "),
    ];
    let mut row = Row::new(id, &FIELDS, cells);

    // Only JSON and templates have these fields.
    let labels: Vec<String> = network
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let fields = [
        ("CreatedAt", format_timestamp(&network.created)),
        ("IPv6", network.enable_ipv6.to_string()),
        ("Internal", network.internal.to_string()),
        ("Labels", labels.join(",")),
    ];
    row.fields
        .extend(fields.map(|(name, value)| (name.to_owned(), value.into())));
    row
}

async fn inspect(
    args: &InspectArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut bodies = Vec::new();
    let mut errors = Vec::new();
    for reference in &args.networks {
        match client.get_text(&network_path(reference)).await {
            Ok(text) => bodies.push(text),
            Err(error) if error.is_not_found() => errors.push(no_such("network", reference)),
            Err(error) => return Err(error.into()),
        }
    }

    let format = InspectFormat::<Network>::from_flag(args.format.as_deref());
    print_objects(&bodies, format, console)?;
    combine_errors(errors)
}

async fn rm(args: &RmArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for reference in &args.networks {
        match client
            .delete::<EmptyResponse>(&network_path(reference))
            .await
        {
            Ok(_) => console.line(reference)?,
            Err(error) if error.is_not_found() => {
                if !args.force {
                    errors.push(no_such("network", reference));
                }
            }
            Err(error) => errors.push(error.into()),
        }
    }

    combine_errors(errors)
}
