//! Node bootstrap: loads the identity, or obtains one by creating or joining a cluster.
//!
//! At the first start, the bootstrap file is written before the identity. After a crash, the next
//! start can therefore repeat the first start in full. The file is removed once the state is
//! durable, so a state file that goes missing later is never mistaken for a first start.

use super::address::{AdvertisedAddress, Host};
use super::{AgentConfig, JoinTarget, StartError};
use anyhow::Context;
use peer_core::io::FirstBoot;
use peer_identity::data_dir::BOOTSTRAP as BOOTSTRAP_FILE;
use peer_identity::{DataDir, Identity, Token, random};
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::network::{NetworkSettings, NetworkSettingsChange};
use peer_model::node::{Availability, NodeSpec};
use peer_model::time::WallTime;
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_model::wire::message::MemberEntry;
use peer_transport::{DEFAULT_PORT, JoinError, JoinParams};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// The identity and address that an agent starts with.
pub(super) struct Bootstrap {
    /// The loaded or newly created identity.
    pub identity: Identity,
    /// The address advertised to other nodes.
    pub address: AdvertisedAddress,
    /// The core's initial data, if the identity is new.
    pub first_boot: Option<FirstBoot>,
    /// Whether the identity was created by this start.
    pub first_start: bool,
}

/// Contents of the bootstrap file.
#[derive(Serialize, Deserialize)]
struct BootstrapFile {
    members: Option<Vec<MemberEntry>>,
    network_settings: NetworkSettings,
}

/// Loads the identity from `dir`. If there is none, joins or creates a cluster and saves the new
/// identity.
pub(super) async fn load_or_create_identity(
    dir: &DataDir,
    config: &AgentConfig,
    now: WallTime,
) -> anyhow::Result<Bootstrap> {
    config
        .autolock
        .key
        .iter()
        .try_for_each(|key| dir.unlock(key.clone()))?;
    if let Some(identity) = dir.load()? {
        check_cluster(dir, &identity, config)?;
        let address = AdvertisedAddress::choose(dir, config, None, &Host)?;
        return Ok(Bootstrap {
            identity,
            address,
            first_boot: None,
            first_start: false,
        });
    }
    let restored_cluster = super::restore::begin(config.restore.as_ref(), dir)?;
    let (identity, bootstrap_file, observed_ip) = match &config.join {
        Some(join) => join_cluster(join, dir, config, now).await?,
        None => {
            let network_settings = config.network.apply_to(NetworkSettings::default())?;
            dir.set_unlock_key(
                config
                    .autolock
                    .for_new_cluster
                    .then(random::unlock_key)
                    .transpose()?,
            )?;
            let bootstrap_file = BootstrapFile {
                members: None,
                network_settings,
            };
            (
                Identity::new_cluster(restored_cluster.map_or_else(random::cluster_id, Ok)?, now)?,
                bootstrap_file,
                None,
            )
        }
    };
    let address = AdvertisedAddress::choose(dir, config, observed_ip, &Host)?;
    dir.write_private(BOOTSTRAP_FILE, &codec::encode(&bootstrap_file))?;
    dir.save(&identity)?;
    Ok(Bootstrap {
        identity,
        address,
        first_boot: Some(to_first_boot(bootstrap_file, config)),
        first_start: true,
    })
}

/// Fails if `--join` names a different cluster, as identified by the token.
///
/// `--join` for the node's own cluster is ignored, because a systemd unit passes it at every start.
fn check_cluster(
    dir: &DataDir,
    identity: &Identity,
    config: &AgentConfig,
) -> Result<(), StartError> {
    let token = config
        .join
        .as_ref()
        .and_then(|join| Token::parse(&join.token).ok());
    match (&config.join, token) {
        (Some(join), Some(token)) if token.cluster() != identity.cluster() => Err(StartError {
            reason: format!(
                "--join {}: {} belongs to a node of another cluster ({})",
                join.host,
                dir.path().display(),
                identity.cluster()
            ),
            hint: "run `peer leave` to leave that cluster, or use a different --data-dir and --socket to keep both",
        }),
        _ => Ok(()),
    }
}

