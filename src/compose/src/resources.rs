//! The top-level networks, secrets and configs of a Compose file.

use crate::NAMESPACE_LABEL;
use crate::context::{Context, LoadReport};
use crate::error::{ComposeError, KeyError, ReadError};
use crate::field::Field;
use peer_api_types::{Driver, Ipam, IpamConfig, NetworkCreateRequest, omit_empty};
use serde_json::{Map, Value};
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

/// Returns a resource's name in the cluster and whether it is external. The stack prefix is added
/// unless it is external or sets `name`.
pub fn resolve_name(
    short_name: &str,
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<(String, bool), ComposeError> {
    let explicit_name = field.non_empty("name")?;
    match field.get("external") {
        // Legacy syntax: `external: {name: x}`.
        Some(external) if external.value.is_object() => {
            let name = external.non_empty("name")?;
            Ok((
                name.or(explicit_name)
                    .unwrap_or_else(|| short_name.to_owned()),
                true,
            ))
        }
        Some(external) if external.boolean()? => {
            Ok((explicit_name.unwrap_or_else(|| short_name.to_owned()), true))
        }
        _ => Ok((
            explicit_name.unwrap_or_else(|| context.scoped(short_name)),
            false,
        )),
    }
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
    let empty = Value::Object(Map::new());
    let mut networks = Vec::new();
    let entries = section.entries()?;
    let mut entries: Vec<(&str, Field<'_>)> = entries
        .into_iter()
        .map(|(key, field)| {
            (
                key,
                if field.value.is_null() {
                    Field::new(field.path, &empty)
                } else {
                    field
                },
            )
        })
        .collect();
    if !entries.iter().any(|(key, _)| *key == "default") {
        entries.push(("default", Field::new("networks.default", &empty)));
    }
    for (short_name, field) in entries {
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
        let (name, external) = resolve_name(short_name, &field, context)?;
        if external {
            networks.push(Network {
                short_name: short_name.to_owned(),
                name,
                create: None,
            });
            continue;
        }
        let create = NetworkCreateRequest {
            name: Some(name.clone()),
            driver: Some(
                field
                    .non_empty("driver")?
                    .unwrap_or_else(|| "overlay".to_owned()),
            ),
            options: field.optional("driver_opts", Field::labels)?,
            internal: field.optional("internal", Field::boolean)?,
            attachable: field.optional("attachable", Field::boolean)?,
            ipam: field
                .optional("ipam", |field| ipam(field, report))?
                .and_then(omit_empty),
            labels: Some(labels_with_namespace(&field, context)?),
            ..NetworkCreateRequest::default()
        };
        networks.push(Network {
            short_name: short_name.to_owned(),
            name,
            create: Some(create),
        });
    }
    Ok(networks)
}

fn ipam(field: &Field<'_>, report: &mut LoadReport) -> Result<Ipam, ComposeError> {
    field.check_keys(&["driver", "config"], &["options"], report)?;
    let driver = field.non_empty("driver")?;
    let mut configs = Vec::new();
    for config in field.optional_items("config")? {
        config.check_keys(
            &["subnet", "gateway", "ip_range", "aux_addresses"],
            &[],
            report,
        )?;
        let mut subnet = IpamConfig {
            subnet: config.optional("subnet", Field::text)?,
            gateway: config.optional("gateway", Field::text)?,
            ip_range: config.optional("ip_range", Field::text)?,
            ..IpamConfig::default()
        };
        subnet.set_auxiliary_addresses(
            config
                .optional("aux_addresses", Field::labels)?
                .unwrap_or_default(),
        );
        configs.push(subnet);
    }
    Ok(Ipam {
        driver,
        config: omit_empty(configs),
        ..Ipam::default()
    })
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
        let (name, external) = resolve_name(short_name, &field, context)?;
        let content = match external {
            true => None,
            false => Some(Content {
                labels: labels_with_namespace(&field, context)?,
                data: if driver.is_some() {
                    Vec::new()
                } else {
                    read_content(&field, kind, context)?
                },
                driver,
                template_driver: field.non_empty("template_driver")?,
            }),
        };
        files.push(FileObject {
            short_name: short_name.to_owned(),
            name,
            content,
        });
    }
    Ok(files)
}

fn read_content(
    field: &Field<'_>,
    kind: FileKind,
    context: &Context<'_>,
) -> Result<Vec<u8>, ComposeError> {
    if let Some(file) = field.get("file") {
        let path = context.path(&file.text()?);
        return std::fs::read(&path).map_err(|error| file.error(ReadError::Io(path, error)));
    }
    if let Some(name) = field.get("environment") {
        let variable = name.text()?;
        let value = context.variables.get(&variable);
        return value
            .map(|value| value.as_bytes().to_vec())
            .ok_or_else(|| name.error(KeyError::UnsetVariable(variable)));
    }
    match field.get("content").filter(|_| kind == FileKind::Config) {
        Some(content) => Ok(content.text()?.into_bytes()),
        None => Err(field.error(KeyError::MissingContent)),
    }
}
