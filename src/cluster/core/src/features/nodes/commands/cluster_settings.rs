//! Validation of the requests that change the cluster's settings, or replace its key or its tokens.

use crate::features::trust::commands::admission::renew_standing_tokens;
use crate::machinery::command::definition::Definition;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_model::limits;
use peer_model::record::{Hlc, Key, SwarmSettings, Value};
use peer_model::trust::Role;
use std::collections::BTreeSet;

/// Defines the replacement of the metrics token. The token is encrypted, so the command fails if
/// the leader lacks the current cluster key.
pub fn define_rotate_metrics_token() -> Definition<'static> {
    Definition::new("cluster.rotate-metrics-token", |context| {
        let cluster = &mut *context.cluster;
        let token = Value::MetricsToken(cluster.keys.new_metrics_token()?);
        Ok(ValidatedWrite::put(cluster.id, Key::MetricsToken, token))
    })
}

/// Defines the replacement of the cluster key.
pub fn define_rotate_cluster_key() -> Definition<'static> {
    Definition::new("cluster.rotate-key", |context| {
        let changes = context.cluster.rotate_key(None);
        Ok(ValidatedWrite::new(
            context.cluster.id,
            Key::CurrentKey,
            changes,
        ))
    })
    .batchable()
}

/// Defines a change of the settings of Docker's `/swarm`.
pub fn define_update_swarm<'a>(
    version: Option<Hlc>,
    settings: &'a SwarmSettings,
    task_history: usize,
    rotate_tokens: &'a BTreeSet<Role>,
) -> Definition<'a> {
    let action = if rotate_tokens.is_empty() {
        "cluster.update"
    } else {
        "token.rotate"
    };
    Definition::new(action, move |context| {
        update_swarm(
            version,
            settings.clone(),
            task_history,
            rotate_tokens,
            context.earlier,
            context.cluster,
        )
    })
    .batchable()
}

/// Validates a change of the settings of Docker's `/swarm`.
fn update_swarm(
    version: Option<Hlc>,
    settings: SwarmSettings,
    task_history: usize,
    rotate_tokens: &BTreeSet<Role>,
    earlier: &Changes,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    if version.is_some_and(|version| version != cluster.store.swarm_index()) {
        return Err(RequestError::OutOfSequence);
    }

    let mut changes = vec![(Key::SwarmSettings, Some(Value::SwarmSettings(settings)))];
    let task_history = task_history.min(limits::MAX_TASK_HISTORY);
    if task_history != cluster.store.task_history() {
        let limit = Value::TaskHistoryLimit(task_history as u32);
        changes.push((Key::TaskHistoryLimit, Some(limit)));
    }
    if !rotate_tokens.is_empty() {
        let write = renew_standing_tokens(rotate_tokens, earlier, cluster)?;
        changes.extend(write.changes);
    }

    Ok(ValidatedWrite::new(cluster.id, Key::SwarmSettings, changes))
}
