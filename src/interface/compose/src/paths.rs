//! The keys whose values are local paths.
//!
//! Invariant: a relative path in the merged files starts at the project's folder. `extends` and
//! `include` therefore [`rebase`] what they take from another folder.
//!
//! A parameter `path` is a key path such as `["services", "web", "volumes"]`, and not a file's
//! path. Files are merged as [normalized](crate::overrides) values.

use crate::build::is_url;
use crate::volumes::is_windows_path;
use serde_json::Value;
use std::path::{Component, Path, PathBuf};

/// Prefixes the relative paths in the normalized `value` with `dir`. The keys in `path` lead to
/// `value`.
pub fn rebase(value: &mut Value, path: &[&str], dir: &Path) {
    if dir.components().all(|part| part == Component::CurDir) {
        return;
    }

    rewrite(value, path, &|text| {
        if text.starts_with(['/', '~']) {
            return text.to_owned();
        }

        // Only a leading dot or slash distinguishes a folder from a volume.
        let joined: PathBuf = Path::new(".").join(dir).join(text).components().collect();
        joined.display().to_string()
    });
}

/// Replaces each local path in the normalized `value` with the result of `replace`. The keys in
/// `path` lead to `value`.
pub fn rewrite(value: &mut Value, path: &[&str], replace: &dyn Fn(&str) -> String) {
    match value {
        Value::Array(items) => {
            for item in items {
                rewrite(item, path, replace);
            }
        }
        Value::Object(_) if has_path_by_type(value, path) => {
            let place = match path {
                ["volumes", _] => "/driver_opts/device",
                _ => "/source",
            };
            if let Some(Value::String(text)) = value.pointer_mut(place)
                && !is_windows_path(text)
            {
                *text = replace(text);
            }
        }
        Value::Object(mapping) => {
            for (key, child) in mapping {
                rewrite(child, &[path, &[key]].concat(), replace);
            }
        }
        Value::String(text) if is_path(text, path) => *text = replace(text),
        // The short syntax of a bind mount, such as `./data:/data:ro`.
        Value::String(text) if matches!(path, ["services", _, "volumes"]) => {
            if let Some((source, rest)) = text.split_once(':')
                && source.starts_with(['.', '/', '~'])
            {
                *text = format!("{}:{rest}", replace(source));
            }
        }
        _ => {}
    }
}

/// Returns true for a bind mount in the long syntax, and for a volume that binds a folder.
fn has_path_by_type(mapping: &Value, path: &[&str]) -> bool {
    match path {
        ["services", _, "volumes"] => mapping["type"] == "bind",
        ["volumes", _] => mapping["driver"] == "local" && mapping["driver_opts"]["o"] == "bind",
        _ => false,
    }
}

/// Returns true if `text` is a local path. The keys in `path` lead to it, also through lists.
fn is_path(text: &str, path: &[&str]) -> bool {
    match path {
        ["services", _, "build", "context"]
        | ["services", _, "build", "additional_contexts", _] => {
            !is_url(text) && !text.starts_with("service:")
        }
        ["services", _, "build", "ssh", _]
        | ["services", _, "env_file" | "label_file"]
        | ["services", _, "env_file", "path"]
        | ["services", _, "develop", "watch", "path"]
        | ["secrets" | "configs", _, "file"] => true,
        _ => false,
    }
}
