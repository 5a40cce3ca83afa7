//! Node bootstrap: loads the identity, or obtains one by creating or joining a cluster.
//!
//! The *bootstrap file* holds the initial members and network settings. The first start writes it
//! before the identity. After a crash, the next start can therefore repeat the first start in full.
//! The file is removed once the state is durable, so a state file that goes missing later is never
//! mistaken for a first start.

mod ignored_flags;

pub(super) use ignored_flags::{ignored_flags_warning, ignored_network_flags_warning};

use super::address::{AdvertisedAddress, Host};
use super::{AgentConfig, JoinTarget, StartError, address_pools};
use anyhow::Context;
use peer_core::io::FirstBoot;
use peer_identity::data_dir::BOOTSTRAP as BOOTSTRAP_FILE;
use peer_identity::{DataDir, Identity, Token, random};
use peer_model::ids::ClusterId;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::networks::NetworkSettings;
use peer_model::nodes::Availability;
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
    /// The members that were received in the join. `None` if this node creates the cluster.
    members: Option<Vec<MemberEntry>>,
    network_settings: NetworkSettings,
}

/// The result of creating or joining a cluster, before it is saved.
struct NewMembership {
    identity: Identity,
    file: BootstrapFile,
    /// This node's address as the member that admitted it saw it.
    observed_ip: Option<IpAddr>,
}

/// Loads the identity from `dir`. If there is none, joins or creates a cluster and saves the new
/// identity.
pub(super) async fn load_or_create_identity(
    dir: &DataDir,
    config: &AgentConfig,
    now: WallTime,
) -> anyhow::Result<Bootstrap> {
    if let Some(key) = &config.autolock.key {
        dir.unlock(key.clone())?;
    }

    if let Some(identity) = dir.load()? {
        check_cluster(dir, &identity, config)?;
        // `None`: only a join provides an address that another node has observed.
        let address = AdvertisedAddress::choose(dir, config, None, &Host)?;
        return Ok(Bootstrap {
            identity,
            address,
            first_boot: None,
            first_start: false,
        });
    }

    // When restoring a backup, this marks the directory and returns the backup's cluster id.
    let restored_cluster = super::restore::begin(config.restore.as_ref(), dir)?;
    let membership = match &config.join {
        Some(join) => join_cluster(join, dir, config, now).await?,
        None => create_cluster(restored_cluster, dir, config, now)?,
    };
    let address = AdvertisedAddress::choose(dir, config, membership.observed_ip, &Host)?;

    // The identity is saved last, so that a start that finds it also finds the bootstrap file.
    dir.write_private(BOOTSTRAP_FILE, &codec::encode(&membership.file))?;
    dir.save(&membership.identity)?;

    Ok(Bootstrap {
        identity: membership.identity,
        address,
        first_boot: Some(to_first_boot(membership.file, config)),
        first_start: true,
    })
}

/// Fails if `--join` names a different cluster, as identified by the token.
///
/// For the node's own cluster, `--join` is only another address: see [`crate::seed`].
fn check_cluster(
    dir: &DataDir,
    identity: &Identity,
    config: &AgentConfig,
) -> Result<(), StartError> {
    let Some(join) = &config.join else {
        return Ok(());
    };

    match Token::parse(&join.token) {
        Ok(token) if token.cluster() != identity.cluster() => Err(StartError {
            reason: format!(
                "--join {}: {} belongs to a node of another cluster ({})",
                join.host,
                dir.path().display(),
                identity.cluster()
            ),
            hint: "run `peer leave` to leave that cluster, or use a different --data-dir and \
                   --socket to keep both",
        }),
        // An invalid token passes too, because it names no other cluster.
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
/// had not sent any message yet, so it is safe to repeat the first start. Returns `None` if there
/// is no such file.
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
        hint: "restore the file, or run `peer node rm` on another node and start here with an \
               empty directory",
    }
    .into())
}

/// Removes the identity and state of a first start that failed before the node announced itself.
pub(super) fn undo(path: &Path) {
    let removed = DataDir::open(path).and_then(|dir| dir.remove_identity());
    if let Err(error) = removed.map_err(anyhow::Error::from) {
        tracing::warn!("cannot clean up after the failed first start: {error:#}");
    }
}

/// Creates the identity of a cluster's first node. A restored cluster keeps its id.
fn create_cluster(
    restored_cluster: Option<ClusterId>,
    dir: &DataDir,
    config: &AgentConfig,
    now: WallTime,
) -> anyhow::Result<NewMembership> {
    let defaults = address_pools::default_settings(config.listen.ip());
    let network_settings = config.network.apply_to(defaults)?;

    let unlock_key = if config.autolock.for_new_cluster {
        Some(random::unlock_key()?)
    } else {
        None
    };
    dir.set_unlock_key(unlock_key)?;

    let cluster = match restored_cluster {
        Some(cluster) => cluster,
        None => random::cluster_id()?,
    };
    Ok(NewMembership {
        identity: Identity::new_cluster(cluster, now)?,
        file: BootstrapFile {
            members: None,
            network_settings,
        },
        observed_ip: None,
    })
}

/// Obtains an identity from the cluster that `join` names.
async fn join_cluster(
    join: &JoinTarget,
    dir: &DataDir,
    config: &AgentConfig,
    now: WallTime,
) -> anyhow::Result<NewMembership> {
    let token = Token::parse(&join.token)?;
    let addrs = resolve(&join.host).await?;
    let availability = config.availability.unwrap_or(Availability::Active);
    let params = JoinParams {
        token: &token,
        hostname: &config.hostname,
        availability,
        labels: &config.labels,
        protocol: super::options::protocol(),
    };

    let joined = peer_transport::join(&addrs, params, now).await?;
    dir.set_unlock_key(joined.unlock_key)?;

    for warning in &joined.warnings {
        tracing::warn!("{warning}");
    }
    if joined.identity.initial_role() == Role::Worker && !config.labels.is_empty() {
        tracing::warn!(
            "--label is ignored, because a worker cannot set its own labels: run `peer node update \
             --label-add` on a full node"
        );
    }

    Ok(NewMembership {
        identity: joined.identity,
        file: BootstrapFile {
            members: Some(joined.members),
            // A placeholder: a joining node receives the cluster's settings by replication.
            network_settings: NetworkSettings::default(),
        },
        observed_ip: Some(joined.observed_ip),
    })
}

/// Returns the addresses of `host`, which is a name or an IP address with an optional port.
pub(super) async fn resolve(host: &str) -> Result<Vec<SocketAddr>, JoinError> {
    let unknown_host = |reason: String| JoinError::UnknownHost {
        host: host.to_owned(),
        reason,
    };

    let target = match host.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, DEFAULT_PORT).to_string(),
        Err(_) if has_port(host) => host.to_owned(),
        Err(_) => format!("{host}:{DEFAULT_PORT}"),
    };
    let addrs: Vec<SocketAddr> = tokio::net::lookup_host(&target)
        .await
        .map_err(|error| unknown_host(error.to_string()))?
        .collect();

    if addrs.is_empty() {
        return Err(unknown_host(
            "the name does not resolve to an address".to_owned(),
        ));
    }
    Ok(addrs)
}

/// Returns true if `host` ends with `:PORT`.
fn has_port(host: &str) -> bool {
    if host.parse::<SocketAddr>().is_ok() {
        return true;
    }
    let Some((name, port)) = host.rsplit_once(':') else {
        return false;
    };

    // Without brackets, the last colon of an IPv6 address is part of the address.
    let is_bare_ipv6 = name.contains(':') && !name.ends_with(']');
    port.parse::<u16>().is_ok() && !is_bare_ipv6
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
