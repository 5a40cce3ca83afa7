//! The `extends` key, with which a service inherits from another service in the same or another
//! file.

use crate::build::{expand_build, is_url};
use crate::context::{Context, LoadReport};
use crate::document::read_document;
use crate::error::{ComposeError, ExtendsError};
use crate::overrides::{apply_tags, merge};
use crate::yaml::Document;
use serde_json::Value;
use std::path::Path;

/// Maximum length of an `extends` chain. This also stops cycles.
const MAX_DEPTH: usize = 8;
/// Keys that are not inherited, as in Docker Compose.
const NOT_INHERITED: [&str; 1] = ["depends_on"];

/// Returns the content of `file`, in which each service that has `extends` is replaced with the
/// merged definition. `path` is the location of the file.
pub fn resolve(
    file: &Document,
    path: &Path,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Value, ComposeError> {
    let mut resolved = file.value.clone();

    for (name, service) in file.value["services"].as_object().into_iter().flatten() {
        if service.get("extends").is_some() {
            resolved["services"][name] = resolve_service(file, name, path, context, report, 0)?;
        }
    }
    Ok(resolved)
}

/// Returns the service `name` of `file`, merged with the services that it extends. `depth` is the
/// number of `extends` keys that led to it.
fn resolve_service(
    file: &Document,
    name: &str,
    path: &Path,
    context: &Context<'_>,
    report: &mut LoadReport,
    depth: usize,
) -> Result<Value, ComposeError> {
    let fail = |error| ComposeError::Extends {
        file: path.to_owned(),
        service: name.to_owned(),
        error,
    };

    let Some(mut service) = file.value["services"].get(name).cloned() else {
        return Err(fail(ExtendsError::UndefinedService(name.to_owned())));
    };
    let Some(extends) = remove_key(&mut service, "extends") else {
        return Ok(service);
    };
    if depth >= MAX_DEPTH {
        return Err(fail(ExtendsError::TooDeep(MAX_DEPTH)));
    }

    // The value is either `{service: NAME, file: FILE}` or only the name.
    let Some(base_name) = extends["service"].as_str().or(extends.as_str()) else {
        return Err(fail(ExtendsError::MissingService));
    };
    report.extended.insert(base_name.to_owned());

    let mut base = match extends["file"].as_str() {
        None => resolve_service(file, base_name, path, context, report, depth + 1)?,
        Some(relative_path) => {
            let base_path = dir_of(path).join(relative_path);
            let base_file = read_document(&base_path, context, report)?;
            let mut base = resolve_service(
                &base_file,
                base_name,
                &base_path,
                context,
                report,
                depth + 1,
            )?;

            if base_path.parent() != path.parent() {
                make_paths_absolute(&mut base, dir_of(&base_path));
            }
            base
        }
    };

    for key in NOT_INHERITED {
        remove_key(&mut base, key);
    }
    merge(&mut base, service.clone(), "");

    let root = ["services".to_owned(), name.to_owned()];
    apply_tags(&mut base, &service, &root, &file.tags, path)?;
    Ok(base)
}

fn remove_key(service: &mut Value, key: &str) -> Option<Value> {
    service.as_object_mut()?.remove(key)
}

fn dir_of(file: &Path) -> &Path {
    file.parent().unwrap_or(Path::new("."))
}

/// Makes the service's relative paths absolute. They are relative to `dir`, the directory of the
/// file that defines the service.
fn make_paths_absolute(service: &mut Value, dir: &Path) {
    if let Some(build) = service.get_mut("build") {
        make_build_context_absolute(build, dir);
    }

    match service.get_mut("env_file") {
        Some(Value::Array(files)) => {
            for file in files {
                match file.get_mut("path") {
                    Some(path) => make_absolute(path, dir),
                    None => make_absolute(file, dir),
                }
            }
        }
        Some(file) => make_absolute(file, dir),
        None => {}
    }

    if let Some(Value::Array(volumes)) = service.get_mut("volumes") {
        for volume in volumes {
            make_bind_source_absolute(volume, dir);
        }
    }
}

fn make_build_context_absolute(build: &mut Value, dir: &Path) {
    expand_build(build);
    let Value::Object(build) = build else { return };

    let context = build.entry("context").or_insert(Value::from("."));
    if !context.as_str().is_some_and(is_url) {
        make_absolute(context, dir);
    }
}

/// Makes the source of a bind mount absolute. Leaves other entries of `volumes` unchanged.
fn make_bind_source_absolute(volume: &mut Value, dir: &Path) {
    // The long syntax.
    if volume["type"] == "bind" {
        if let Some(source) = volume.get_mut("source") {
            make_absolute(source, dir);
        }
        return;
    }

    // The short syntax, such as `./data:/data:ro`.
    if let Some((source, rest)) = volume.as_str().and_then(|text| text.split_once(':'))
        && source.starts_with('.')
        && let Some(source) = absolute_path(source, dir)
    {
        *volume = format!("{source}:{rest}").into();
    }
}

fn make_absolute(path: &mut Value, dir: &Path) {
    if let Some(absolute) = path.as_str().and_then(|text| absolute_path(text, dir)) {
        *path = absolute.into();
    }
}

/// Resolves a path that is relative to `dir`. Returns `None` for any other path.
fn absolute_path(path: &str, dir: &Path) -> Option<String> {
    if path.starts_with(['/', '~']) {
        return None;
    }

    let absolute = std::path::absolute(dir.join(path)).ok()?;
    Some(absolute.display().to_string())
}
