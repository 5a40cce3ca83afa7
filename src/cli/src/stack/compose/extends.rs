//! The `extends` key, with which a service inherits from another service in the same or another
//! file.

use super::{Report, Variables, fill, merge, read};
use crate::error::CliError;
use serde_json::Value;
use std::path::Path;

/// Maximum length of an `extends` chain. This also stops cycles.
const MAX_DEPTH: usize = 8;
/// Keys that are not inherited, as in Docker Compose.
const OWN: [&str; 1] = ["depends_on"];

/// Replaces each service that has `extends` with the merged definition. `path` is the location of
/// `file`.
pub fn resolve(file: &mut Value, path: &Path, variables: &Variables, report: &mut Report) -> Result<(), CliError> {
    let Some(services) = file.get("services").and_then(Value::as_object) else { return Ok(()) };
    let names: Vec<String> =
        services.iter().filter(|(_, s)| s.get("extends").is_some()).map(|(name, _)| name.clone()).collect();
    for name in names {
        let whole = extended(file, &name, path, variables, report, 0)?;
        file["services"][&name] = whole;
    }
    Ok(())
}

fn extended(
    file: &Value,
    name: &str,
    path: &Path,
    variables: &Variables,
    report: &mut Report,
    depth: usize,
) -> Result<Value, CliError> {
    let at = format!("{}: services.{name}.extends", path.display());
    let Some(mut own) = file.get("services").and_then(|services| services.get(name)).cloned() else {
        return Err(CliError::new(format!("{at}: undefined service {name}")));
    };
    let Some(extends) = own.as_object_mut().and_then(|own| own.remove("extends")) else { return Ok(own) };
    if depth >= MAX_DEPTH {
        return Err(CliError::new(format!("{at}: nested more than {MAX_DEPTH} deep; check for a cycle")));
    }
    let word = |key: &str| extends.get(key).and_then(Value::as_str);
    let Some(of) = word("service").or(extends.as_str()) else {
        return Err(CliError::new(format!("{at}: expected the name of a service")));
    };
    let mut base = match word("file") {
        None => extended(file, of, path, variables, report, depth + 1)?,
        Some(other) => {
            let other = path.parent().unwrap_or(Path::new(".")).join(other);
            let mut value = read(&other)?;
            fill(&mut value, variables, report, &mut String::new())
                .map_err(|why| CliError::new(format!("{}: {why}", other.display())))?;
            let mut base = extended(&value, of, &other, variables, report, depth + 1)?;
            if other.parent() != path.parent() {
                anchor(&mut base, other.parent().unwrap_or(Path::new(".")));
            }
            base
        }
    };
    if let Some(base) = base.as_object_mut() {
        OWN.iter().for_each(|key| drop(base.remove(*key)));
    }
    merge(&mut base, own, "");
    Ok(base)
}

/// Makes the service's relative paths absolute. They are relative to `dir`, the directory of the
/// file that defines the service.
fn anchor(service: &mut Value, dir: &Path) {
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
