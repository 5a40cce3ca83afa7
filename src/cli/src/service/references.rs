//! The `--secret`, `--config` and `--network` flags.
//!
//! Users give names, but Docker's spec requires ids. Each name is therefore resolved before the
//! spec is sent.

use super::flags::edit_list;
use crate::client::{Client, escaped, with_query};
use crate::error::CliError;
use crate::json::{Object, child_object, items, str_at};
use clap::Args;
use peer_compose::syntax::split_fields;
use peer_model::spec::HOST_NETWORK;
use serde_json::{Value, json};
use std::str::FromStr;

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
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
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
            for field in split_fields(text).map_err(|error| error.to_string())? {
                let (key, value) = field.split_once('=').ok_or_else(|| format!("{field}: expected {field}=VALUE"))?;
                match key.trim().to_ascii_lowercase().as_str() {
                    "source" | "src" => value.clone_into(&mut file.source),
                    "target" => value.clone_into(&mut file.target),
                    "uid" => value.clone_into(&mut file.uid),
                    "gid" => value.clone_into(&mut file.gid),
                    "mode" => file.mode = parse_mode(value)?,
                    _ => return Err(format!("unknown field {key:?}: expected source, target, uid, gid or mode")),
                }
            }
        }
        if file.source.is_empty() {
            return Err("source is missing: expected the name of a secret or config".to_owned());
        }
        if file.target.is_empty() {
            file.target.clone_from(&file.source);
        }
        Ok(file)
    }
}

/// Parses a file mode like Go parses an integer: a leading 0 means octal.
fn parse_mode(text: &str) -> Result<u32, String> {
    let parsed = match text.strip_prefix("0o").or_else(|| text.strip_prefix('0')) {
        Some("") => Ok(0),
        Some(octal) => u32::from_str_radix(octal, 8),
        None => text.parse(),
    };
    parsed.map_err(|_| format!("invalid mode {text:?}: expected a file mode, for example 0440"))
}

/// The value of `--network`: `NAME`, or `name=NAME,alias=…`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkFlag {
    name: String,
    aliases: Vec<String>,
}

impl FromStr for NetworkFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut network = Self { name: String::new(), aliases: Vec::new() };
        if !text.contains(['=', ',']) {
            text.clone_into(&mut network.name);
        } else {
            for field in split_fields(text).map_err(|error| error.to_string())? {
                let (key, value) = field.split_once('=').ok_or_else(|| format!("{field}: expected {field}=VALUE"))?;
                match key.trim().to_ascii_lowercase().as_str() {
                    "name" => value.clone_into(&mut network.name),
                    "alias" => network.aliases.push(value.to_owned()),
                    "driver-opt" => return Err("network driver options are not supported yet".to_owned()),
                    _ => return Err(format!("unknown field {key:?}: expected name or alias")),
                }
            }
        }
        if network.name.is_empty() {
            return Err("name is missing: expected the name of a network".to_owned());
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
    /// Attach the service to a network (NAME or name=NAME[,alias=…])
    #[arg(long, value_name = "NETWORK")]
    network: Vec<NetworkFlag>,
    #[command(flatten)]
    default_only: DefaultOnlyFlags,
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
    default_only: DefaultOnlyFlags,
}

/// Docker flags that are accepted only with their default value. Flags that are never accepted are
/// listed in the `unsupported_flags` module.
#[derive(Debug, Default, Args)]
struct DefaultOnlyFlags {
    #[arg(long, hide = true, value_parser = parse_isolation)]
    isolation: Option<String>,
}

fn parse_isolation(text: &str) -> Result<String, String> {
    if text == "default" { Ok(text.to_owned()) } else { Err("this flag only applies to Windows containers".to_owned()) }
}

#[derive(Clone, Copy)]
struct ObjectKind {
    noun: &'static str,
    /// The key of the list in `ContainerSpec`. `id_key` and `name_key` are keys of its entries.
    list_key: &'static str,
    id_key: &'static str,
    name_key: &'static str,
}

const SECRET: ObjectKind =
    ObjectKind { noun: "secret", list_key: "Secrets", id_key: "SecretID", name_key: "SecretName" };
const CONFIG: ObjectKind =
    ObjectKind { noun: "config", list_key: "Configs", id_key: "ConfigID", name_key: "ConfigName" };

impl ReferenceArgs {
    /// Resolves the names and adds the references to `spec`. Fails if an object does not exist, or
    /// if a network is local to one node.
    pub async fn apply(&self, spec: &mut Object, client: &Client) -> Result<(), CliError> {
        edit_file_references(SECRET, &self.secret, &[], spec, client).await?;
        edit_file_references(CONFIG, &self.config, &[], spec, client).await?;
        edit_networks(&self.network, &[], spec, client).await
    }
}

