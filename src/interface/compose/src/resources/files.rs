//! The top-level secrets and configs of a Compose file, with their content.

use super::{ResolvedName, labels_with_namespace, resolve_name};
use crate::context::Context;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::include::value_of_variable;
use peer_api_types::{Driver, FileKind};
use peer_model::limits::{MAX_CONFIG_BYTES, MAX_SECRET_BYTES};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Returns the path in the container of the object `source` without a `target`.
pub fn default_target(kind: FileKind, source: &str) -> String {
    match kind {
        FileKind::Secret => format!("/run/secrets/{source}"),
        FileKind::Config => format!("/{source}"),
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
#[derive(PartialEq)]
pub struct Content {
    /// Labels, including the stack's namespace label.
    pub labels: BTreeMap<String, String>,
    /// The raw content.
    pub data: Vec<u8>,
    /// The file that has the content, if one has it.
    pub file: Option<PathBuf>,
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
    let file = field.non_empty("file")?;

    Ok(Content {
        labels,
        data,
        file: file
            .map(|file| context.own_file(field, &file))
            .transpose()?,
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
        let path = context.own_file(&file, &file.text()?)?;
        let max_bytes = match kind {
            FileKind::Secret => MAX_SECRET_BYTES,
            FileKind::Config => MAX_CONFIG_BYTES,
        };
        let content = context.files.content(&path, max_bytes);
        return content.map_err(|error| file.error(error));
    }

    if let Some(environment) = field.get("environment") {
        let variable = environment.text()?;
        // `value_of_variable` records nothing, but a release needs this value to load again.
        context.variables.record(&variable);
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
