//! The top-level networks, secrets and configs of a Compose file.

use crate::NAMESPACE_LABEL;
use crate::context::Context;
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::include::value_of_variable;
use crate::service::restrictions;
use crate::text::read_bytes;
use peer_api_types::{Driver, Ipam, IpamConfig, NetworkCreateRequest, omit_empty};
use peer_model::limits::{MAX_CONFIG_BYTES, MAX_SECRET_BYTES};
use peer_model::networks::{NETWORK_MTU, OVERLAY};
use serde_json::Value;
use std::collections::BTreeMap;

/// The driver of a network that ends at its node. It is Docker Compose's default.
pub const BRIDGE_DRIVER: &str = "bridge";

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

    /// Returns the path in the container of the object `source` without a `target`.
    pub(crate) fn default_target(self, source: &str) -> String {
        match self {
            Self::Secret => format!("/run/secrets/{source}"),
            Self::Config => format!("/{source}"),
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
pub fn networks(section: &Field<'_>, context: &Context<'_>) -> Result<Vec<Network>, ComposeError> {
    let mut entries = section.entries()?;
    if !section.map()?.contains_key("default") {
        entries.push(("default", Field::new("networks.default", &Value::Null)));
    }

    let mut networks = Vec::new();
    for (short_name, field) in entries {
        networks.push(network(short_name, &field.or_empty_mapping(), context)?);
    }
    Ok(networks)
}

/// Returns a network of the stack that the files do not declare.
pub fn implicit_network(short_name: &str, context: &Context<'_>) -> Result<Network, ComposeError> {
    let field = Field::new(short_name, &Value::Null).or_empty_mapping();
    network(short_name, &field, context)
}

fn network(
    short_name: &str,
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<Network, ComposeError> {
    field.expect_mapping()?;
    restrictions::check_network(field)?;

    let ResolvedName { name, is_external } = resolve_name(short_name, field, context)?;
    let create = if is_external {
        None
    } else {
        Some(network_create_request(&name, field, context)?)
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
) -> Result<NetworkCreateRequest, ComposeError> {
    let driver = field.non_empty("driver")?;

    let mut request = NetworkCreateRequest {
        name: Some(name.to_owned()),
        driver: Some(driver.as_deref().unwrap_or(OVERLAY).to_owned()),
        options: field.optional("driver_opts", Field::labels)?,
        internal: field.optional("internal", Field::boolean)?,
        attachable: field.optional("attachable", Field::boolean)?,
        ipam: field.optional("ipam", ipam)?.and_then(omit_empty),
        labels: Some(labels_with_namespace(field, context)?),
        ..NetworkCreateRequest::default()
    };

    // In a project, a bridge is the ordinary network on which all services reach each other.
    let is_bridge = driver.is_none_or(|driver| driver == BRIDGE_DRIVER);
    if context.dialect.has(Rule::ConnectsLikeCompose) && is_bridge {
        turn_into_overlay(&mut request);
    }
    Ok(request)
}

/// Makes a bridge span all nodes, without the settings that only describe one machine's device.
fn turn_into_overlay(request: &mut NetworkCreateRequest) {
    request.driver = Some(OVERLAY.to_owned());

    let mut options = request.options.take().unwrap_or_default();
    options.retain(|key, value| !is_device_option(key, value));
    request.options = omit_empty(options);

    // The key `enable_ipv6` has its own warning.
    let mut ipam = request.ipam.take().unwrap_or_default();
    let mut configs = ipam.config.take().unwrap_or_default();
    configs.retain(|config| !config.is_ipv6());
    ipam.config = omit_empty(configs);
    request.ipam = omit_empty(ipam);
}

/// Returns true for an option of a bridge that an overlay does not need. Those that restrict a
/// network have already been refused.
fn is_device_option(key: &str, value: &str) -> bool {
    match key {
        "com.docker.network.driver.mtu" => value.parse().is_ok_and(|mtu: u16| mtu > NETWORK_MTU),
        "com.docker.network.enable_ipv6" => true,
        _ => key.starts_with("com.docker.network.bridge."),
    }
}

/// Converts a network's `ipam`, which configures how its addresses are assigned.
fn ipam(field: &Field<'_>) -> Result<Ipam, ComposeError> {
    field.expect_mapping()?;
    let driver = field.non_empty("driver")?;

    let mut configs = Vec::new();
    for config in field.optional_items("config")? {
        configs.push(ipam_config(&config)?);
    }

    Ok(Ipam {
        driver,
        config: omit_empty(configs),
        ..Ipam::default()
    })
}

fn ipam_config(field: &Field<'_>) -> Result<IpamConfig, ComposeError> {
    field.expect_mapping()?;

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
) -> Result<Vec<FileObject>, ComposeError> {
    let mut files = Vec::new();
    for (short_name, field) in section.entries()? {
        files.push(file_object(short_name, &field, kind, context)?);
    }
    Ok(files)
}

fn file_object(
    short_name: &str,
    field: &Field<'_>,
    kind: FileKind,
    context: &Context<'_>,
) -> Result<FileObject, ComposeError> {
    field.expect_mapping()?;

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
        return match value_of_variable(field, &variable, context) {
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
