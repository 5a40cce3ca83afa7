//! The settings of Docker's `/swarm`.
//!
//! Only the task history limit and autolock have an effect. The other settings are stored and
//! returned, so that tools which manage them see no change on their next run. Settings that promise
//! a protection that peer does not give are refused.

use crate::response::ApiError;
use peer_api_types::{
    CaConfig, DispatcherConfig, OrchestrationConfig, RaftConfig, SwarmSpec, Warning, WarningCode,
};
use peer_core::io::Request as CoreRequest;
use peer_core::view::ClusterView;
use peer_model::limits::{DEFAULT_TASK_HISTORY, MAX_TASK_HISTORY};
use peer_model::record::{Hlc, SwarmSettings};
use peer_model::trust::Role;
use std::collections::BTreeSet;

const NAME: &str = "default";
const SECOND_NS: u64 = 1_000_000_000;

/// Returns Swarm's defaults. `task_history` excludes the current task, which Docker's limit
/// includes.
pub fn defaults(task_history: usize) -> SwarmSpec {
    SwarmSpec {
        name: NAME.to_owned(),
        orchestration: OrchestrationConfig {
            task_history_retention_limit: i64::try_from(task_history + 1).ok(),
        },
        raft: RaftConfig {
            snapshot_interval: 10_000,
            keep_old_snapshots: 0,
            log_entries_for_slow_followers: 500,
            election_tick: 10,
            heartbeat_tick: 1,
        },
        dispatcher: DispatcherConfig {
            heartbeat_period: 5 * SECOND_NS,
        },
        ca_config: CaConfig {
            node_cert_expiry: 90 * 24 * 3600 * SECOND_NS,
            ..CaConfig::default()
        },
        ..SwarmSpec::default()
    }
}

/// Returns the cluster's spec.
pub fn current(cluster: &ClusterView) -> SwarmSpec {
    let stored = cluster
        .swarm_settings
        .as_ref()
        .and_then(|settings| serde_json::from_str(&settings.spec_json).ok());
    let mut spec = stored.unwrap_or_else(|| defaults(cluster.task_history));

    // The unlock key has its own record, which `peer` commands change without the spec.
    spec.encryption_config.auto_lock_managers = cluster.autolock.is_on();
    spec
}

/// Returns the `DataPathPort` of `swarm init`, or 0.
pub fn data_path_port(cluster: &ClusterView) -> u32 {
    cluster
        .swarm_settings
        .as_ref()
        .map_or(0, |settings| settings.data_path_port)
}

/// A numeric setting of Swarm that has no effect in a peer cluster.
struct Tuning<'a> {
    /// The JSON path.
    field: &'static str,
    value: &'a mut u64,
}

/// Returns the settings that [`for_init`] and [`warnings`] treat alike, always in the same order.
fn tuning(spec: &mut SwarmSpec) -> [Tuning<'_>; 7] {
    let settings = [
        ("Raft.SnapshotInterval", &mut spec.raft.snapshot_interval),
        ("Raft.KeepOldSnapshots", &mut spec.raft.keep_old_snapshots),
        (
            "Raft.LogEntriesForSlowFollowers",
            &mut spec.raft.log_entries_for_slow_followers,
        ),
        ("Raft.ElectionTick", &mut spec.raft.election_tick),
        ("Raft.HeartbeatTick", &mut spec.raft.heartbeat_tick),
        (
            "Dispatcher.HeartbeatPeriod",
            &mut spec.dispatcher.heartbeat_period,
        ),
        (
            "CAConfig.NodeCertExpiry",
            &mut spec.ca_config.node_cert_expiry,
        ),
    ];
    settings.map(|(field, value)| Tuning { field, value })
}

/// Validates the spec of a new cluster. Absent settings get their defaults.
pub fn for_init(mut spec: SwarmSpec) -> Result<SwarmSpec, ApiError> {
    let mut defaults = defaults(DEFAULT_TASK_HISTORY);
    for (setting, default) in tuning(&mut spec).into_iter().zip(tuning(&mut defaults)) {
        if *setting.value == 0 {
            *setting.value = *default.value;
        }
    }

    let limit = &mut spec.orchestration.task_history_retention_limit;
    *limit = limit.or(defaults.orchestration.task_history_retention_limit);
    for_update(spec)
}

