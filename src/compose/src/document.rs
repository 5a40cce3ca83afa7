//! Reading and interpolating Compose files as untyped trees.

use crate::context::{Context, LoadReport, Reading};
use crate::error::{ComposeError, ReadError};
use crate::interpolate::{InterpolationError, interpolate, interpolate_like_compose};
use crate::yaml;
use serde_json::{Map, Value};
use std::io::Read;
use std::path::Path;

/// Maximum size of a Compose file or an environment file.
const MAX_FILE_BYTES: u64 = 4 * 1024 * 1024;

/// Reads a text file, or stdin for `-`. It must be UTF-8, or UTF-16 with a byte order mark, as
/// PowerShell writes it. Fails if it is larger than [`MAX_FILE_BYTES`].
pub fn read_text(file: &Path) -> Result<String, ReadError> {
    let bytes = read_bounded(file).map_err(|error| ReadError::Io(file.to_owned(), error))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(ReadError::TooLarge(file.to_owned(), MAX_FILE_BYTES));
    }

    let text = match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8(bytes).ok(),
    };
    text.ok_or_else(|| ReadError::Encoding(file.to_owned()))
}

/// Reads at most one byte more than [`MAX_FILE_BYTES`], which is enough to detect a larger file.
fn read_bounded(file: &Path) -> std::io::Result<Vec<u8>> {
    let limit = MAX_FILE_BYTES + 1;
    let mut bytes = Vec::new();

    if file == Path::new("-") {
        std::io::stdin()
            .lock()
            .take(limit)
            .read_to_end(&mut bytes)?;
    } else {
        std::fs::File::open(file)?
            .take(limit)
            .read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Decodes UTF-16. `code_unit` combines two bytes in the file's byte order.
fn decode_utf16(bytes: &[u8], code_unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, _odd_byte) = bytes.as_chunks();
    let units: Vec<u16> = pairs.iter().copied().map(code_unit).collect();
    String::from_utf16(&units).ok()
}

/// Reads a Compose file and expands its variables.
pub fn read_compose_file(
    file: &Path,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Value, ComposeError> {
    let document = read_document(file, context, report)?;
    for tag in &document.tags {
        warn_about_tag(file, tag, report);
    }
    Ok(document.value)
}

/// Warns that a tag in `file` is ignored.
pub fn warn_about_tag(file: &Path, tag: &yaml::CustomTag, report: &mut LoadReport) {
    report.warn(
        &format!("{}:{}", file.display(), tag.line),
        format!("the tag {} has no effect", tag.name),
    );
}

/// Like [`read_compose_file`], but leaves the tags to the caller.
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
            *value = interpolate_string(text, path, context, report)?;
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
) -> Result<Value, InterpolationError> {
    if context.reading == Reading::Project {
        return Ok(interpolate_like_compose(text, context.variables, &mut report.unset)?.into());
    }

    let expansion = interpolate(text, context.variables, &mut report.unset)?;
    if expansion.differs_from_compose {
        report.warn(
            path,
            "variables are expanded as by docker stack deploy, which may not give the intended \
             value here: write ${NAME} with braces and $$ for a dollar sign, and use no $ in a \
             default and no hyphen in an error message",
        );
    }

    // The mode must become a number here, because a string would later be parsed as octal.
    if is_file_mode(path)
        && let Ok(mode) = expansion.text.parse::<u32>()
    {
        report.warn(
            path,
            format!(
                "a mode from a variable is decimal, as in docker stack deploy: using 0{mode:o}"
            ),
        );
        return Ok(mode.into());
    }

    Ok(expansion.text.into())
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
