//! Docker's flags for Windows containers: `--isolation` and `--credential-spec`.

use super::resolve_object_id;
use super::values::ReferenceFlagError;
use crate::client::Client;
use crate::error::CliError;
use crate::services::flags::edit_list;
use clap::Args;
use peer_api_types::{ConfigReference, ServiceSpec, StringMap};

/// Docker's flags for Windows containers. They are hidden, because such tasks cannot run on Linux.
#[derive(Debug, Default, Args)]
pub(super) struct WindowsFlags {
    #[arg(long, hide = true)]
    isolation: Option<String>,
    #[arg(long, hide = true, value_parser = parse_credential_spec)]
    credential_spec: Option<CredentialSpecFlag>,
}

/// The value of `--credential-spec`: `SCHEME://NAME`.
#[derive(Debug, Clone)]
struct CredentialSpecFlag {
    /// The key in Docker's `CredentialSpec` that the scheme stands for.
    key: &'static str,
    name: String,
}

fn parse_credential_spec(text: &str) -> Result<CredentialSpecFlag, ReferenceFlagError> {
    let (scheme, name) = text.split_once("://").unwrap_or_default();
    let key = match scheme {
        "file" => "File",
        "registry" => "Registry",
        "config" => "Config",
        _ => return Err(ReferenceFlagError::CredentialSpec),
    };

    Ok(CredentialSpecFlag {
        key,
        name: name.to_owned(),
    })
}

impl WindowsFlags {
    pub(super) async fn apply(
        &self,
        spec: &mut ServiceSpec,
        client: &Client,
    ) -> Result<(), CliError> {
        let container = spec.container_mut();
        if let Some(isolation) = &self.isolation {
            container.isolation = Some(isolation.clone());
        }
        let Some(CredentialSpecFlag { key, name }) = self.credential_spec.clone() else {
            return Ok(());
        };

        // A config is named by its id. It also needs a reference, which has a runtime instead of a
        // file.
        let source = if key == "Config" {
            let id = resolve_object_id("config", &name, client).await?;
            let config = ConfigReference {
                id: Some(id.clone()),
                name: Some(name),
                runtime: Some(StringMap::new()),
                ..Default::default()
            };
            edit_list(&mut container.configs, |list| {
                list.retain(|entry| entry.runtime.is_none());
                list.push(config);
            });
            id
        } else {
            name
        };

        let privileges = container.privileges.get_or_insert_default();
        privileges.credential_spec = Some([(key.to_owned(), source)].into());
        Ok(())
    }
}
