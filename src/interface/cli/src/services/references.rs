//! The `--secret`, `--config` and `--network` flags.
//!
//! Users give names, but Docker's spec requires ids. Each name is therefore resolved before the
//! spec is sent.

use super::flags::edit_list;
use crate::client::{Client, with_query};
use crate::error::CliError;
use crate::list::encode_filters;
use clap::Args;
use peer_api_types::{
    ConfigReference, ContainerSpec, FileTarget, Network, NetworkAttachmentConfig, Object, Scope,
    SecretReference, ServiceSpec, StringMap, omit_empty, percent_encode,
};
use peer_compose::syntax::{UnclosedQuote, split_fields};
use peer_model::spec::{BRIDGE_NETWORK, HOST_NETWORK};
use std::str::FromStr;

/// An invalid `--secret`, `--config` or `--network` value.
#[derive(Debug, thiserror::Error)]
pub enum ReferenceFlagError {
    #[error(transparent)]
    Quoting(#[from] UnclosedQuote),
    #[error("{0}: expected {0}=VALUE")]
    MissingValue(String),
    #[error("unknown field {0:?}: expected source, target, uid, gid or mode")]
    UnknownFileField(String),
    #[error("source is missing: expected the name of a secret or config")]
    MissingSource,
    #[error("invalid mode {0:?}: expected a file mode, for example 0440")]
    InvalidMode(String),
    #[error("unknown field {0:?}: expected name, alias or driver-opt")]
    UnknownNetworkField(String),
    #[error("name is missing: expected the name of a network")]
    MissingNetworkName,
    #[error("expected file://NAME, registry://NAME or config://NAME")]
    CredentialSpec,
}

/// The value of `--secret` or `--config`: `NAME`, or `source=NAME,target=…,uid=…,gid=…,mode=…`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileReferenceFlag {
    source: String,
    target: String,
    uid: String,
    gid: String,
    mode: u32,
}

impl FromStr for FileReferenceFlag {
    type Err = ReferenceFlagError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut file = Self {
            source: String::new(),
            target: String::new(),
            uid: "0".to_owned(),
            gid: "0".to_owned(),
            mode: 0o444,
        };

        if !text.contains(['=', ',']) {
            text.clone_into(&mut file.source);
        } else {
            for field in split_fields(text)? {
                let (key, value) = field
                    .split_once('=')
                    .ok_or_else(|| ReferenceFlagError::MissingValue(field.clone()))?;
                match key.trim().to_ascii_lowercase().as_str() {
                    "source" | "src" => value.clone_into(&mut file.source),
                    "target" => value.clone_into(&mut file.target),
                    "uid" => value.clone_into(&mut file.uid),
                    "gid" => value.clone_into(&mut file.gid),
                    "mode" => file.mode = parse_mode(value)?,
                    _ => return Err(ReferenceFlagError::UnknownFileField(key.to_owned())),
                }
            }
        }

        if file.source.is_empty() {
            return Err(ReferenceFlagError::MissingSource);
        }
        if file.target.is_empty() {
            file.target.clone_from(&file.source);
        }
        Ok(file)
    }
}

/// Parses a file mode like Go parses an integer: a leading 0 means octal.
fn parse_mode(text: &str) -> Result<u32, ReferenceFlagError> {
    let parsed = match text.strip_prefix("0o").or_else(|| text.strip_prefix('0')) {
        Some("") => Ok(0),
        Some(octal) => u32::from_str_radix(octal, 8),
        None => text.parse(),
    };
    parsed.map_err(|_| ReferenceFlagError::InvalidMode(text.to_owned()))
}

/// The value of `--network`: `NAME`, or `name=NAME,alias=…,driver-opt=KEY=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkFlag {
    name: String,
    aliases: Vec<String>,
    driver_options: StringMap,
}

impl FromStr for NetworkFlag {
    type Err = ReferenceFlagError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut network = Self {
            name: String::new(),
            aliases: Vec::new(),
            driver_options: StringMap::new(),
        };

        if !text.contains(['=', ',']) {
            text.clone_into(&mut network.name);
        } else {
            for field in split_fields(text)? {
                let (key, value) = field
                    .split_once('=')
                    .ok_or_else(|| ReferenceFlagError::MissingValue(field.clone()))?;
                match key.trim().to_ascii_lowercase().as_str() {
                    "name" => value.clone_into(&mut network.name),
                    "alias" => network.aliases.push(value.to_owned()),
                    "driver-opt" => {
                        let missing = || ReferenceFlagError::MissingValue(field.clone());
                        let (option, value) = value.split_once('=').ok_or_else(missing)?;
                        network
                            .driver_options
                            .insert(option.trim().to_owned(), value.trim().to_owned());
                    }
                    _ => return Err(ReferenceFlagError::UnknownNetworkField(key.to_owned())),
                }
            }
        }

        if network.name.is_empty() {
            return Err(ReferenceFlagError::MissingNetworkName);
        }
        Ok(network)
    }
}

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

/// Docker's flags for Windows containers. They are hidden, because such tasks cannot run on Linux.
#[derive(Debug, Default, Args)]
struct WindowsFlags {
    #[arg(long, hide = true)]
    isolation: Option<String>,
    #[arg(long, hide = true, value_parser = parse_credential_spec)]
    credential_spec: Option<CredentialSpecFlag>,
}

/// The value of `--credential-spec`: `SCHEME://NAME`.
#[derive(Debug, Clone)]
struct CredentialSpecFlag {
    /// The key in Docker's `CredentialSpec` that the scheme stands for.
    key: &'static str,
    name: String,
}

fn parse_credential_spec(text: &str) -> Result<CredentialSpecFlag, ReferenceFlagError> {
    let (scheme, name) = text.split_once("://").unwrap_or_default();
    let key = match scheme {
        "file" => "File",
        "registry" => "Registry",
        "config" => "Config",
        _ => return Err(ReferenceFlagError::CredentialSpec),
    };

    Ok(CredentialSpecFlag {
        key,
        name: name.to_owned(),
    })
}

impl WindowsFlags {
    async fn apply(&self, spec: &mut ServiceSpec, client: &Client) -> Result<(), CliError> {
        let container = spec.container_mut();
        if let Some(isolation) = &self.isolation {
            container.isolation = Some(isolation.clone());
        }
        let Some(CredentialSpecFlag { key, name }) = self.credential_spec.clone() else {
            return Ok(());
        };

        // A config is named by its id. It also needs a reference, which has a runtime instead of a
        // file.
        let source = if key == "Config" {
            let id = resolve_object_id("config", &name, client).await?;
            let config = ConfigReference {
                id: Some(id.clone()),
                name: Some(name),
                runtime: Some(StringMap::new()),
                ..Default::default()
            };
            edit_list(&mut container.configs, |list| {
                list.retain(|entry| entry.runtime.is_none());
                list.push(config);
            });
            id
        } else {
            name
        };

        let privileges = container.privileges.get_or_insert_default();
        privileges.credential_spec = Some([(key.to_owned(), source)].into());
        Ok(())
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

    crate::spec_diff::migrate_networks(spec);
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
