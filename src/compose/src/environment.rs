//! A service's `environment` and `env_file`.
//!
//! As in `docker stack deploy`, a value in an `env_file` is the rest of its line. Quotes, `#` and
//! `$` have no special meaning, so passwords arrive unchanged. `peer deploy` reads the file as
//! Docker Compose does, like `.env`.

use crate::context::{Context, LoadReport, Reading};
use crate::document::read_text;
use crate::error::ComposeError;
use crate::field::Field;
use crate::interpolate::{EnvFileError, parse_env_file};
use std::collections::BTreeMap;

/// Returns the container's variables. `environment` overrides `env_file`. A name without a value
/// unsets the image's variable.
pub fn resolve(
    service: &Field<'_>,
    context: &Context<'_>,
) -> Result<BTreeMap<String, Option<String>>, ComposeError> {
    let mut variables = BTreeMap::new();
    for entry in service.one_or_many("env_file")? {
        variables.extend(read_env_file(&entry, context)?);
    }
    if let Some(environment) = service.get("environment") {
        variables.extend(environment.pairs()?);
    }

    for (name, value) in &mut variables {
        // `docker stack deploy` replaces an empty value too, not only a missing one.
        let inherited = match value.as_deref() {
            None => context.variables.get(name),
            Some("") if context.reading == Reading::Stack => context.variables.of_process(name),
            Some(_) => None,
        };
        if let Some(inherited) = inherited {
            *value = Some(inherited.to_owned());
        }
    }

    Ok(variables)
}

/// Returns the variables of the file that one entry of `env_file` names.
fn read_env_file(
    entry: &Field<'_>,
    context: &Context<'_>,
) -> Result<BTreeMap<String, Option<String>>, ComposeError> {
    // The entry is either `{path: FILE, required: BOOL}` or only the path.
    let name = entry.get("path").as_ref().unwrap_or(entry).text()?;
    let is_required = entry.optional("required", Field::boolean)?.unwrap_or(true);

    let path = context.path(&name);
    if !is_required && !path.exists() {
        return Ok(BTreeMap::new());
    }

    let text = read_text(&path).map_err(|error| entry.error(error))?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);

    let is_raw = entry.non_empty("format")?.as_deref() == Some("raw");
    if context.reading == Reading::Project && !is_raw {
        let entries = parse_env_file(text, &path, context.variables.all())
            .map_err(|error| entry.error(error))?;
        return Ok(entries
            .into_iter()
            .map(|(name, value)| (name, Some(value)))
            .collect());
    }

    let mut variables = BTreeMap::new();
    for (index, line) in text.split('\n').enumerate() {
        let line = line.strip_suffix('\r').unwrap_or(line).trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (line, None),
        };
        if name.is_empty() || name.contains([' ', '\t']) {
            return Err(entry.error(EnvFileError::invalid_name(&path, index + 1)));
        }

        // A name without a value is skipped unless the variable is set.
        if let Some(value) = value.or_else(|| context.variables.get(name)) {
            variables.insert(name.to_owned(), Some(value.to_owned()));
        }
    }
    Ok(variables)
}

/// Returns the container's `Env`, in Docker's order.
pub fn lines(
    service: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<String>, ComposeError> {
    let mut lines = Vec::new();
    for (name, value) in resolve(service, context)? {
        let Some(mut value) = value else {
            lines.push(name);
            continue;
        };

        if is_quoted(&value) {
            report.warn(
                &service.path,
                format!("the quotes around the value of {name} are part of that value"),
            );
        }

        // Docker Compose has no templates, so such braces are meant for the application.
        if context.reading == Reading::Project && !uses_task_fields(&value) {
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
