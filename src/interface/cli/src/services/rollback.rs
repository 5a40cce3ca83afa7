//! `peer service rollback`, which `peer service update --rollback` also runs.

use super::flags::WaitArgs;
use super::write::AcceptedWrite;
use crate::client::{ApiError, Client, fetch_service, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::jobs::one_shot;
use crate::progress::Operation;
use peer_api_types::{ServiceSpec, UpdateResponse, UpdateState, percent_encode};

/// Rolls a service back to the revision `to`, or to the previous one.
pub(super) async fn roll_back(
    service: &str,
    to: Option<&str>,
    wait_args: WaitArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let current = fetch_service(service, client).await?;
    let id = &current.id;

    // With `--request-id`, the earlier rollback may be the first attempt of this very request.
    let may_be_retry = client.unsent_request_id().is_some();
    let was_rolled_back = current.update_state().is_some_and(UpdateState::is_rollback);
    let undoes_rollback = to.is_none() && was_rolled_back && !may_be_retry;

    // The previous revision may do one-time work, such as a database migration, and would redo it.
    let repeats_work = to.is_none() && one_shot::is_repeated_by_rollback(&current, client).await?;

    let version = current.version.index.to_string();
    let mut parameters = vec![("version", version.as_str())];
    if let Some(to) = to {
        parameters.push(("to", to));
    }
    let path = with_query(
        &format!("/peer/services/{}/rollback", percent_encode(id)),
        &parameters,
    );
    let response: UpdateResponse = client
        .post_empty(&path)
        .await
        .map_err(|error| rollback_error(error, service, to))?;

    if repeats_work {
        console.warn(&one_shot::repeat_warning(service));
    }
    if undoes_rollback {
        let image = current.rollback_spec().map_or("", ServiceSpec::image);
        console.note(&format!(
            "{service} was already rolled back, so this rollback returns it to {image}; list other \
             revisions with: peer service history {service}"
        ));
    }

    console.print_warnings(&response.warnings);
    console.line(service)?;
    let write = AcceptedWrite {
        id,
        display_name: service,
        revision: response.peer_revision,
        operation: Operation::Rollback,
    };
    write.wait_unless_detached(wait_args, client, console).await
}

/// Converts the error of a rollback. Points to the history unless the error has a better hint.
fn rollback_error(error: ApiError, service: &str, to: Option<&str>) -> CliError {
    // If the revision is missing, the default hint to list services does not help.
    let is_revision_missing = to.is_some() && error.is_not_found();
    let error = CliError::from(error);
    if error.hint_text().is_some() && !is_revision_missing {
        return error;
    }

    error.hint(format!(
        "list the available revisions with: peer service history {service}"
    ))
}
