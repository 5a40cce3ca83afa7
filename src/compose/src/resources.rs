//! The top-level networks, secrets and configs of a Compose file.

use super::field::Field;
use super::{Context, LoadReport, NAMESPACE_LABEL};
use crate::error::CliError;
use crate::json::{Object, put};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A top-level network.
#[derive(Debug)]
pub struct Network {
    /// Name in the Compose file.
    pub short_name: String,
    /// Name in the cluster.
    pub name: String,
    /// Body of the create request. `None` for an external network, which must already exist.
    pub create: Option<Value>,
}

/// The type of a [`FileObject`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// A secret.
    Secret,
    /// A config. Unlike a secret, it may have inline `content`.
    Config,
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
    /// The template driver, if the content is a template.
    pub template_driver: Option<String>,
}

impl Content {
    /// Returns the `Templating` field of Docker's spec, which is null without a driver.
    pub fn templating(&self) -> Value {
        self.template_driver.as_ref().map_or(Value::Null, |name| json!({ "Name": name }))
    }
}

impl std::fmt::Debug for FileObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FileObject({})", self.name)
    }
}

/// Returns a resource's name in the cluster and whether it is external. The stack prefix is added
/// unless it is external or sets `name`.
pub fn resolve_name(short_name: &str, field: &Field<'_>, context: &Context<'_>) -> Result<(String, bool), CliError> {
    let explicit_name = field.get("name").map(|name| name.text()).transpose()?;
    match field.get("external") {
        // Legacy syntax: `external: {name: x}`.
        Some(external) if external.value.is_object() => {
            let name = external.get("name").map(|name| name.text()).transpose()?;
            Ok((name.or(explicit_name).unwrap_or_else(|| short_name.to_owned()), true))
        }
        Some(external) if external.boolean()? => Ok((explicit_name.unwrap_or_else(|| short_name.to_owned()), true)),
        _ => Ok((explicit_name.unwrap_or_else(|| context.scoped(short_name)), false)),
    }
}

/// Returns the resource's labels plus the stack's namespace label.
pub fn labels_with_namespace(field: &Field<'_>, context: &Context<'_>) -> Result<BTreeMap<String, String>, CliError> {
    let mut labels = field.get("labels").map(|labels| labels.labels()).transpose()?.unwrap_or_default();
    labels.insert(NAMESPACE_LABEL.to_owned(), context.stack.to_owned());
    Ok(labels)
}

/// Converts the `networks` section, adding the `default` network if it is not declared.
pub fn networks(section: &Field<'_>, context: &Context<'_>, report: &mut LoadReport) -> Result<Vec<Network>, CliError> {
    let empty = Value::Object(Object::new());
    let mut networks = Vec::new();
    let entries = section.entries()?;
    let mut entries: Vec<(&str, Field<'_>)> = entries
        .into_iter()
        .map(|(key, field)| (key, if field.value.is_null() { Field::new(field.path, &empty) } else { field }))
        .collect();
    if !entries.iter().any(|(key, _)| *key == "default") {
        entries.push(("default", Field::new("networks.default", &empty)));
    }
    for (short_name, field) in entries {
        let known = ["name", "external", "driver", "driver_opts", "ipam", "internal", "attachable", "labels"];
        field.check_keys(&known, &["enable_ipv6"], report)?;
        let (name, external) = resolve_name(short_name, &field, context)?;
        if external {
            networks.push(Network { short_name: short_name.to_owned(), name, create: None });
            continue;
        }
        let mut create = Object::new();
        put(&mut create, "Name", name.as_str());
        let driver = field.get("driver").map(|driver| driver.text()).transpose()?;
        put(&mut create, "Driver", driver.unwrap_or_else(|| "overlay".to_owned()));
        put(&mut create, "Scope", "swarm");
        if let Some(options) = field.get("driver_opts") {
            put(&mut create, "Options", json!(options.labels()?));
        }
        for (key, name) in [("internal", "Internal"), ("attachable", "Attachable")] {
            if let Some(flag) = field.get(key) {
                put(&mut create, name, flag.boolean()?);
            }
        }
        if let Some(ipam) = field.get("ipam") {
            put(&mut create, "IPAM", self::ipam(&ipam, report)?);
        }
        put(&mut create, "Labels", json!(labels_with_namespace(&field, context)?));
        networks.push(Network { short_name: short_name.to_owned(), name, create: Some(Value::Object(create)) });
    }
    Ok(networks)
}

fn ipam(field: &Field<'_>, report: &mut LoadReport) -> Result<Value, CliError> {
    field.check_keys(&["driver", "config"], &["options"], report)?;
    let driver = field.get("driver").map(|driver| driver.text()).transpose()?;
    let mut configs = Vec::new();
    for config in field.get("config").map(|config| config.items()).transpose()?.unwrap_or_default() {
        config.check_keys(&["subnet", "gateway", "ip_range"], &["aux_addresses"], report)?;
        let mut entry = Object::new();
        for (key, name) in [("subnet", "Subnet"), ("gateway", "Gateway"), ("ip_range", "IPRange")] {
            if let Some(text) = config.get(key) {
                put(&mut entry, name, text.text()?);
            }
        }
        configs.push(Value::Object(entry));
    }
    Ok(json!({ "Driver": driver.unwrap_or_else(|| "default".to_owned()), "Config": configs }))
}

/// Converts the `secrets` or `configs` section and reads the content of each entry.
pub fn file_objects(
    section: &Field<'_>,
    kind: FileKind,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<FileObject>, CliError> {
    let mut files = Vec::new();
    for (short_name, field) in section.entries()? {
        field.check_keys(
            &["name", "external", "file", "environment", "content", "labels", "template_driver"],
            &[],
            report,
        )?;
        let (name, external) = resolve_name(short_name, &field, context)?;
        let content = match external {
            true => None,
            false => Some(Content {
                labels: labels_with_namespace(&field, context)?,
                data: read_content(&field, kind, context)?,
                template_driver: field.get("template_driver").map(|driver| driver.text()).transpose()?,
            }),
        };
        files.push(FileObject { short_name: short_name.to_owned(), name, content });
    }
    Ok(files)
}

fn read_content(field: &Field<'_>, kind: FileKind, context: &Context<'_>) -> Result<Vec<u8>, CliError> {
    if let Some(file) = field.get("file") {
        let path = context.path(&file.text()?);
        return std::fs::read(&path).map_err(|error| file.error(format!("{}: {error}", path.display())));
    }
    if let Some(name) = field.get("environment") {
        let variable = name.text()?;
        let value = context.variables.get(&variable);
        return value
            .map(|value| value.clone().into_bytes())
            .ok_or_else(|| name.error(format!("{variable} is not set")));
    }
    match field.get("content").filter(|_| kind == FileKind::Config) {
        Some(content) => Ok(content.text()?.into_bytes()),
        None => Err(field.error("expected file, environment or external to specify the content")),
    }
}
