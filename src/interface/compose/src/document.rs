//! Reading and interpolating Compose files as untyped trees.

use crate::context::{Context, LoadReport};
use crate::dialect::{Dialect, Rule};
use crate::error::ComposeError;
use crate::interpolate::{
    InterpolationError, MAX_EXPANDED_BYTES, interpolate, interpolate_like_compose,
};
use crate::yaml::{self, Document};
use serde_json::{Map, Value};
use std::path::{Path, PathBuf};

/// Maximum number of Compose files that one stack reads. A file counts once for each `include` that
/// leads to it.
const MAX_FILES: usize = 1000;

/// A Compose file whose variables are not expanded yet.
pub struct ComposeFile {
    /// The path as the user or another file gave it.
    pub path: PathBuf,
    /// The YAML documents. Each is a mapping, and overrides the earlier ones.
    pub documents: Vec<Document>,
}

impl ComposeFile {
    /// Parses the `text` of the file at `path`.
    pub fn parse(
        path: &Path,
        text: &str,
        dialect: Dialect,
        report: &mut LoadReport,
    ) -> Result<Self, ComposeError> {
        report.files.push(path.to_owned());
        if report.files.len() > MAX_FILES {
            return Err(ComposeError::TooManyFiles(MAX_FILES));
        }

        let max_documents = match dialect.has(Rule::MergesLikeCompose) {
            true => usize::MAX,
            false => 1,
        };
        let mut documents = yaml::parse(text, max_documents)
            .map_err(|error| ComposeError::Yaml(path.to_owned(), error))?;

        // An override file often has nothing but comments.
        documents.retain(|document| !document.value.is_null());

        for document in &mut documents {
            if !document.value.is_object() {
                return Err(ComposeError::NotAMapping(path.to_owned()));
            }
            keep_merge_tags(document, path, dialect, report)?;
        }

        Ok(Self {
            path: path.to_owned(),
            documents,
        })
    }

    /// Returns the documents with their variables expanded.
    pub fn interpolate(
        mut self,
        context: &Context<'_>,
        report: &mut LoadReport,
    ) -> Result<Vec<Document>, ComposeError> {
        for document in &mut self.documents {
            crate::held::record(&document.value, context, report);

            let mut path = String::new();
            if let Err(error) = interpolate_all(&mut document.value, context, report, &mut path) {
                return Err(ComposeError::Interpolation {
                    file: self.path,
                    path,
                    error,
                });
            }
        }
        Ok(self.documents)
    }
}

/// Keeps only the tags `!reset` and `!override`. Fails if one of them cannot be applied.
fn keep_merge_tags(
    document: &mut Document,
    file: &Path,
    dialect: Dialect,
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    for tag in std::mem::take(&mut document.tags) {
        if !tag.is_for_merging() {
            let place = format!("{}:{}", file.display(), tag.line);
            report.warn(&place, format!("the tag {} has no effect", tag.name));
            continue;
        }

        let file = file.to_owned();
        if !dialect.has(Rule::MergesLikeCompose) {
            return Err(ComposeError::TagInStack(file, tag.line, tag.name));
        }

        // A tag can apply only to a value that is reached through mapping keys alone, so not inside
        // a list or on the whole document. Docker Compose accepts such a misplaced tag, but keeps
        // what it was meant to remove.
        if tag.keys().is_none_or(|keys| keys.is_empty()) {
            return Err(ComposeError::MisplacedTag(file, tag.line, tag.name));
        }
        document.tags.push(tag);
    }
    Ok(())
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
    let is_like_compose = context.dialect.has(Rule::InterpolatesLikeCompose);
    let expanded = if is_like_compose {
        let mut lookup = |name: &str| context.variables.get(name).map(str::to_owned);
        interpolate_like_compose(text, &mut lookup, &mut unset)?
    } else {
        interpolate(text, context.variables, &mut unset)?
    };

    report.expanded_bytes += expanded.len();
    if report.expanded_bytes > MAX_EXPANDED_BYTES {
        return Err(InterpolationError::TotalTooLarge);
    }

    // Docker reads such a mode as decimal, so that 0400 lets the group write the file.
    if !is_like_compose && is_file_mode(path) && unset.is_empty() {
        if !expanded.starts_with('0') {
            return Err(InterpolationError::AmbiguousMode);
        }
        report.record_applied(path);
    }

    Ok(match unset.first() {
        // The value is only marked. It fails the load later, if the deploy uses it.
        Some(name) => crate::unset::mark(&expanded, text, name),
        None => expanded,
    })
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
