//! The top-level networks, secrets and configs of a Compose file.

use crate::NAMESPACE_LABEL;
use crate::context::{Context, LoadReport};
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::service::restrictions;
use crate::text::read_bytes;
use peer_api_types::{Driver, Ipam, IpamConfig, NetworkCreateRequest, omit_empty};
use peer_model::limits::{MAX_CONFIG_BYTES, MAX_SECRET_BYTES};
use serde_json::Value;
use std::collections::BTreeMap;

/// A top-level network.
#[derive(Debug)]
pub struct Network {
    /// Name in the Compose file.
    pub short_name: String,
    /// Name in the cluster.
    pub name: String,
    /// Body of the create request. `None` for an external network, which must already exist.
    pub create: Option<NetworkCreateRequest>,
    /// The key `internal`, which an external network can have too.
    pub internal: Option<bool>,
    /// The key `attachable`, which an external network can have too.
    pub attachable: Option<bool>,
}

/// Returns true if the engine provides the network with this name. Such a network has no aliases,
/// and a deploy does not look it up.
pub fn is_predefined_network(name: &str) -> bool {
    ["default", "bridge", "host", "none"].contains(&name) || name.starts_with("container:")
}

/// The type of a [`FileObject`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// A secret.
    Secret,
    /// A config. Unlike a secret, it may have inline `content`.
    Config,
}

impl FileKind {
    /// Returns `secret` or `config`.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    /// Returns `secrets` or `configs`, which is both the Compose key and the API's path segment.
    pub fn plural(self) -> &'static str {
        match self {
            Self::Secret => "secrets",
            Self::Config => "configs",
        }
    }
}

/// A secret or a config.
pub struct FileObject {
    /// Name in the Compose file.
    pub short_name: String,
    /// Name in the cluster, without a version suffix.
    pub name: String,
    /// `None` for an external object, which must already exist.
    pub content: Option<Content>,
}

/// The data and metadata from which a secret or config is created.
pub struct Content {
    /// Labels, including the stack's namespace label.
    pub labels: BTreeMap<String, String>,
    /// The raw content.
    pub data: Vec<u8>,
    /// The plugin that provides the content of a secret. `data` is then empty.
    pub driver: Option<Driver>,
    /// The template driver, if the content is a template.
    pub template_driver: Option<String>,
}

impl std::fmt::Debug for FileObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FileObject({})", self.name)
    }
}

/// The name of a network, volume, secret or config in the cluster.
pub struct ResolvedName {
    /// The name, with the stack prefix if it needs one.
    pub name: String,
    /// True if the resource must already exist.
    pub is_external: bool,
}

