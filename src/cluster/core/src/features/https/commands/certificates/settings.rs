//! Validation of a change of the ACME settings, with which the cluster orders certificates.

use crate::features::trust::sealing::open_secret_text;
use crate::machinery::command::definition::Definition;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_model::https::{
    AcmeSettings, AcmeSettingsChange, ExternalAccount, UnsealedExternalAccount,
};
use peer_model::record::{Key, Value};
use peer_store::Store;

/// Defines a change of the ACME settings.
pub fn define_update_settings(change: &AcmeSettingsChange) -> Definition<'_> {
    Definition::new("tls.update-acme", move |context| {
        update_settings(change.clone(), context.earlier, context.cluster)
    })
    .batchable()
}

/// Validates a change of the ACME settings, after the changes `earlier` of the same batch.
fn update_settings(
    change: AcmeSettingsChange,
    earlier: &Changes,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let old = settings_after(earlier, &cluster.store);
    let mut new = change.apply_to(old.clone())?;
    if let Some(eab) = change.eab {
        new.eab = eab.map(|eab| seal_eab(eab, cluster)).transpose()?;
    }

    // A script that repeats its settings must not end the backoffs.
    if new == old {
        let unchanged = ValidatedWrite::new(cluster.id, Key::AcmeSettings, Changes::new());
        return Ok(unchanged);
    }
    new.version = old.version.saturating_add(1);

    // Another CA has its own rate limit.
    let mut changes = Changes::new();
    if new.directory != old.directory && cluster.store.acme_state().is_some() {
        changes.push((Key::AcmeState, None));
    }

    let value = Value::AcmeSettings(Box::new(new));
    Ok(ValidatedWrite::put(cluster.id, Key::AcmeSettings, value).with(changes, Vec::new()))
}

/// Returns the settings as they are after the changes `earlier`.
fn settings_after(earlier: &Changes, store: &Store) -> AcmeSettings {
    for (_, value) in earlier {
        if let Some(Value::AcmeSettings(settings)) = value {
            return settings.as_ref().clone();
        }
    }

    store.acme_settings().cloned().unwrap_or_default()
}

/// Seals an external account binding. Returns the stored one if that is the same.
fn seal_eab(
    eab: UnsealedExternalAccount,
    cluster: &mut ClusterState,
) -> Result<ExternalAccount, RequestError> {
    eab.validate()?;
    let context = ExternalAccount::SEAL_CONTEXT;

    let settings = cluster.store.acme_settings();
    if let Some(old) = settings.and_then(|settings| settings.eab.as_ref())
        && old.key_id == eab.key_id
        && open_secret_text(context, &old.key, cluster.keys.keyring()).as_ref() == Ok(&eab.key)
    {
        return Ok(old.clone());
    }

    Ok(ExternalAccount {
        key: cluster.keys.seal(context, eab.key.0.as_bytes())?,
        key_id: eab.key_id,
    })
}
