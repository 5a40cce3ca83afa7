//! A service's `environment`, `env_file` and `label_file`.
//!
//! `peer deploy` reads an `env_file` like `.env`. For `docker stack deploy`, a value is the rest of
//! its line, so quotes, `#` and `$` have no special meaning.
//!
//! The *deploy's variables* come from the process, from the cluster, which stores some for each
//! stack, and from files such as `.env`.

use crate::context::{Context, LoadReport};
use crate::dialect::Rule;
use crate::env_file::{self, Definition, Definitions, EnvFileError};
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

/// Adds the content of the service's `env_file` to its `environment`, and that of its `label_file` to
/// its `labels`. `path` is the service's key path.
pub fn inline_files(
    service: &mut Value,
    path: &str,
    context: &Context<'_>,
) -> Result<(), ComposeError> {
    let field = Field::new(path, service);
    field.map()?;
    let variables = resolve(&field, context)?;
    let labels = field.optional("label_file", |_| labels(&field, context))?;

    service["environment"] = json!(variables);
    if let Some(labels) = labels {
        service["labels"] = json!(labels);
    }
    Ok(())
}

/// Returns the container's variables. `environment` overrides `env_file`. A name without a value
/// unsets the image's variable.
pub fn resolve(
    service: &Field<'_>,
    context: &Context<'_>,
) -> Result<BTreeMap<String, Option<String>>, ComposeError> {
    let own = service.optional("environment", Field::pairs)?;
    let own = own.unwrap_or_default();

    let mut definitions = Definitions::new();
    for entry in service.one_or_many("env_file")? {
        read_env_file(&entry, &own, context, &mut definitions)?;
    }

    let mut variables = own;
    for (name, definition) in definitions {
        let Entry::Vacant(entry) = variables.entry(name) else {
            continue;
        };

        // The cluster's variable overrides the file. The next step fills it in.
        if context.variables.is_in_cluster(entry.key()) {
            entry.insert(None);
        } else {
            definition.check().map_err(|error| service.error(error))?;
            entry.insert(Some(definition.value));
        }
    }

    // A name without a value takes it from the deploy's variables. For `docker stack deploy`, an
    // empty value is inherited too, but only from the process.
    let keeps_empty = context.dialect.has(Rule::ReadsEnvironmentLikeCompose);
    for (name, value) in &mut variables {
        let inherited = match value.as_deref() {
            None => context.variables.get(name),
            Some("") if !keeps_empty => context.variables.of_process(name),
            Some(_) => None,
        };
        if let Some(inherited) = inherited {
            *value = Some(inherited.to_owned());
        }
    }

    Ok(variables)
}

/// Adds the variables of the file that one entry of `env_file` names. `own` is the service's
/// `environment`.
fn read_env_file(
    entry: &Field<'_>,
    own: &BTreeMap<String, Option<String>>,
    context: &Context<'_>,
    definitions: &mut Definitions,
) -> Result<(), ComposeError> {
    // The entry is either `{path: FILE, required: BOOL, format: raw}` or only the path.
    let written = entry.get("path").as_ref().unwrap_or(entry).text()?;
    let path = context.own_file(entry, &written)?;
    let is_required = entry.optional("required", Field::boolean)?.unwrap_or(true);
    if !is_required && !context.files.exists(&path) {
        return Ok(());
    }
    if path != context.path(&written) && !context.files.exists(&path) {
        let own = context.selection.name_of(&path);
        return Err(entry.error(KeyError::MissingOwnFile { written, own }));
    }

    let is_raw = match entry.non_empty("format")? {
        None => !context.dialect.has(Rule::ReadsEnvironmentLikeCompose),
        Some(format) if format == "raw" => true,
        Some(format) => return Err(entry.error(KeyError::EnvFileFormat(format))),
    };

    // The file's values can use the deploy's variables, and else the service's `environment`.
    // `peek` does not mark a variable as used, because the line may turn out to be unused.
    let outer = |name: &str| {
        let in_service = || Some(Definition::complete(own.get(name)?.as_ref()?));
        context.variables.peek(name).or_else(in_service)
    };

    let text = context
        .files
        .text(&path)
        .map_err(|error| entry.error(error))?;
    let parse = if is_raw { parse_raw } else { env_file::parse };
    parse(&text, &path, &outer, definitions).map_err(|error| entry.error(error))
}

/// Like [`env_file::parse`], but a value is the rest of its line.
fn parse_raw(
    text: &str,
    file: &Path,
    outer: &dyn Fn(&str) -> Option<Definition>,
    definitions: &mut Definitions,
) -> Result<(), Box<EnvFileError>> {
    for (line, number) in text.split('\n').zip(1..) {
        let line = line.strip_suffix('\r').unwrap_or(line).trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (name, definition) = match line.split_once('=') {
            Some((name, value)) => (name, Some(Definition::complete(value))),
            None => (line, outer(line)),
        };
        if name.is_empty() || name.contains([' ', '\t']) {
            return Err(EnvFileError::invalid_name(file, number));
        }

        // A name without a value is skipped unless the variable is set.
        if let Some(definition) = definition {
            definitions.insert(name.to_owned(), definition);
        }
    }
    Ok(())
}

/// Returns the container's labels. `labels` overrides `label_file`, whose values can use only the
/// earlier labels of those files as variables.
fn labels(
    service: &Field<'_>,
    context: &Context<'_>,
) -> Result<BTreeMap<String, String>, ComposeError> {
    let mut definitions = Definitions::new();
    for entry in service.one_or_many("label_file")? {
        let path = context.own_file(&entry, &entry.text()?)?;
        let text = context
            .files
            .text(&path)
            .map_err(|error| entry.error(error))?;

        let earlier = definitions.clone();
        env_file::parse(
            &text,
            &path,
            &|name| earlier.get(name).cloned(),
            &mut definitions,
        )
        .map_err(|error| entry.error(error))?;
    }

    let mut labels = BTreeMap::new();
    for (name, definition) in definitions {
        definition.check().map_err(|error| service.error(error))?;
        labels.insert(name, definition.value);
    }

    labels.extend(
        service
            .optional("labels", Field::labels)?
            .unwrap_or_default(),
    );
    Ok(labels)
}

/// Returns the container's `Env`, in Docker's order. [`inline_files`] has completed `service`.
pub fn lines(
    service: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<String>, ComposeError> {
    let variables = service.optional("environment", Field::pairs)?;

    let mut lines = Vec::new();
    for (name, value) in variables.unwrap_or_default() {
        let Some(mut value) = value else {
            lines.push(name);
            continue;
        };

        // Such a file was often written for Docker Compose, which removes the quotes.
        if is_quoted(&value) && !context.dialect.has(Rule::ReadsEnvironmentLikeCompose) {
            report.warn(
                &service.path,
                format!("the quotes around the value of {name} are part of that value"),
            );
        }

        // Swarm expands `{{` as a Go template, so a literal one is written as a template's string.
        if context.dialect.has(Rule::KeepsBraces) && !uses_task_fields(&value) {
            value = value.replace("{{", r#"{{"{{"}}"#);
        }
        lines.push(format!("{name}={value}"));
    }

    lines.sort();
    Ok(lines)
}

/// Returns true if one pair of quotes encloses the whole value.
fn is_quoted(value: &str) -> bool {
    ['"', '\''].into_iter().any(|quote| {
        value.starts_with(quote) && value.ends_with(quote) && value.matches(quote).count() == 2
    })
}

/// Returns true if a value may be one of Swarm's templates.
fn uses_task_fields(value: &str) -> bool {
    [".Service.", ".Node.", ".Task."]
        .iter()
        .any(|field| value.contains(field))
}
