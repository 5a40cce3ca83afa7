//! The `--secret`, `--config` and `--network` flags.
//!
//! Users give names, but Docker's spec requires ids. Each name is therefore resolved before the
//! spec is sent.

mod values;
mod windows;

use super::flags::edit_list;
use crate::client::{Client, with_query};
use crate::error::CliError;
use crate::list::encode_filters;
use clap::Args;
use peer_api_types::{
    ConfigReference, ContainerSpec, FileTarget, Network, NetworkAttachmentConfig, Object, Scope,
    SecretReference, ServiceSpec, omit_empty, percent_encode,
};
use peer_model::spec::{BRIDGE_NETWORK, HOST_NETWORK};
use values::{FileReferenceFlag, NetworkFlag};
use windows::WindowsFlags;

/// The secret, config and network flags of `service create`.
#[derive(Debug, Default, Args)]
pub struct ReferenceArgs {
    /// Expose a secret to the service (NAME or source=NAME,target=…[,uid=…][,gid=…][,mode=…])
    #[arg(long, value_name = "SECRET")]
    secret: Vec<FileReferenceFlag>,
    /// Expose a config to the service (same syntax as --secret)
    #[arg(long, value_name = "CONFIG")]
    config: Vec<FileReferenceFlag>,
    /// Attach the service to a network (NAME or name=NAME[,alias=…][,driver-opt=KEY=VALUE])
    #[arg(long, value_name = "NETWORK")]
    network: Vec<NetworkFlag>,
    #[command(flatten)]
    windows: WindowsFlags,
}

/// The secret, config and network flags of `service update`.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Add or remove list entries")]
pub struct ReferenceEdits {
    /// Add or update a secret
    #[arg(long, value_name = "SECRET")]
    secret_add: Vec<FileReferenceFlag>,
    /// Remove a secret
    #[arg(long, value_name = "SECRET")]
    secret_rm: Vec<String>,
    /// Add or update a config
    #[arg(long, value_name = "CONFIG")]
    config_add: Vec<FileReferenceFlag>,
    /// Remove a config
    #[arg(long, value_name = "CONFIG")]
    config_rm: Vec<String>,
    /// Add a network
    #[arg(long, value_name = "NETWORK")]
    network_add: Vec<NetworkFlag>,
    /// Remove a network
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,
    #[command(flatten)]
    windows: WindowsFlags,
}

impl ReferenceArgs {
    /// Resolves the names and adds the references to `spec`. Fails if an object does not exist, or
    /// if a network is local to one node.
    pub async fn apply(&self, spec: &mut ServiceSpec, client: &Client) -> Result<(), CliError> {
        edit_file_references::<SecretReference>(&self.secret, &[], spec, client).await?;
        edit_file_references::<ConfigReference>(&self.config, &[], spec, client).await?;
        self.windows.apply(spec, client).await?;
        edit_networks(&self.network, &[], spec, client).await
    }
}

impl ReferenceEdits {
    /// Resolves the names and updates the references in `spec`. Fails if a network or an added
    /// object does not exist, or if a network is local to one node.
    pub async fn apply(&self, spec: &mut ServiceSpec, client: &Client) -> Result<(), CliError> {
        edit_file_references::<SecretReference>(&self.secret_add, &self.secret_rm, spec, client)
            .await?;
        edit_file_references::<ConfigReference>(&self.config_add, &self.config_rm, spec, client)
            .await?;
        self.windows.apply(spec, client).await?;
        edit_networks(&self.network_add, &self.network_rm, spec, client).await
    }
}

/// A spec's reference to a secret or config. The two types differ only in their JSON keys.
trait FileReference: PartialEq + Sized {
    /// "secret" or "config".
    const NOUN: &str;

    fn new(id: String, name: String, file: FileTarget) -> Self;

    fn name(&self) -> &str;

    /// Returns the path of the file in the container.
    fn target(&self) -> Option<&str>;

    /// Returns the container's list of references of this type.
    fn list(container: &mut ContainerSpec) -> &mut Option<Vec<Self>>;
}

