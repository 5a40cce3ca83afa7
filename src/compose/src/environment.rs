//! A service's `environment` and `env_file`.
//!
//! As in `docker stack deploy`, a value in an `env_file` is the rest of its line. Quotes, `#` and
//! `$` have no special meaning, so passwords arrive unchanged.

use crate::context::Context;
use crate::document::read_text;
use crate::error::ComposeError;
use crate::field::Field;
use crate::interpolate::EnvFileError;
use std::collections::BTreeMap;

/// Returns the container's variables. `environment` overrides `env_file`. A name without a value
/// unsets the image's variable.
pub fn resolve(
    service: &Field<'_>,
    context: &Context<'_>,
) -> Result<BTreeMap<String, Option<String>>, ComposeError> {
    let mut variables = BTreeMap::new();
    for entry in service.one_or_many("env_file")? {
        let (name, required) = match entry.get("path") {
            Some(path) => (
                path.text()?,
                entry.optional("required", Field::boolean)?.unwrap_or(true),
            ),
            None => (entry.text()?, true),
        };
        let path = context.path(&name);
        if !required && !path.exists() {
            continue;
        }
        let text = read_text(&path).map_err(|error| entry.error(error))?;
        for (index, line) in text
            .strip_prefix('\u{feff}')
            .unwrap_or(&text)
            .split('\n')
            .enumerate()
        {
            let line = line.strip_suffix('\r').unwrap_or(line).trim_start();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (name, value) = line
                .split_once('=')
                .map_or((line, None), |(name, value)| (name, Some(value)));
            if name.is_empty() || name.contains([' ', '\t']) {
                return Err(entry.error(EnvFileError::invalid_name(&path, index + 1, name)));
            }
            if let Some(value) = value.or_else(|| context.variables.get(name)) {
                variables.insert(name.to_owned(), Some(value.to_owned()));
            }
        }
    }
    variables.extend(
        service
            .optional("environment", Field::pairs)?
            .unwrap_or_default(),
    );
    for (name, value) in &mut variables {
        // Docker replaces an empty value too, not only a missing one.
        let inherited = match value.as_deref() {
            None => context.variables.get(name),
            Some("") => context.variables.of_process(name),
            Some(_) => None,
        };
        if let Some(inherited) = inherited {
            *value = Some(inherited.to_owned());
        }
    }
    Ok(variables)
}

/// Returns the container's `Env`, in Docker's order.
pub fn lines(service: &Field<'_>, context: &Context<'_>) -> Result<Vec<String>, ComposeError> {
    let line = |(name, value): (String, Option<String>)| match value {
        Some(value) => format!("{name}={value}"),
        None => name,
    };
    let mut lines: Vec<String> = resolve(service, context)?.into_iter().map(line).collect();
    lines.sort();
    Ok(lines)
}
