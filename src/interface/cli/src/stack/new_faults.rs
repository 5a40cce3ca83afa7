//! The refusal of a variable of the cluster at a key that cannot be sealed.

use super::derive::read_manifest;
use super::stack_status;
use crate::client::Client;
use crate::error::{CliError, combine_errors};
use peer_compose::{Exposure, PUBLIC_VARIABLES_KEY, Source, Stack};
use std::collections::BTreeSet;

/// Fails with one error for each key at which `stack` would expose a value, unless the stack's
/// current files already do.
pub async fn check_exposures(stack: &Stack, client: &Client) -> Result<(), CliError> {
    if stack.exposures.is_empty() {
        return Ok(());
    }

    let known = current_exposures(&stack.name, client).await?;
    let new = Vec::from_iter(stack.exposures.difference(&known));

    let names = Vec::from_iter(BTreeSet::from_iter(new.iter().map(|it| &*it.variable)));
    let hint = format!(
        "if no value is a secret, add this line to the top of the Compose file, and deploy it: \
         {PUBLIC_VARIABLES_KEY}: [{}]",
        names.join(", ")
    );

    let errors = new.iter().map(|Exposure { path, variable, .. }| {
        let message = format!(
            "{path}: the cluster holds {variable} as a secret, but every node and every client \
             could read it here"
        );
        CliError::new(message).hint(&hint)
    });
    combine_errors(errors.collect())
}

async fn current_exposures(stack: &str, client: &Client) -> Result<BTreeSet<Exposure>, CliError> {
    let status = stack_status(stack, client).await?;
    let Some(number) = status.and_then(|status| status.files_of) else {
        return Ok(BTreeSet::new());
    };

    let manifest = read_manifest(stack, number, client).await?;
    let loaded = Source::parse(&manifest.source).and_then(|source| source.load().ok());
    Ok(loaded.map(|stack| stack.exposures).unwrap_or_default())
}
