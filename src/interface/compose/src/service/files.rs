//! Conversion of a service's `secrets`, `configs` and `credential_spec`.

use super::{DeclaredResources, UsedResources};
use crate::context::Context;
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::{FileObject, default_target};
use peer_api_types::{ConfigReference, FileKind, FileTarget, Privileges, SecretReference};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn secret_references(
    service: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
) -> Result<Vec<SecretReference>, ComposeError> {
    let kind = FileKind::Secret;
    let files = mounted_files(service, kind, declared.secrets, &mut used.secrets, context)?;

    let references = files.into_iter().map(|file| SecretReference {
        name: Some(file.name),
        file: Some(file.target),
        ..Default::default()
    });
    Ok(references.collect())
}

pub(super) fn config_references(
    service: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
) -> Result<Vec<ConfigReference>, ComposeError> {
    let kind = FileKind::Config;
    let files = mounted_files(service, kind, declared.configs, &mut used.configs, context)?;

    let references = files.into_iter().map(|file| ConfigReference {
        name: Some(file.name),
        file: Some(file.target),
        ..Default::default()
    });
    Ok(references.collect())
}

/// A secret or config that a service mounts.
struct MountedFile {
    /// The object's name in the cluster.
    name: String,
    /// The file in the container.
    target: FileTarget,
}

/// Converts the service's `secrets` or `configs`, and records their short names in `used`.
fn mounted_files(
    service: &Field<'_>,
    kind: FileKind,
    declared: &[FileObject],
    used: &mut BTreeSet<String>,
    context: &Context<'_>,
) -> Result<Vec<MountedFile>, ComposeError> {
    let mut files = Vec::new();
    for entry in service.optional_items(kind.plural())? {
        // The entry is either a mapping or only the source.
        let value = match entry.value {
            // Docker matches these keys in any case, so `lenient_map` converts them to lower case.
            Value::Object(_) => entry.lenient_map()?,
            source => source.clone(),
        };
        let entry = Field::new(entry.path, &value);

        let source = entry.get("source").as_ref().unwrap_or(&entry).text()?;
        let name = use_file(&entry, kind, &source, declared, used)?;

        // `docker compose config` spells out the default path, which must give the same spec.
        let mut path = entry.non_empty("target")?;
        if context.dialect.has(Rule::HasOneSpecForBothSyntaxes)
            && path == Some(default_target(kind, &source))
        {
            path = None;
        }

        let target = FileTarget {
            name: Some(path.unwrap_or(source)),
            uid: Some(entry.non_empty("uid")?.unwrap_or_else(|| "0".to_owned())),
            gid: Some(entry.non_empty("gid")?.unwrap_or_else(|| "0".to_owned())),
            mode: Some(entry.optional("mode", Field::mode)?.unwrap_or(0o444)),
            ..FileTarget::default()
        };
        files.push(MountedFile { name, target });
    }
    Ok(files)
}

/// Adds `credential_spec` to `privileges`. Returns the reference to its config, if it has one.
pub(super) fn apply_credential_spec(
    field: &Field<'_>,
    privileges: &mut Privileges,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
) -> Result<Option<ConfigReference>, ComposeError> {
    field.expect_mapping()?;
    let config = field.non_empty("config")?;
    let file = field.non_empty("file")?;
    let registry = field.non_empty("registry")?;

    let mut reference = None;
    // The three keys exclude each other.
    let (key, source) = match (config, file, registry) {
        (None, None, None) => return Ok(None),
        (None, Some(file), None) => ("File", file),
        (None, None, Some(registry)) => ("Registry", registry),
        (Some(config), None, None) => {
            let name = use_file(
                field,
                FileKind::Config,
                &config,
                declared.configs,
                &mut used.configs,
            )?;
            reference = Some(ConfigReference {
                name: Some(name.clone()),
                // This marks a config that the engine uses, and that is not mounted as a file.
                runtime: Some(BTreeMap::new()),
                ..Default::default()
            });
            ("Config", name)
        }
        _ => return Err(field.error(KeyError::SeveralCredentialSpecs)),
    };

    privileges.credential_spec = Some([(key.to_owned(), source)].into());
    Ok(reference)
}

/// Records that a service uses the secret or config `source`, and returns its name in the cluster.
fn use_file(
    entry: &Field<'_>,
    kind: FileKind,
    source: &str,
    declared: &[FileObject],
    used: &mut BTreeSet<String>,
) -> Result<String, ComposeError> {
    used.insert(source.to_owned());

    match declared.iter().find(|object| object.short_name == source) {
        Some(object) => Ok(object.name.clone()),
        None => Err(entry.error(KeyError::UndefinedFile(kind, source.to_owned()))),
    }
}
