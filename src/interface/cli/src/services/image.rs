//! Resolution of the image for `service create` and `service update`, which
//! [pin](crate::images::reference) it.

use super::flags::CommandOptions;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::images::reference;
use peer_api_types::ServiceSpec;

/// Adds the default tag to the spec's image, loads the registry credentials and pins the digest.
///
/// A failed lookup is only a warning, unless the `deployed` image is the same tag with a digest.
pub(super) async fn resolve_image(
    spec: &mut ServiceSpec,
    deployed: Option<&str>,
    options: &CommandOptions,
    client: &Client,
) -> Result<ImageResolution, CliError> {
    let image = reference::with_default_tag(spec.image());
    spec.container_mut().image = Some(image.clone());

    let mut registries = registries_for(options);
    let mut warnings = Vec::new();
    if options.no_resolve_image != Some(true)
        && let Err(error) = registries.pin(spec, client).await
    {
        // Dropping the digest would replace the tasks. Keeping it could hide a missed release.
        if deployed.is_some_and(|old| old != image && reference::is_same_or_pinned(old, &image)) {
            return Err(CliError::new(error.to_string()).hint(
                "nothing was changed; try again, or add --no-resolve-image to replace the tasks \
                 and let each node pull the tag",
            ));
        }
        warnings.push(error.unpinned_warning());
    }

    ImageResolution::new(&image, &mut registries, warnings)
}

pub(super) fn registries_for(options: &CommandOptions) -> reference::Registries {
    let with_registry_auth = options.with_registry_auth == Some(true);
    reference::Registries::new(reference::CredentialPolicy::of_flag(with_registry_auth))
}

/// The results of image resolution, apart from the digest that is written into the spec.
#[derive(Default)]
pub(super) struct ImageResolution {
    /// Registry credentials to send with the spec. Set only with `--with-registry-auth`.
    pub(super) auth: Option<String>,
    /// Warnings to print once the write has been accepted.
    warnings: Vec<String>,
}

impl ImageResolution {
    /// Loads the credentials for `image`, and adds a warning if they are missing.
    pub(super) fn new(
        image: &str,
        registries: &mut reference::Registries,
        mut warnings: Vec<String>,
    ) -> Result<Self, CliError> {
        let missing = registries.missing_credentials(image);
        warnings.extend(missing.map(|text| format!("warning: {text}")));

        Ok(Self {
            auth: registries.auth_to_send(image)?,
            warnings,
        })
    }

    pub(super) fn print_warnings(&self, console: &mut Console) {
        for warning in &self.warnings {
            console.note(warning);
        }
    }
}
