//! Reading and interpolating Compose files as untyped trees.

use crate::context::LoadReport;
use crate::error::{ComposeError, ReadError};
use crate::interpolate::{Environment, InterpolationError, interpolate};
use crate::yaml;
use serde_json::{Map, Value};
use std::io::Read;
use std::path::Path;

/// Maximum size of a Compose file or an environment file.
const MAX_FILE_BYTES: u64 = 4 * 1024 * 1024;

/// Reads a text file, or stdin for `-`. It must be UTF-8, or UTF-16 with a byte order mark, as
/// PowerShell writes it. Fails if it is larger than [`MAX_FILE_BYTES`].
pub fn read_text(file: &Path) -> Result<String, ReadError> {
    let mut bytes = Vec::new();
    let result = if file == Path::new("-") {
        std::io::stdin()
            .lock()
            .take(MAX_FILE_BYTES + 1)
            .read_to_end(&mut bytes)
    } else {
        std::fs::File::open(file)
            .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
    };
    result.map_err(|error| ReadError::Io(file.to_owned(), error))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(ReadError::TooLarge(file.to_owned(), MAX_FILE_BYTES));
    }
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16(
            &bytes
                .as_chunks()
                .0
                .iter()
                .copied()
                .map(unit)
                .collect::<Vec<_>>(),
        )
        .ok()
    };
    let text = match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8(bytes).ok(),
    };
    text.ok_or_else(|| ReadError::Encoding(file.to_owned()))
}

/// Reads a Compose file and expands its variables.
pub fn read_compose_file(
    file: &Path,
    variables: &Environment,
    report: &mut LoadReport,
) -> Result<Value, ComposeError> {
    let text = read_text(file).map_err(ComposeError::ReadComposeFile)?;
    let yaml::Document {
        mut value,
        ignored_tags,
    } = yaml::parse(&text).map_err(|error| ComposeError::Yaml(file.to_owned(), error))?;
    if !value.is_object() {
        return Err(ComposeError::NotAMapping(file.to_owned()));
    }
    for (line, tag) in ignored_tags {
        report.warn(
            &format!("{}:{line}", file.display()),
            format!("the tag {tag} has no effect"),
        );
    }
    let mut path = String::new();
    interpolate_all(&mut value, variables, report, &mut path).map_err(|error| {
        ComposeError::Interpolation {
            file: file.to_owned(),
            path,
            error,
        }
    })?;
    Ok(value)
}

/// Interpolates all strings in `value` recursively. On failure, `path` is the key path of the
/// invalid string.
fn interpolate_all(
    value: &mut Value,
    variables: &Environment,
    report: &mut LoadReport,
    path: &mut String,
) -> Result<(), InterpolationError> {
    let length = path.len();
    match value {
        Value::String(text) if text.contains('$') => {
            let expansion = interpolate(text, variables, &mut report.unset)?;
            if expansion.differs_from_compose {
                report.warn(
                    path,
                    "variables are expanded as by docker stack deploy, which may not give the intended value here: write \
                     ${NAME} with braces and $$ for a dollar sign, and use no $ in a default and no hyphen in an error message",
                );
            }
            let is_file_mode = path.ends_with("].mode")
                && (path.contains(".secrets[") || path.contains(".configs["));
            *value = match expansion.text.parse::<u32>() {
                Ok(mode) if is_file_mode => {
                    report.warn(
                        path,
                        format!("a mode from a variable is decimal, as in docker stack deploy: using 0{mode:o}"),
                    );
                    mode.into()
                }
                _ => expansion.text.into(),
            };
        }
        Value::Array(list) => {
            for (index, item) in list.iter_mut().enumerate() {
                path.push_str(&format!("[{index}]"));
                interpolate_all(item, variables, report, path)?;
                path.truncate(length);
            }
        }
        Value::Object(map) => {
            for (key, value) in map {
                if length > 0 {
                    path.push('.');
                }
                path.push_str(key);
                interpolate_all(value, variables, report, path)?;
                path.truncate(length);
            }
        }
        _ => {}
    }
    Ok(())
}

/// Keys that accept either a mapping or the equivalent list: `{A: 1, B: null}` or `[A=1, B]`.
pub const LIST_OR_MAP_KEYS: [&str; 5] =
    ["environment", "labels", "sysctls", "networks", "depends_on"];

/// Converts a list of `KEY=VALUE` strings to the equivalent mapping.
pub fn list_to_mapping(value: &mut Value) {
    let Value::Array(list) = value else { return };
    let pair = |item: &Value| match item.as_str()?.split_once('=') {
        Some((key, value)) => Some((key.to_owned(), Value::from(value))),
        None => Some((item.as_str()?.to_owned(), Value::Null)),
    };
    // A list with other items is left unchanged, and is validated when it is converted.
    if let Some(map) = list.iter().map(pair).collect::<Option<Map<_, _>>>() {
        *value = Value::Object(map);
    }
}