fn to_first_boot(bootstrap_file: BootstrapFile, config: &AgentConfig) -> FirstBoot {
    FirstBoot {
        members: bootstrap_file.members,
        initial_values: Vec::new(),
        network_settings: bootstrap_file.network_settings,
        availability: config.availability.unwrap_or(Availability::Active),
        labels: config.labels.clone(),
    }
}

/// Reloads the bootstrap file after a crash that happened before any state was durable. The node
/// had not sent any message yet, so it is safe to repeat the first start.
pub(super) fn resume_first_boot(
    dir: &DataDir,
    config: &AgentConfig,
) -> anyhow::Result<Option<FirstBoot>> {
    let Some(bytes) = dir.read_private(BOOTSTRAP_FILE)? else {
        return Ok(None);
    };
    let bootstrap_file: BootstrapFile = codec::decode(&bytes, MAX_MESSAGE_BYTES)
        .with_context(|| dir.path().join(BOOTSTRAP_FILE).display().to_string())?;
    Ok(Some(to_first_boot(bootstrap_file, config)))
}

/// Returns a warning if `--label` or `--availability` differ from the node's spec.
///
/// These flags apply only at the first start, because an operator may have updated the node since
/// then.
pub(super) fn ignored_flags_warning(config: &AgentConfig, node_spec: &NodeSpec) -> Option<String> {
    let mut flags = Vec::new();
    let mut update = Vec::new();
    for (key, value) in config
        .labels
        .iter()
        .filter(|(key, value)| node_spec.labels.get(*key) != Some(*value))
    {
        flags.push(format!("--label {key}={value}"));
        update.push(format!("--label-add {key}={value}"));
    }
    if let Some(requested) = config
        .availability
        .filter(|requested| *requested != node_spec.availability)
    {
        flags.push(format!("--availability {}", requested.as_str()));
        update.push(format!("--availability {}", requested.as_str()));
    }
    let (flags, update, name) = (flags.join(" "), update.join(" "), &config.hostname);
    (!flags.is_empty()).then(|| {
        format!("{flags} applies only at a node's first start and is ignored; to apply it, run: peer node update {update} {name}")
    })
}

/// Returns a warning about the network flags that differ from the cluster's `settings`, or about
/// all of them if those are not known yet. These flags apply only to a new cluster.
pub(super) fn ignored_network_flags_warning(
    requested: &NetworkSettingsChange,
    settings: Option<&NetworkSettings>,
) -> Option<String> {
    let mut flags = Vec::new();
    if requested.address_pools.as_ref() != settings.map(|settings| &settings.address_pools) {
        flags.extend(
            requested
                .address_pools
                .iter()
                .flatten()
                .map(|pool| format!("--default-addr-pool {pool}")),
        );
    }
    if requested.subnet_prefix_len != settings.map(|settings| settings.subnet_prefix_len) {
        flags.extend(
            requested
                .subnet_prefix_len
                .map(|length| format!("--default-addr-pool-mask-length {length}")),
        );
    }
    if requested.encrypted != settings.map(|settings| settings.encrypted) {
        flags.extend(
            requested
                .encrypted
                .map(|on| format!("--network-encryption {}", if on { "on" } else { "off" })),
        );
    }
    let flags = flags.join(" ");
    let update = flags.replace("--network-encryption", "--encryption");
    (!flags.is_empty()).then(|| {
        format!("{flags} applies only when a cluster is created and is ignored; to apply it, run: peer network settings {update}")
    })
}

/// Removes the bootstrap file once the state is durable. From then on, a missing state file is an
/// error.
pub(super) fn mark_complete(dir: &DataDir) -> anyhow::Result<()> {
    Ok(dir.remove_private(BOOTSTRAP_FILE)?)
}

