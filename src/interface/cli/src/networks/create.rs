//! `peer network create`.

use crate::client::{ApiError, Client};
use crate::console::Console;
use crate::error::CliError;
use crate::flag_values::parse_pair;
use clap::Args;
use peer_api_types::{
    Ipam, IpamConfig, NetworkConfigReference, NetworkCreateRequest, NetworkCreateResponse, Scope,
};

const EXAMPLES: &str = "\
Examples:
  peer network create front
  peer network create --internal back               no access to the outside
  peer network create --attachable tools            allow docker run --network tools
  peer network create --subnet 10.9.0.0/24 legacy";

/// Create a network that spans the cluster
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct CreateArgs {
    /// Name of the network
    #[arg(value_name = "NETWORK")]
    name: String,
    /// Network driver; only overlay connects containers on different nodes
    #[arg(short, long, value_name = "DRIVER", default_value = "overlay")]
    driver: String,
    /// Copy the settings from this configuration network on each node (not for overlay)
    #[arg(long, value_name = "NETWORK")]
    config_from: Option<String>,
    /// Allow standalone containers to attach
    #[arg(long)]
    attachable: bool,
    /// Give no access to the outside
    #[arg(long)]
    internal: bool,
    /// Subnet of the network (default: the next free subnet of the address pools)
    #[arg(long, value_name = "CIDR")]
    subnet: Vec<String>,
    /// Gateway within the subnet
    #[arg(long, value_name = "IP", requires = "subnet")]
    gateway: Vec<String>,
    /// Allocate addresses only from this part of the subnet
    #[arg(long, value_name = "CIDR", requires = "subnet")]
    ip_range: Vec<String>,
    /// Never allocate this address of the subnet (repeatable)
    #[arg(long, value_name = "NAME=IP", value_parser = parse_pair, requires = "subnet")]
    aux_address: Vec<(String, String)>,
    /// Enable IPv6, which works only between containers on the same node
    #[arg(long)]
    ipv6: bool,
    /// Add a label (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    label: Vec<(String, String)>,
    /// Set a driver option (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    opt: Vec<(String, String)>,
}

impl CreateArgs {
    fn to_request(&self) -> Result<NetworkCreateRequest, CliError> {
        Ok(NetworkCreateRequest {
            name: Some(self.name.clone()),
            driver: Some(self.driver.clone()),
            scope: Some(Scope::Swarm),
            config_from: self
                .config_from
                .clone()
                .map(|network| NetworkConfigReference { network }),
            enable_ipv6: self.ipv6.then_some(true),
            ipam: Some(Ipam {
                config: Some(self.subnets()?),
                ..Ipam::default()
            }),
            internal: Some(self.internal),
            attachable: Some(self.attachable),
            options: Some(self.opt.iter().cloned().collect()),
            labels: Some(self.label.iter().cloned().collect()),
            ..NetworkCreateRequest::default()
        })
    }

    /// Assigns the address flags to the subnet of their IP version. The agent validates the rest.
    fn subnets(&self) -> Result<Vec<IpamConfig>, CliError> {
        let auxiliary = self.aux_address.iter().map(|(_, ip)| ip);
        for address in self.gateway.iter().chain(&self.ip_range).chain(auxiliary) {
            if !self
                .subnet
                .iter()
                .any(|subnet| is_same_version(subnet, address))
            {
                return Err(CliError::usage(format!(
                    "{address} needs a --subnet of the same IP version"
                )));
            }
        }

        Ok(self
            .subnet
            .iter()
            .map(|subnet| self.subnet_config(subnet))
            .collect())
    }

    fn subnet_config(&self, subnet: &str) -> IpamConfig {
        let mut config = IpamConfig {
            subnet: Some(subnet.to_owned()),
            gateway: last_for_subnet(&self.gateway, subnet),
            ip_range: last_for_subnet(&self.ip_range, subnet),
            ..IpamConfig::default()
        };

        let auxiliary = self
            .aux_address
            .iter()
            .filter(|(_, address)| is_same_version(subnet, address));
        config.set_auxiliary_addresses(auxiliary.cloned().collect());
        config
    }
}

/// Returns true if two addresses or ranges are both IPv4 or both IPv6.
fn is_same_version(a: &str, b: &str) -> bool {
    a.contains(':') == b.contains(':')
}

/// Returns the last of a flag's `values` that has the IP version of `subnet`.
fn last_for_subnet(values: &[String], subnet: &str) -> Option<String> {
    values
        .iter()
        .rfind(|value| is_same_version(subnet, value))
        .cloned()
}

/// Runs `peer network create`.
pub async fn create(
    args: &CreateArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let request = args.to_request()?;
    let response: NetworkCreateResponse = client
        .post("/networks/create", &request)
        .await
        .map_err(error_for_flag)?;

    for warning in &response.peer_warnings {
        console.warn(&warning.message);
    }
    console.line(&response.id)
}

/// Converts an API error, without the names of request fields that the user has not typed.
fn error_for_flag(error: ApiError) -> CliError {
    match error.body().and_then(|body| body.field_and_reason()) {
        Some(("Driver", reason)) => CliError::new(format!("--driver: {reason}")),
        Some(("IPAM.Config", reason)) => CliError::new(reason),
        _ => error.into(),
    }
}
