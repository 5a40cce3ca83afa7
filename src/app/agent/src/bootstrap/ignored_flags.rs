//! Warnings about the flags of `peer start` that apply only to a first start or a new cluster.

use crate::AgentConfig;
use peer_model::networks::{NetworkSettings, NetworkSettingsChange};
use peer_model::nodes::NodeSpec;

/// Returns a warning if `--label` or `--availability` differ from the node's spec.
///
/// These flags apply only at the first start, because an operator may have updated the node since
/// then.
pub(crate) fn ignored_flags_warning(config: &AgentConfig, node_spec: &NodeSpec) -> Option<String> {
    let mut flags = Vec::new();
    let mut update = Vec::new();

    for (key, value) in &config.labels {
        if node_spec.labels.get(key) != Some(value) {
            flags.push(format!("--label {key}={value}"));
            update.push(format!("--label-add {key}={value}"));
        }
    }
    if let Some(requested) = config.availability
        && requested != node_spec.availability
    {
        flags.push(format!("--availability {}", requested.as_str()));
        update.push(format!("--availability {}", requested.as_str()));
    }

    if flags.is_empty() {
        return None;
    }
    Some(format!(
        "{} applies only at a node's first start and is ignored; to apply it, run: peer node \
         update {} {}",
        flags.join(" "),
        update.join(" "),
        config.hostname
    ))
}

/// Returns a warning about the network flags that differ from the cluster's `settings`, or about
/// all of them if those are not known yet. These flags apply only to a new cluster.
pub(crate) fn ignored_network_flags_warning(
    requested: &NetworkSettingsChange,
    settings: Option<&NetworkSettings>,
) -> Option<String> {
    let mut flags = Vec::new();

    if let Some(pools) = &requested.address_pools
        && settings.is_none_or(|settings| settings.address_pools != *pools)
    {
        for pool in pools {
            flags.push(format!("--default-addr-pool {pool}"));
        }
    }
    if let Some(length) = requested.subnet_prefix_len
        && settings.is_none_or(|settings| settings.subnet_prefix_len != length)
    {
        flags.push(format!("--default-addr-pool-mask-length {length}"));
    }
    if let Some(encrypted) = requested.encrypted
        && settings.is_none_or(|settings| settings.encrypted != encrypted)
    {
        let value = if encrypted { "on" } else { "off" };
        flags.push(format!("--network-encryption {value}"));
    }

    if flags.is_empty() {
        return None;
    }
    let flags = flags.join(" ");
    let update = flags.replace("--network-encryption", "--encryption");
    Some(format!(
        "{flags} applies only when a cluster is created and is ignored; to apply it, run: peer \
         network settings {update}"
    ))
}
