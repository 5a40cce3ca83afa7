//! Validation of the settings of the edge.

use super::check_unpublished;
use crate::machinery::command::definition::Definition;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{EdgeError, RequestError};
use peer_model::https::edge::{EdgeSettings, EdgeSettingsChange};
use peer_model::record::{Key, Value};
use peer_store::Store;

/// Defines a change of the edge's settings.
pub fn define_update_settings(change: &EdgeSettingsChange) -> Definition<'_> {
    Definition::new("cluster.update-edge", move |context| {
        update_settings(change.clone(), context.earlier, context.cluster)
    })
    .batchable()
}

/// Validates a change of the edge's settings. `earlier` are the changes of the same batch.
fn update_settings(
    change: EdgeSettingsChange,
    earlier: &Changes,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let ClusterState { store, specs, .. } = cluster;
    let old = settings_after(earlier, store);
    let old_ports = old.ports();
    let new = change.apply_to(old).map_err(EdgeError::from)?;

    let has_routes = specs.all_routes(store).next().is_some();
    for port in new.ports() {
        if has_routes && !old_ports.contains(&port) {
            check_unpublished(port, None, store)?;
        }
    }

    let value = Value::EdgeSettings(new);
    Ok(ValidatedWrite::put(cluster.id, Key::EdgeSettings, value))
}

/// Returns the settings as they are after the changes `earlier`.
fn settings_after(earlier: &Changes, store: &Store) -> EdgeSettings {
    for (_, value) in earlier {
        if let Some(Value::EdgeSettings(settings)) = value {
            return settings.clone();
        }
    }

    store.edge_settings()
}
