//! Finds the unset variables that affect a deploy.
//!
//! An unset variable is no error in a value that a later file overrides, or that is not deployed.
//! That is known only after all files are merged. Interpolation therefore inserts a *mark* with the
//! variable's name into the value's text. Each mark that remains after the merge is an error.

use crate::error::ComposeError;
use crate::field::Field;

/// Encloses the name of the variable. It is a noncharacter, which text does not contain.
const MARK: char = '\u{fdd0}';

/// Returns `expanded` with a mark for the variable `name`. `written` is the text before expansion.
pub fn mark(expanded: &str, written: &str, name: &str) -> String {
    // The mark must not change the part by which a merge matches entries: the name in `NAME=${A}`,
    // or the target in `${A}:/data`. It therefore goes to the other end.
    if written.starts_with('$') {
        format!("{MARK}{name}{MARK}{expanded}")
    } else {
        format!("{expanded}{MARK}{name}{MARK}")
    }
}

/// Returns an error for each marked value in `field` that has an effect.
pub fn find(field: &Field<'_>) -> Vec<ComposeError> {
    let error_for = |text: &str| {
        Some(ComposeError::UnsetVariable {
            path: field.path.clone(),
            name: text.split(MARK).nth(1)?.to_owned(),
        })
    };

    let mut errors = Vec::from_iter(field.value.as_str().and_then(error_for));
    for item in field.items().unwrap_or_default() {
        errors.extend(find(&item));
    }
    for (key, child) in field.entries().unwrap_or_default() {
        errors.extend(error_for(key));

        if !has_no_effect(&field.path, key) {
            errors.extend(find(&child));
        }
    }
    errors
}

/// Returns true for the keys of a service that a deploy never reads, and for top-level extensions.
fn has_no_effect(path: &str, key: &str) -> bool {
    let is_service = path.starts_with("services.") && path.matches('.').count() == 1;
    let is_extension = key.starts_with("x-");

    match path {
        "" => is_extension || key == "name",
        _ => is_service && (is_extension || key == "develop"),
    }
}

/// Fails if a value in `field` is marked.
pub fn check(field: &Field<'_>) -> Result<(), ComposeError> {
    find(field).into_iter().next().map_or(Ok(()), Err)
}

/// Returns `text` without its mark.
pub fn unmarked(text: &str) -> String {
    text.split(MARK).step_by(2).collect()
}
