//! Reading and interpolating Compose files as untyped trees.

use crate::context::{Context, LoadReport, Reading, UnsetVariable};
use crate::error::{ComposeError, ReadError};
use crate::interpolate::{
    InterpolationError, MAX_EXPANDED_BYTES, interpolate, interpolate_like_compose,
};
use crate::yaml;
use serde_json::{Map, Value};
use std::io::Read;
use std::path::Path;

/// Maximum size of a Compose file or an environment file.
const MAX_FILE_BYTES: usize = 4 * 1024 * 1024;

/// Reads a text file, or stdin for `-`. It must be UTF-8, or UTF-16 with a byte order mark, as
/// PowerShell writes it. Fails if it is larger than [`MAX_FILE_BYTES`].
pub fn read_text(file: &Path) -> Result<String, ReadError> {
    let bytes = if file == Path::new("-") {
        read_bounded(std::io::stdin().lock(), file, MAX_FILE_BYTES)?
    } else {
        read_bytes(file, MAX_FILE_BYTES)?
    };

    let text = match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8(bytes).ok(),
    };
    text.ok_or_else(|| ReadError::Encoding(file.to_owned()))
}

/// Reads a file. Fails if it has more than `max_bytes`.
pub fn read_bytes(file: &Path, max_bytes: usize) -> Result<Vec<u8>, ReadError> {
    let source =
        std::fs::File::open(file).map_err(|error| ReadError::Io(file.to_owned(), error))?;
    read_bounded(source, file, max_bytes)
}

fn read_bounded(source: impl Read, file: &Path, max_bytes: usize) -> Result<Vec<u8>, ReadError> {
    // Reading one more byte detects a file that is too large.
    let mut bytes = Vec::new();
    source
        .take(max_bytes as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| ReadError::Io(file.to_owned(), error))?;

    if bytes.len() > max_bytes {
        return Err(ReadError::TooLarge(file.to_owned(), max_bytes as u64));
    }
    Ok(bytes)
}

/// Decodes UTF-16. `code_unit` combines two bytes in the file's byte order.
fn decode_utf16(bytes: &[u8], code_unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, _odd_byte) = bytes.as_chunks();
    let units: Vec<u16> = pairs.iter().copied().map(code_unit).collect();
    String::from_utf16(&units).ok()
}

/// Reads a Compose file and expands its variables. The caller must apply the tags of the result,
/// which are `!reset` and `!override`. Only a project can have them.
pub fn read_document(
    file: &Path,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<yaml::Document, ComposeError> {
    let text = read_text(file).map_err(ComposeError::ReadComposeFile)?;
    let mut document =
        yaml::parse(&text).map_err(|error| ComposeError::Yaml(file.to_owned(), error))?;
    if !document.value.is_object() {
        return Err(ComposeError::NotAMapping(file.to_owned()));
    }

    for tag in std::mem::take(&mut document.tags) {
        if !tag.is_for_merging() {
            let place = format!("{}:{}", file.display(), tag.line);
            report.warn(&place, format!("the tag {} has no effect", tag.name));
        } else if context.reading == Reading::Stack {
            return Err(ComposeError::TagInStack(
                file.to_owned(),
                tag.line,
                tag.name,
            ));
        } else {
            document.tags.push(tag);
        }
    }

    let mut path = String::new();
    match interpolate_all(&mut document.value, context, report, &mut path) {
        Ok(()) => Ok(document),
        Err(error) => Err(ComposeError::Interpolation {
            file: file.to_owned(),
            path,
            error,
        }),
    }
}

/// Interpolates all strings in `value` recursively. On failure, `path` is the key path of the
/// invalid string.
fn interpolate_all(
    value: &mut Value,
    context: &Context<'_>,
    report: &mut LoadReport,
    path: &mut String,
) -> Result<(), InterpolationError> {
    let parent_length = path.len();

    match value {
        Value::String(text) if text.contains('$') => {
            *value = interpolate_string(text, path, context, report)?.into();
        }
        Value::Array(list) => {
            for (index, item) in list.iter_mut().enumerate() {
                path.push_str(&format!("[{index}]"));
                interpolate_all(item, context, report, path)?;
                path.truncate(parent_length);
            }
        }
        Value::Object(map) => {
            for (key, value) in map {
                if parent_length > 0 {
                    path.push('.');
                }
                path.push_str(key);
                interpolate_all(value, context, report, path)?;
                path.truncate(parent_length);
            }
        }
        _ => {}
    }

    Ok(())
}

/// Returns the value that replaces the string `text` at `path`.
fn interpolate_string(
    text: &str,
    path: &str,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<String, InterpolationError> {
    let mut unset = Vec::new();
    let expanded = match context.reading {
        Reading::Project => interpolate_like_compose(text, context.variables, &mut unset)?,
        Reading::Stack => interpolate(text, context.variables, &mut unset)?,
    };

    report.expanded_bytes += expanded.len();
    if report.expanded_bytes > MAX_EXPANDED_BYTES {
        return Err(InterpolationError::TotalTooLarge);
    }

    // Docker reads such a mode as decimal, so that 0400 lets the group write the file.
    if context.reading == Reading::Stack && is_file_mode(path) && unset.is_empty() {
        if !expanded.starts_with('0') {
            return Err(InterpolationError::AmbiguousMode);
        }
        report.record_applied(path);
    }

    for name in unset {
        let path = path.to_owned();
        report.unset.push(UnsetVariable { name, path });
    }
    Ok(expanded)
}

/// Returns true if `path` is the mode of a secret or config that a service uses.
fn is_file_mode(path: &str) -> bool {
    path.ends_with("].mode") && (path.contains(".secrets[") || path.contains(".configs["))
}

/// Keys that accept either a mapping or the equivalent list: `{A: 1, B: null}` or `[A=1, B]`.
pub const LIST_OR_MAP_KEYS: [&str; 5] =
    ["environment", "labels", "sysctls", "networks", "depends_on"];

/// Converts a list of `KEY=VALUE` strings to the equivalent mapping.
pub fn list_to_mapping(value: &mut Value) {
    let Value::Array(list) = value else { return };

    let mut map = Map::new();
    for item in list {
        // A list with other items is left unchanged, and is validated when it is converted.
        let Some(text) = item.as_str() else { return };

        match text.split_once('=') {
            Some((key, value)) => map.insert(key.to_owned(), Value::from(value)),
            None => map.insert(text.to_owned(), Value::Null),
        };
    }

    *value = Value::Object(map);
}
