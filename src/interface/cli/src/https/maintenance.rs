//! `peer route maintenance`.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use clap::Subcommand;
use peer_api_types::{MaintenanceRequest, UpdateResponse, percent_encode};
use peer_model::https::edge::{IpNet, parse_client_network};
use peer_model::https::host::HostName;

const ON_EXAMPLES: &str = "\
Examples:
  peer route maintenance on shop.example.com
  peer route maintenance on shop.example.com --message 'Back at 14:00' --allow 203.0.113.7";

/// The subcommands of `peer route maintenance`.
#[derive(Debug, Subcommand)]
pub enum MaintenanceCommand {
    /// Begin the maintenance of a host, or replace its message and its clients
    #[command(after_help = ON_EXAMPLES)]
    On {
        /// Host of one or more routes
        #[arg(value_name = "HOST", value_parser = HostName::parse)]
        name: HostName,
        /// Plain text for the visitors
        #[arg(long, value_name = "TEXT")]
        message: Option<String>,
        /// Address or network that gets no 503; the routes' own rules still apply (repeatable)
        #[arg(long, value_name = "CIDR", value_parser = parse_client_network)]
        allow: Vec<IpNet>,
    },
    /// End the maintenance of a host
    #[command(after_help = "Examples:\n  peer route maintenance off shop.example.com")]
    Off {
        /// Host in maintenance, as peer status shows it
        #[arg(value_name = "HOST", value_parser = HostName::parse)]
        name: HostName,
    },
}

/// Runs a subcommand of `peer route maintenance`.
pub async fn run(
    command: &MaintenanceCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let (MaintenanceCommand::On { name, .. } | MaintenanceCommand::Off { name }) = command;
    let path = format!("/peer/maintenance/{}", percent_encode(name.as_str()));

    let response: UpdateResponse = match command {
        MaintenanceCommand::On { message, allow, .. } => {
            let request = MaintenanceRequest {
                message: message.clone().unwrap_or_default(),
                allow: allow.iter().map(ToString::to_string).collect(),
            };
            client.put(&path, &request).await?
        }
        MaintenanceCommand::Off { .. } => client.delete(&path).await?,
    };

    console.print_warnings(&response.warnings);
    console.line(name.as_str())
}
