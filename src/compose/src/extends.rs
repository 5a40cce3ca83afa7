//! The `extends` key, with which a service inherits from another service in the same or another
//! file.

use crate::document::{merge, read_compose_file};
use crate::error::{ComposeError, ExtendsError};
use crate::interpolate::Variables;
use serde_json::Value;
use std::path::Path;

/// Maximum length of an `extends` chain. This also stops cycles.
const MAX_DEPTH: usize = 8;
/// Keys that are not inherited, as in Docker Compose.
const NOT_INHERITED: [&str; 1] = ["depends_on"];

/// Replaces each service that has `extends` with the merged definition. `path` is the location of
/// `file`. Appends the names of unset variables in other files to `unset`.
pub fn resolve(
    file: &mut Value,
    path: &Path,
    variables: &Variables,
    unset: &mut Vec<String>,
) -> Result<(), ComposeError> {
    let Some(services) = file.get("services").and_then(Value::as_object) else { return Ok(()) };
    let names: Vec<String> =
        services.iter().filter(|(_, s)| s.get("extends").is_some()).map(|(name, _)| name.clone()).collect();
    for name in names {
        let merged = resolve_service(file, &name, path, variables, unset, 0)?;
        file["services"][&name] = merged;
    }
    Ok(())
}

fn resolve_service(
    file: &Value,
    name: &str,
    path: &Path,
    variables: &Variables,
    unset: &mut Vec<String>,
    depth: usize,
) -> Result<Value, ComposeError> {
    let fail = |error| ComposeError::Extends { file: path.to_owned(), service: name.to_owned(), error };
    let Some(mut service) = file.get("services").and_then(|services| services.get(name)).cloned() else {
        return Err(fail(ExtendsError::UndefinedService(name.to_owned())));
    };
    let Some(extends) = service.as_object_mut().and_then(|service| service.remove("extends")) else {
        return Ok(service);
    };
    if depth >= MAX_DEPTH {
        return Err(fail(ExtendsError::TooDeep(MAX_DEPTH)));
    }
    let string_value = |key: &str| extends.get(key).and_then(Value::as_str);
    let Some(base_name) = string_value("service").or(extends.as_str()) else {
        return Err(fail(ExtendsError::MissingService));
    };
    let mut base = match string_value("file") {
        None => resolve_service(file, base_name, path, variables, unset, depth + 1)?,
        Some(base_path) => {
            let base_path = path.parent().unwrap_or(Path::new(".")).join(base_path);
            let value = read_compose_file(&base_path, variables, unset)?;
            let mut base = resolve_service(&value, base_name, &base_path, variables, unset, depth + 1)?;
            if base_path.parent() != path.parent() {
                make_paths_absolute(&mut base, base_path.parent().unwrap_or(Path::new(".")));
            }
            base
        }
    };
    if let Some(base) = base.as_object_mut() {
        NOT_INHERITED.iter().for_each(|key| drop(base.remove(*key)));
    }
    merge(&mut base, service, "");
    Ok(base)
}

/// Makes the service's relative paths absolute. They are relative to `dir`, the directory of the
/// file that defines the service.
fn make_paths_absolute(service: &mut Value, dir: &Path) {
    let absolute = |path: &mut Value| {
        if let Some(text) = path.as_str().filter(|text| !text.starts_with(['/', '~']))
            && let Ok(absolute) = std::path::absolute(dir.join(text))
        {
            *path = absolute.display().to_string().into();
        }
    };
    match service.get_mut("env_file") {
        Some(Value::Array(files)) => files.iter_mut().for_each(|file| match file.get_mut("path") {
            Some(path) => absolute(path),
            None => absolute(file),
        }),
        Some(file) => absolute(file),
        None => {}
    }
    for volume in service.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten() {
        if volume.get("type").is_some_and(|kind| kind == "bind") {
            volume.get_mut("source").into_iter().for_each(absolute);
        } else if let Some((source, rest)) = volume.as_str().and_then(|text| text.split_once(':'))
            && source.starts_with('.')
        {
            let (mut source, rest) = (Value::from(source), rest.to_owned());
            absolute(&mut source);
            *volume = format!("{}:{rest}", source.as_str().unwrap_or_default()).into();
        }
    }
}