/// Validates the spec of an update. As in Swarm, absent settings become zero.
pub fn for_update(mut spec: SwarmSpec) -> Result<SwarmSpec, ApiError> {
    let ca = &spec.ca_config;

    if !["", NAME].contains(&spec.name.as_str()) {
        return Err(ApiError::invalid(format!(
            "swarm spec must be named {NAME:?}"
        )));
    }

    if !ca.external_cas.is_empty() {
        let reason = "a peer cluster does not support external CAs, and nothing was changed";
        return Err(ApiError::unsupported_field("CAConfig.ExternalCAs", reason));
    }

    if !ca.signing_ca_cert.is_empty() || !ca.signing_ca_key.is_empty() {
        let reason = "a peer cluster creates its own CA, and nothing was changed: rotate it \
            without --ca-cert and --ca-key";
        return Err(ApiError::unsupported_field(
            "CAConfig.SigningCACert",
            reason,
        ));
    }

    NAME.clone_into(&mut spec.name);
    spec.orchestration
        .task_history_retention_limit
        .get_or_insert(0);
    Ok(spec)
}

/// Returns the request that stores a validated spec, and rotates the join tokens of some roles.
pub fn write(
    spec: &SwarmSpec,
    data_path_port: u32,
    version: Option<Hlc>,
    rotate_tokens: BTreeSet<Role>,
) -> CoreRequest {
    let settings = SwarmSettings {
        spec_json: serde_json::json!(spec).to_string(),
        data_path_port,
    };
    CoreRequest::UpdateSwarm {
        version,
        settings,
        task_history: task_history(spec),
        rotate_tokens,
    }
}

/// Returns how many earlier tasks of each slot the spec keeps.
fn task_history(spec: &SwarmSpec) -> usize {
    let limit = spec
        .orchestration
        .task_history_retention_limit
        .unwrap_or_default();

    // As in Swarm, a negative limit keeps all tasks.
    usize::try_from(limit).map_or(usize::MAX, |limit| limit.saturating_sub(1))
}

/// Returns a warning for each setting that differs from its default and does not have Swarm's
/// effect.
pub fn warnings(spec: &SwarmSpec, data_path_port: u32) -> Vec<Warning> {
    let reason = "stored, but has no effect in a peer cluster";
    let mut warnings: Vec<Warning> = ineffective_fields(spec, data_path_port)
        .into_iter()
        .map(|field| Warning::for_field(WarningCode::NoEffect, field, reason))
        .collect();

    if task_history(spec) > MAX_TASK_HISTORY {
        let reason = format!(
            "a peer cluster keeps at most {} tasks per replica",
            MAX_TASK_HISTORY + 1
        );
        warnings.push(Warning::for_field(
            WarningCode::NoEffect,
            "Orchestration.TaskHistoryRetentionLimit",
            &reason,
        ));
    }

    warnings
}

/// Returns the JSON paths of the settings that were changed, but have no effect.
fn ineffective_fields(spec: &SwarmSpec, data_path_port: u32) -> Vec<&'static str> {
    let mut fields = Vec::new();

    let mut copy = spec.clone();
    let mut defaults = defaults(DEFAULT_TASK_HISTORY);
    for (setting, default) in tuning(&mut copy).into_iter().zip(tuning(&mut defaults)) {
        // Zero means that the client has omitted the setting.
        if *setting.value != 0 && setting.value != default.value {
            fields.push(setting.field);
        }
    }

    if spec.task_defaults.log_driver.is_some() {
        fields.push("TaskDefaults.LogDriver");
    }
    if data_path_port != 0 {
        fields.push("DataPathPort");
    }

    fields
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_changed_settings_without_effect_get_a_warning() {
        let fields = |spec, port| -> Vec<String> {
            let spec = for_init(serde_json::from_value(spec).unwrap()).unwrap();
            warnings(&spec, port)
                .into_iter()
                .filter_map(|warning| warning.field)
                .collect()
        };
        assert!(
            fields(
                json!({ "Labels": { "a": "b" }, "Raft": { "ElectionTick": 10 } }),
                0
            )
            .is_empty()
        );
        let tuned = json!({ "Raft": { "ElectionTick": 3 }, "Orchestration": { "TaskHistoryRetentionLimit": -1 } });
        assert_eq!(
            fields(tuned, 4242),
            [
                "Raft.ElectionTick",
                "DataPathPort",
                "Orchestration.TaskHistoryRetentionLimit"
            ]
        );
    }
}