/// Fails if the state file is missing after the first start. Without it, the node would lose its
/// lease promises and the cluster's desired state.
pub(super) fn check_state(dir: &DataDir) -> anyhow::Result<()> {
    if dir.state_path().exists() || dir.read_private(BOOTSTRAP_FILE)?.is_some() {
        return Ok(());
    }
    Err(StartError {
        reason: format!(
            "{} is missing, but this data directory belongs to an existing node",
            dir.state_path().display()
        ),
        hint: "restore the file, or run `peer node rm` on another node and start here with an empty directory",
    }
    .into())
}

/// Removes the identity and state of a first start that failed before the node announced itself.
pub(super) fn undo(path: &Path) {
    let undo = || -> anyhow::Result<()> { Ok(DataDir::open(path)?.remove_identity()?) };
    if let Err(error) = undo() {
        tracing::warn!("cannot clean up after the failed first start: {error:#}");
    }
}

async fn join_cluster(
    join: &JoinTarget,
    dir: &DataDir,
    config: &AgentConfig,
    now: WallTime,
) -> anyhow::Result<(Identity, BootstrapFile, Option<IpAddr>)> {
    let token = Token::parse(&join.token)?;
    let addrs = resolve(&join.host).await?;
    let availability = config.availability.unwrap_or(Availability::Active);
    let params = JoinParams {
        token: &token,
        hostname: &config.hostname,
        availability,
        protocol: super::options::protocol(),
    };
    let joined = peer_transport::join(&addrs, params, now).await?;
    dir.set_unlock_key(joined.unlock_key)?;
    joined
        .warnings
        .iter()
        .for_each(|warning| tracing::warn!("{warning}"));
    if joined.identity.initial_role() == Role::Worker && !config.labels.is_empty() {
        tracing::warn!(
            "--label is ignored, because a worker cannot set its own labels: run `peer node update --label-add` on a full node"
        );
    }
    let network_settings = NetworkSettings::default();
    let bootstrap_file = BootstrapFile {
        members: Some(joined.members),
        network_settings,
    };
    Ok((joined.identity, bootstrap_file, Some(joined.observed_ip)))
}

async fn resolve(host: &str) -> Result<Vec<SocketAddr>, JoinError> {
    let has_port = host.parse::<SocketAddr>().is_ok()
        || host.rsplit_once(':').is_some_and(|(name, port)| {
            port.parse::<u16>().is_ok() && (!name.contains(':') || name.ends_with(']'))
        });
    let target = match host.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, DEFAULT_PORT).to_string(),
        Err(_) if has_port => host.to_owned(),
        Err(_) => format!("{host}:{DEFAULT_PORT}"),
    };
    let resolve_error = |reason: String| JoinError::UnknownHost {
        host: host.to_owned(),
        reason,
    };
    let addrs: Vec<SocketAddr> = tokio::net::lookup_host(&target)
        .await
        .map_err(|error| resolve_error(error.to_string()))?
        .collect();
    match addrs.is_empty() {
        true => Err(resolve_error(
            "the name does not resolve to an address".to_owned(),
        )),
        false => Ok(addrs),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::NodeId;
    use peer_model::wire::message::MemberState;

    #[test]
    fn bootstrap_file_matches_golden_bytes() {
        let file = BootstrapFile {
            members: Some(vec![MemberEntry {
                node: NodeId::from_u128(0x0102),
                addr: "192.0.2.1:7001".parse().unwrap(),
                generation: 400,
                incarnation: 500,
                state: MemberState::Suspect,
            }]),
            network_settings: NetworkSettings {
                address_pools: vec!["10.1.0.0/16".parse().unwrap()],
                subnet_prefix_len: 22,
                encrypted: true,
                direct_ports: false,
            },
        };
        peer_golden::check("bootstrap.txt", |golden| {
            golden.round_trip(BOOTSTRAP_FILE, &file);
        });
    }
}