impl ReferenceEdits {
    /// Resolves the names and updates the references in `spec`. Fails if a network or an added
    /// object does not exist, or if a network is local to one node.
    pub async fn apply(&self, spec: &mut Object, client: &Client) -> Result<(), CliError> {
        edit_file_references(SECRET, &self.secret_add, &self.secret_rm, spec, client).await?;
        edit_file_references(CONFIG, &self.config_add, &self.config_rm, spec, client).await?;
        edit_networks(&self.network_add, &self.network_rm, spec, client).await
    }
}

/// Adds and removes secret or config references. An added reference replaces one with the same name
/// and target.
async fn edit_file_references(
    kind: ObjectKind,
    add: &[FileReferenceFlag],
    rm: &[String],
    spec: &mut Object,
    client: &Client,
) -> Result<(), CliError> {
    let mut added = Vec::with_capacity(add.len());
    for file in add {
        added.push(json!({
            "File": { "Name": file.target, "UID": file.uid, "GID": file.gid, "Mode": file.mode },
            kind.id_key: resolve_object_id(kind, &file.source, client).await?,
            kind.name_key: file.source,
        }));
    }
    if add.is_empty() && rm.is_empty() {
        return Ok(());
    }
    let (name, target) = (format!("/{}", kind.name_key), "/File/Name");
    edit_list(child_object(child_object(spec, "TaskTemplate"), "ContainerSpec"), kind.list_key, |list| {
        list.retain(|entry| !rm.iter().any(|rm| rm == str_at(entry, &name)));
        list.retain(|entry| {
            !added
                .iter()
                .any(|new| str_at(new, &name) == str_at(entry, &name) && str_at(new, target) == str_at(entry, target))
        });
        list.extend(added);
    });
    Ok(())
}

async fn resolve_object_id(kind: ObjectKind, name: &str, client: &Client) -> Result<String, CliError> {
    let filters = json!({ "name": { name: true } }).to_string();
    let objects = client.get(&with_query(&format!("/{}s", kind.noun), &[("filters", &filters)])).await?;
    // The name filter also matches prefixes, so look for the exact name.
    let exact_match = items(&objects).iter().find(|object| str_at(object, "/Spec/Name") == name);
    exact_match.map(|object| str_at(object, "/ID").to_owned()).ok_or_else(|| {
        CliError::new(format!("no such {}: {name}", kind.noun))
            .hint(format!("create it with: peer {} create {name} FILE", kind.noun))
    })
}

async fn edit_networks(add: &[NetworkFlag], rm: &[String], spec: &mut Object, client: &Client) -> Result<(), CliError> {
    let mut added = Vec::with_capacity(add.len());
    for network in add {
        let id = resolve_network_id(&network.name, client).await?;
        added.push(match network.aliases.as_slice() {
            [] => json!({ "Target": id }),
            aliases => json!({ "Target": id, "Aliases": aliases }),
        });
    }
    let mut removed = Vec::with_capacity(rm.len());
    for name in rm {
        removed.extend([resolve_network_id(name, client).await?, name.clone()]);
    }
    if added.is_empty() && removed.is_empty() {
        return Ok(());
    }
    let target = |entry: &Value| str_at(entry, "/Target").to_owned();
    edit_list(child_object(spec, "TaskTemplate"), "Networks", |list| {
        list.retain(|entry| !removed.contains(&target(entry)) && !added.iter().any(|new| target(new) == target(entry)));
        list.extend(added);
    });
    Ok(())
}

async fn resolve_network_id(name: &str, client: &Client) -> Result<String, CliError> {
    // The host network has a different id on every node, so the spec uses its name.
    if name == HOST_NETWORK {
        return Ok(name.to_owned());
    }
    match client.get(&format!("/networks/{}", escaped(name))).await {
        Ok(network) if str_at(&network, "/Scope") == "local" => {
            Err(CliError::new(format!("network {name} is local to this node: a service needs a cluster-wide network"))
                .hint("create one with: docker network create -d overlay NAME"))
        }
        Ok(network) => Ok(str_at(&network, "/Id").to_owned()),
        Err(error) if error.is_not_found() => Err(CliError::new(format!("no such network: {name}"))
            .hint(format!("create it with: docker network create -d overlay {name}"))),
        Err(error) => Err(error.into()),
    }
}
