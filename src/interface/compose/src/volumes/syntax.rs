//! Parser for the short and the long syntax of an entry of a service's `volumes`.
//!
//! `lenient_map` converts keys to lower case, because Docker matches them in any case.
//! `report.apply_or_refuse` returns `None` for an invalid value, and the load then fails at its
//! end.

use crate::context::LoadReport;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use peer_api_types::{BindOptions, Mount, MountType, TmpfsOptions, VolumeOptions, omit_empty};
use serde_json::json;

/// Parses an entry of a service's `volumes`. The source is not resolved.
pub fn parse(field: &Field<'_>, report: &mut LoadReport) -> Result<Mount, ComposeError> {
    if field.value.is_object() {
        parse_long_syntax(field, report)
    } else {
        parse_short_syntax(field, report)
    }
}

/// Splits an entry at its colons. As in Docker, a colon after a single letter belongs to a Windows
/// drive and does not split.
pub fn split_short_syntax(text: &str) -> Vec<String> {
    let mut parts: Vec<String> = Vec::new();
    for part in text.split(':') {
        match parts.last_mut() {
            Some(drive) if is_drive_letter(drive) => *drive = format!("{drive}:{part}"),
            _ => parts.push(part.to_owned()),
        }
    }
    parts
}

fn is_drive_letter(text: &str) -> bool {
    text.chars().count() == 1 && text.chars().all(char::is_alphabetic)
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`. A source is either a path or the name of a volume.
fn parse_short_syntax(field: &Field<'_>, report: &mut LoadReport) -> Result<Mount, ComposeError> {
    let text = field.text()?;
    let parts = split_short_syntax(&text);
    let (source, target, options) = match parts.as_slice() {
        [target] => ("", target, ""),
        [source, target] => (source.as_str(), target, ""),
        [source, target, options] => (source.as_str(), target, options.as_str()),
        _ => return Err(field.error(KeyError::InvalidMount(text))),
    };

    if let Some((first, _)) = text.split_once(':')
        && is_drive_letter(first)
    {
        report.warn(
            &field.path,
            "a single letter is a Windows drive, as in docker stack deploy: give a volume a \
             longer name",
        );
    }

    let is_path =
        source.starts_with(['.', '/', '~']) || source.starts_with(r"\\") || source.contains(':');
    let kind = if is_path {
        MountType::Bind
    } else {
        MountType::Volume
    };
    let mut mount = Mount {
        kind: Some(kind),
        source: omit_empty(source.to_owned()),
        target: Some(target.clone()),
        ..Mount::default()
    };

    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => mount.read_only = Some(true),
            "rw" => mount.read_only = None,
            "nocopy" if !is_path => {
                mount.volume_options.get_or_insert_default().no_copy = Some(true)
            }
            "rprivate" | "private" | "rshared" | "shared" | "rslave" | "slave" if is_path => {
                mount.bind_options.get_or_insert_default().propagation = Some(option.to_owned());
            }
            // The other valid options change nothing here, and `restrictions` refuses the rest.
            _ => {}
        }
    }

    Ok(mount)
}

fn parse_long_syntax(field: &Field<'_>, report: &mut LoadReport) -> Result<Mount, ComposeError> {
    let Some(kind) = field.keyword("type")? else {
        return Err(field.error(KeyError::MissingMountType));
    };

    Ok(Mount {
        kind: Some(kind),
        source: field.non_empty("source")?,
        target: field.non_empty("target")?,
        read_only: field
            .optional("read_only", Field::boolean)?
            .and_then(omit_empty),
        consistency: field.non_empty("consistency")?,
        bind_options: field.optional("bind", |options| bind_options(options, report))?,
        volume_options: field.optional("volume", volume_options)?,
        tmpfs_options: field.optional("tmpfs", |options| tmpfs_options(options, report))?,
        ..Mount::default()
    })
}

fn bind_options(field: &Field<'_>, report: &mut LoadReport) -> Result<BindOptions, ComposeError> {
    let value = field.lenient_map()?;
    let field = Field::new(&field.path, &value);

    let propagation = field.non_empty("propagation")?;
    let mut create_mountpoint = None;
    if let Some(create) = field.get("create_host_path") {
        create_mountpoint = match create.boolean() {
            // This is the default, so the spec stays the same as Docker's.
            Ok(false) => None,
            converted => report.apply_or_refuse(&create.path, converted),
        };
    }

    let mut options = BindOptions {
        propagation,
        create_mountpoint,
        ..BindOptions::default()
    };

    if let Some(recursive) = field.get("recursive") {
        let flag = match recursive.text()?.as_str() {
            "" | "enabled" => return Ok(options),
            "disabled" => "NonRecursive",
            "writable" => "ReadOnlyNonRecursive",
            "readonly" => "ReadOnlyForceRecursive",
            _ => return Err(recursive.error(KeyError::InvalidRecursion)),
        };
        options.extra.insert(flag.to_owned(), json!(true));
        report.record_applied(&recursive.path);
    }
    Ok(options)
}

fn volume_options(field: &Field<'_>) -> Result<VolumeOptions, ComposeError> {
    let value = field.lenient_map()?;
    let field = Field::new(&field.path, &value);

    Ok(VolumeOptions {
        no_copy: field
            .optional("nocopy", Field::boolean)?
            .and_then(omit_empty),
        subpath: field.non_empty("subpath")?,
        labels: field.optional("labels", Field::labels)?,
        ..VolumeOptions::default()
    })
}

fn tmpfs_options(field: &Field<'_>, report: &mut LoadReport) -> Result<TmpfsOptions, ComposeError> {
    let value = field.lenient_map()?;
    let field = Field::new(&field.path, &value);

    let size_bytes = field.optional("size", Field::bytes)?.and_then(omit_empty);
    let mode = match field.get("mode") {
        Some(mode) => report.apply_or_refuse(&mode.path, mode.mode()),
        None => None,
    };

    Ok(TmpfsOptions {
        size_bytes,
        mode,
        ..TmpfsOptions::default()
    })
}

/// Returns the option `z` or `Z` of an entry, if it has one.
pub fn selinux_option(entry: &Field<'_>) -> Option<String> {
    let parts = split_short_syntax(entry.value.as_str().unwrap_or_default());
    let options = match parts.as_slice() {
        [_, _, options] => options,
        _ => entry.value["bind"]["selinux"].as_str()?,
    };

    let option = options.split(',').rfind(|name| matches!(*name, "z" | "Z"));
    option.map(str::to_owned)
}

/// Returns true for `C:\dir` and `\\server\share`.
pub fn is_windows_path(path: &str) -> bool {
    match path.as_bytes() {
        [b'\\', b'\\', ..] => true,
        [drive, b':', b'/' | b'\\', ..] => drive.is_ascii_alphabetic(),
        _ => false,
    }
}
