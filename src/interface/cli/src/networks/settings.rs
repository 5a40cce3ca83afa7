//! `peer network settings`, and the flags that it shares with `peer start`.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::template;
use clap::{Args, ValueEnum};
use peer_api_types::{ClusterNetworkSettings, UpdateResponse};
use peer_model::networks::{NetworkSettings, NetworkSettingsChange, NetworkSpecError};

const PATH: &str = "/peer/network/settings";

const EXAMPLES: &str = "\
Examples:
  peer network settings                   show the settings
  peer network settings --encryption off  use plain VXLAN, on a network that you trust
  peer network settings --default-addr-pool 10.64.0.0/12 --default-addr-pool-mask-length 22";

/// The value of a flag that turns something on or off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// Enabled.
    On,
    /// Disabled.
    Off,
}

/// The flags that choose the subnets of new networks.
#[derive(Debug, Default, Args)]
pub struct AddressPoolArgs {
    /// Range from which networks get their subnets (repeatable; a new cluster has 10.192.0.0/10 and
    /// 172.24.0.0/13)
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    default_addr_pool: Vec<String>,
    /// Mask length of those subnets (a new cluster has 20)
    #[arg(long, value_name = "BITS")]
    default_addr_pool_mask_length: Option<u32>,
}

impl AddressPoolArgs {
    fn to_request(&self, encryption: Option<Switch>) -> ClusterNetworkSettings {
        ClusterNetworkSettings {
            default_addr_pool: Some(self.default_addr_pool.clone())
                .filter(|pools| !pools.is_empty()),
            subnet_size: self.default_addr_pool_mask_length,
            encrypted: encryption.map(|switch| switch == Switch::On),
            direct_ports: None,
        }
    }

    /// Returns the flags as a change of the default settings. Fails if the result is invalid.
    pub fn for_new_cluster(
        &self,
        encryption: Option<Switch>,
    ) -> Result<NetworkSettingsChange, CliError> {
        let to_error = |error: NetworkSpecError| flag_error(&error.field, &error.reason);
        let change =
            NetworkSettingsChange::parse(&self.to_request(encryption)).map_err(to_error)?;
        change
            .apply_to(NetworkSettings::default())
            .map_err(to_error)?;
        Ok(change)
    }
}

/// Converts an error about a field of the settings to an error about its flag.
fn flag_error(field: &str, reason: &str) -> CliError {
    let flag = match field {
        "SubnetSize" => "--default-addr-pool-mask-length",
        "DirectPorts" => "--direct-ports",
        _ => "--default-addr-pool",
    };
    CliError::usage(format!("{flag}: {reason}"))
}

/// Show or change the settings of the cluster network
///
/// The address pools apply to new networks; existing networks keep their subnets. Changing the
/// encryption interrupts container traffic between nodes until all of them have switched.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct SettingsArgs {
    /// Encrypt container traffic between nodes with WireGuard
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    encryption: Option<Switch>,
    /// Forward published ports straight to the other nodes' addresses, which is faster; needs
    /// --encryption off, and the published ports must be open between the nodes
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    direct_ports: Option<Switch>,
    #[command(flatten)]
    address_pools: AddressPoolArgs,
    /// Format the output: json, or a Go template such as '{{.Encrypted}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs `peer network settings`: applies the flags, if there are any, and prints the settings.
pub async fn settings(
    args: &SettingsArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let direct_ports = args.direct_ports.map(|switch| switch == Switch::On);
    let change = ClusterNetworkSettings {
        direct_ports,
        ..args.address_pools.to_request(args.encryption)
    };
    if change != ClusterNetworkSettings::default() {
        let response: UpdateResponse =
            client.post(PATH, &change).await.map_err(|error| {
                match error.body().and_then(|body| body.field_and_reason()) {
                    Some((field, reason)) => flag_error(field, reason),
                    None => error.into(),
                }
            })?;
        console.print_warnings(&response.warnings);
    }

    match args.format.as_deref() {
        None | Some("") => console.print(&format_settings(client.get(PATH).await?)),
        Some("json") => console.line(client.get_text(PATH).await?.trim()),
        Some(format) => console.line(&template::render(format, &client.get(PATH).await?)?),
    }
}

fn format_settings(settings: ClusterNetworkSettings) -> String {
    let encryption = if settings.encrypted == Some(true) {
        "on (WireGuard)"
    } else {
        "off (VXLAN)"
    };
    let direct_ports = if settings.direct_ports == Some(true) {
        "on"
    } else {
        "off"
    };
    let pools = settings.default_addr_pool.unwrap_or_default().join(", ");
    let mask_length = settings.subnet_size.unwrap_or_default();

    format!(
        "Encryption:     {encryption}\n\
         Direct ports:   {direct_ports}\n\
         Address pools:  {pools}\n\
         Mask length:    {mask_length}\n"
    )
}
