//! The refusals of a stack's files that apply only to the change which introduces the fault.

use super::derive::read_manifest;
use super::stack_status;
use crate::client::Client;
use crate::error::{CliError, combine_errors};
use peer_compose::{Exposure, PUBLIC_VARIABLES_KEY, Source, Stack};
use std::collections::BTreeSet;

/// Fails with one error for each key at which `stack` would expose a variable of the cluster, or has
/// a limit that is not enforced, unless the stack's current files already do.
pub async fn check_new_faults(stack: &Stack, client: &Client) -> Result<(), CliError> {
    if stack.exposures.is_empty() && stack.unenforced.is_empty() {
        return Ok(());
    }

    let mut exposures = stack.exposures.clone();
    let mut unenforced = stack.unenforced.clone();
    if let Some(current) = current_files(&stack.name, client).await? {
        exposures = &exposures - &current.exposures;
        unenforced.retain(|path, _| !current.unenforced.contains_key(path));
    }

    let mut errors = exposure_errors(&exposures);
    for (path, reason) in unenforced {
        errors.push(CliError::new(format!("{path}: not supported: {reason}")));
    }
    combine_errors(errors)
}

fn exposure_errors(exposures: &BTreeSet<Exposure>) -> Vec<CliError> {
    let names = BTreeSet::from_iter(exposures.iter().map(|it| &*it.variable));
    let hint = format!(
        "if no value is a secret, add this line to the top of the Compose file, and deploy it: \
         {PUBLIC_VARIABLES_KEY}: [{}]",
        Vec::from_iter(names).join(", ")
    );

    let errors = exposures.iter().map(|Exposure { path, variable, .. }| {
        let message = format!(
            "{path}: the cluster holds {variable} as a secret, but every node and every client \
             could read it here"
        );
        CliError::new(message).hint(&hint)
    });
    errors.collect()
}

async fn current_files(stack: &str, client: &Client) -> Result<Option<Stack>, CliError> {
    let status = stack_status(stack, client).await?;
    let Some(number) = status.and_then(|status| status.files_of) else {
        return Ok(None);
    };

    let manifest = read_manifest(stack, number, client).await?;
    Ok(Source::parse(&manifest.source).and_then(|source| source.load().ok()))
}
