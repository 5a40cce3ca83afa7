//! Runs `peer service create`: sends the spec that [`Create`] builds, and waits for the service.

use super::create::Create;
use super::image::resolve_image;
use super::write::{AcceptedWrite, report_urls};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::error_paths::flags::{SpecCommand, translate_error, translate_warnings};
use crate::progress::Operation;
use peer_api_types::CreateResponse;

pub(super) async fn create(
    args: &Create,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let options = &args.shared.options;
    let mut spec = args.to_spec()?;
    args.references.apply(&mut spec, client).await?;
    let image = resolve_image(&mut spec, None, options, client).await?;

    let CreateResponse {
        id,
        peer_revision,
        warnings,
    } = client
        .post_with_auth("/services/create", &spec, image.auth.as_deref())
        .await
        .map_err(|error| translate_error(error, SpecCommand::Create))?;

    image.print_warnings(console);
    console.print_warnings(&translate_warnings(&warnings, SpecCommand::Create));
    console.line(&id)?;

    // The response does not include a generated name, so use the id if no name was given.
    let display_name = spec.name.as_deref().unwrap_or(&id);
    let write = AcceptedWrite {
        id: &id,
        display_name,
        revision: peer_revision,
        operation: Operation::Deploy,
    };
    write
        .wait_unless_detached(options.wait_args, client, console)
        .await?;

    report_urls(&id, &spec, options.wait_args, client, console).await;
    Ok(())
}
