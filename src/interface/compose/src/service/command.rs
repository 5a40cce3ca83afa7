//! Conversion of a service's `command` and `entrypoint`.

use crate::context::{Context, LoadReport};
use crate::dialect::Rule;
use crate::error::ComposeError;
use crate::field::Field;
use crate::syntax::CommandLine;

/// Returns the service's `entrypoint`.
pub fn entrypoint(
    service: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Option<Vec<String>>, ComposeError> {
    let words = service.optional("entrypoint", |field| words(field, context, report))?;

    // In a project, an empty entrypoint removes that of the image. A spec does not distinguish an
    // empty list from none, but the engine also accepts an empty word.
    if context.dialect.has(Rule::SplitsCommandsLikeCompose)
        && words.as_ref().is_some_and(Vec::is_empty)
    {
        return Ok(Some(vec![String::new()]));
    }
    Ok(words)
}

/// Returns the arguments of a command. A string is split into words, and a list is used unchanged.
pub fn words(
    field: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<String>, ComposeError> {
    // A stack's command is split by the rules of the docker CLI.
    if !context.dialect.has(Rule::SplitsCommandsLikeCompose) || field.value.is_array() {
        return field.words();
    }

    let text = field.text()?;
    let CommandLine { words, operator } = text.parse().map_err(|reason| field.error(reason))?;
    if let Some(operator) = operator {
        let message = format!(
            "the command ends at the first unquoted {operator}, as in Docker Compose; to run all \
             of it, write sh -c '...'"
        );
        report.warn(&field.path, message);
    }
    Ok(words)
}