macro_rules! impl_file_reference {
    ($type:ty, $noun:literal, $list:ident) => {
        impl FileReference for $type {
            const NOUN: &str = $noun;

            fn new(id: String, name: String, file: FileTarget) -> Self {
                Self {
                    id: Some(id),
                    name: Some(name),
                    file: Some(file),
                    ..Self::default()
                }
            }

            fn name(&self) -> &str {
                self.name.as_deref().unwrap_or_default()
            }

            fn target(&self) -> Option<&str> {
                self.file.as_ref()?.name.as_deref()
            }

            fn list(container: &mut ContainerSpec) -> &mut Option<Vec<Self>> {
                &mut container.$list
            }
        }
    };
}

impl_file_reference!(SecretReference, "secret", secrets);
impl_file_reference!(ConfigReference, "config", configs);

/// Adds and removes secret or config references. An added reference replaces one with the same name
/// and target.
async fn edit_file_references<R: FileReference>(
    add: &[FileReferenceFlag],
    rm: &[String],
    spec: &mut ServiceSpec,
    client: &Client,
) -> Result<(), CliError> {
    if add.is_empty() && rm.is_empty() {
        return Ok(());
    }

    let mut added = Vec::with_capacity(add.len());
    for flag in add.iter().cloned() {
        let id = resolve_object_id(R::NOUN, &flag.source, client).await?;
        let file = FileTarget {
            name: Some(flag.target),
            uid: Some(flag.uid),
            gid: Some(flag.gid),
            mode: Some(flag.mode),
            ..Default::default()
        };
        added.push(R::new(id, flag.source, file));
    }

    edit_list(R::list(spec.container_mut()), |list| {
        list.retain(|entry| !rm.iter().any(|rm| rm == entry.name()));
        list.retain(|entry| {
            !added
                .iter()
                .any(|new| new.name() == entry.name() && new.target() == entry.target())
        });
        list.extend(added);
    });
    Ok(())
}

async fn resolve_object_id(noun: &str, name: &str, client: &Client) -> Result<String, CliError> {
    let filters = encode_filters(&[("name".to_owned(), name.to_owned())]).unwrap_or_default();
    let objects: Vec<Object> = client
        .get(&with_query(&format!("/{noun}s"), &[("filters", &filters)]))
        .await?;

    // The name filter also matches prefixes, so look for the exact name.
    objects
        .into_iter()
        .find(|object| object.name() == name)
        .map(|object| object.id)
        .ok_or_else(|| {
            CliError::new(format!("no such {noun}: {name}"))
                .hint(format!("create it with: peer {noun} create {name} FILE"))
        })
}

/// Adds and removes network attachments. An added network replaces an attachment to it.
async fn edit_networks(
    add: &[NetworkFlag],
    rm: &[String],
    spec: &mut ServiceSpec,
    client: &Client,
) -> Result<(), CliError> {
    let mut added = Vec::with_capacity(add.len());
    for network in add {
        added.push(NetworkAttachmentConfig {
            target: Some(resolve_network_id(&network.name, client).await?),
            aliases: omit_empty(network.aliases.clone()),
            driver_opts: omit_empty(network.driver_options.clone()),
            ..Default::default()
        });
    }

    // A spec can refer to a network by its id or by its name.
    let mut removed = Vec::with_capacity(rm.len());
    for name in rm {
        removed.extend([resolve_network_id(name, client).await?, name.clone()]);
    }

    if added.is_empty() && removed.is_empty() {
        return Ok(());
    }

    peer_model::spec::migrate_networks(spec);
    edit_list(&mut spec.task_mut().networks, |list| {
        list.retain(|entry| !removed.iter().any(|rm| entry.target.as_ref() == Some(rm)));
        list.retain(|entry| !added.iter().any(|new| new.target == entry.target));
        list.extend(added);
    });
    Ok(())
}

async fn resolve_network_id(name: &str, client: &Client) -> Result<String, CliError> {
    // These networks have a different id on every node, so the spec uses their names.
    if [HOST_NETWORK, BRIDGE_NETWORK].contains(&name) {
        return Ok(name.to_owned());
    }

    match client
        .get::<Network>(&format!("/networks/{}", percent_encode(name)))
        .await
    {
        Ok(network) if network.scope == Scope::Local => Err(CliError::new(format!(
            "network {name} is local to this node: a service needs a cluster-wide network"
        ))
        .hint("create one with: peer network create NAME")),
        Ok(network) => Ok(network.id),
        Err(error) if error.is_not_found() => {
            Err(CliError::new(format!("no such network: {name}"))
                .hint(format!("create it with: peer network create {name}")))
        }
        Err(error) => Err(error.into()),
    }
}