/// Returns a resource's name in the cluster. The stack prefix is added unless the resource is
/// external or sets `name`.
pub fn resolve_name(
    short_name: &str,
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<ResolvedName, ComposeError> {
    let mut explicit_name = field.non_empty("name")?;

    let is_external = match field.get("external") {
        // Legacy syntax: `external: {name: x}`.
        Some(external) if external.value.is_object() => {
            explicit_name = external.non_empty("name")?.or(explicit_name);
            true
        }
        Some(external) => external.boolean()?,
        None => false,
    };

    let name = match explicit_name {
        Some(name) => name,
        None if is_external => short_name.to_owned(),
        None => context.scoped(short_name),
    };
    Ok(ResolvedName { name, is_external })
}

/// Returns the resource's labels plus the stack's namespace label.
pub fn labels_with_namespace(
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<BTreeMap<String, String>, ComposeError> {
    let mut labels = field.optional("labels", Field::labels)?.unwrap_or_default();
    labels.insert(NAMESPACE_LABEL.to_owned(), context.stack.to_owned());
    Ok(labels)
}

/// Converts the `networks` section, adding the `default` network if it is not declared.
pub fn networks(
    section: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<Network>, ComposeError> {
    let mut entries = section.entries()?;
    if !section.map()?.contains_key("default") {
        entries.push(("default", Field::new("networks.default", &Value::Null)));
    }

    let mut networks = Vec::new();
    for (short_name, field) in entries {
        networks.push(network(
            short_name,
            &field.or_empty_mapping(),
            context,
            report,
        )?);
    }
    Ok(networks)
}

fn network(
    short_name: &str,
    field: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Network, ComposeError> {
    let known = [
        "name",
        "external",
        "driver",
        "driver_opts",
        "ipam",
        "internal",
        "attachable",
        "labels",
    ];
    field.check_keys(&known, &["enable_ipv6"], report)?;
    restrictions::check_network(field)?;

    let ResolvedName { name, is_external } = resolve_name(short_name, field, context)?;
    let create = if is_external {
        None
    } else {
        Some(network_create_request(&name, field, context, report)?)
    };

    Ok(Network {
        short_name: short_name.to_owned(),
        name,
        create,
        internal: field.optional("internal", Field::boolean)?,
        attachable: field.optional("attachable", Field::boolean)?,
    })
}

fn network_create_request(
    name: &str,
    field: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<NetworkCreateRequest, ComposeError> {
    let driver = field.non_empty("driver")?;

    Ok(NetworkCreateRequest {
        name: Some(name.to_owned()),
        driver: Some(driver.unwrap_or_else(|| "overlay".to_owned())),
        options: field.optional("driver_opts", Field::labels)?,
        internal: field.optional("internal", Field::boolean)?,
        attachable: field.optional("attachable", Field::boolean)?,
        ipam: field
            .optional("ipam", |field| ipam(field, report))?
            .and_then(omit_empty),
        labels: Some(labels_with_namespace(field, context)?),
        ..NetworkCreateRequest::default()
    })
}

/// Converts a network's `ipam`, which configures how its addresses are assigned.
fn ipam(field: &Field<'_>, report: &mut LoadReport) -> Result<Ipam, ComposeError> {
    field.check_keys(&["driver", "config"], &["options"], report)?;
    let driver = field.non_empty("driver")?;

    let mut configs = Vec::new();
    for config in field.optional_items("config")? {
        configs.push(ipam_config(&config, report)?);
    }

    Ok(Ipam {
        driver,
        config: omit_empty(configs),
        ..Ipam::default()
    })
}

fn ipam_config(field: &Field<'_>, report: &mut LoadReport) -> Result<IpamConfig, ComposeError> {
    let known = ["subnet", "gateway", "ip_range", "aux_addresses"];
    field.check_keys(&known, &[], report)?;

    let mut config = IpamConfig {
        subnet: field.optional("subnet", Field::text)?,
        gateway: field.optional("gateway", Field::text)?,
        ip_range: field.optional("ip_range", Field::text)?,
        ..IpamConfig::default()
    };

    let auxiliary = field.optional("aux_addresses", Field::labels)?;
    config.set_auxiliary_addresses(auxiliary.unwrap_or_default());
    Ok(config)
}

/// Converts the `secrets` or `configs` section and reads the content of each entry.
pub fn file_objects(
    section: &Field<'_>,
    kind: FileKind,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<FileObject>, ComposeError> {
    let mut files = Vec::new();
    for (short_name, field) in section.entries()? {
        files.push(file_object(short_name, &field, kind, context, report)?);
    }
    Ok(files)
}

fn file_object(
    short_name: &str,
    field: &Field<'_>,
    kind: FileKind,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<FileObject, ComposeError> {
    let mut known = vec![
        "name",
        "external",
        "file",
        "environment",
        "content",
        "labels",
        "template_driver",
    ];
    if kind == FileKind::Secret {
        known.extend(["driver", "driver_opts"]);
    }
    field.check_keys(&known, &[], report)?;

    let options = field.optional("driver_opts", Field::labels)?;
    let driver = field.non_empty("driver")?.map(|name| Driver {
        name: Some(name),
        options,
        ..Driver::default()
    });

    let ResolvedName { name, is_external } = resolve_name(short_name, field, context)?;
    let content = if is_external {
        None
    } else {
        Some(content(field, kind, driver, context)?)
    };

    Ok(FileObject {
        short_name: short_name.to_owned(),
        name,
        content,
    })
}

fn content(
    field: &Field<'_>,
    kind: FileKind,
    driver: Option<Driver>,
    context: &Context<'_>,
) -> Result<Content, ComposeError> {
    let labels = labels_with_namespace(field, context)?;
    let data = match driver {
        Some(_) => Vec::new(),
        None => read_data(field, kind, context)?,
    };

    Ok(Content {
        labels,
        data,
        driver,
        template_driver: field.non_empty("template_driver")?,
    })
}

/// Returns the data of a secret or config, from the first of `file`, `environment` and `content`.
fn read_data(
    field: &Field<'_>,
    kind: FileKind,
    context: &Context<'_>,
) -> Result<Vec<u8>, ComposeError> {
    if let Some(file) = field.get("file") {
        let path = context.path(&file.text()?);
        let max_bytes = match kind {
            FileKind::Secret => MAX_SECRET_BYTES,
            FileKind::Config => MAX_CONFIG_BYTES,
        };
        return read_bytes(&path, max_bytes).map_err(|error| file.error(error));
    }

    if let Some(environment) = field.get("environment") {
        let variable = environment.text()?;
        return match context.variables.get(&variable) {
            Some(value) => Ok(value.as_bytes().to_vec()),
            None => Err(environment.error(KeyError::UnsetVariable(variable))),
        };
    }

    if kind == FileKind::Config
        && let Some(content) = field.get("content")
    {
        return Ok(content.text()?.into_bytes());
    }

    Err(field.error(KeyError::MissingContent))
}
