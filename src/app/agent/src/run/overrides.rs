//! The settings of `docker swarm init` or `join`, which override the agent's options.
//!
//! They are saved in the data directory, so they also apply after a restart.

use crate::AgentConfig;
use crate::options::{check_address_family, follow_port};
use anyhow::Context;
use peer_api::BootstrapParams;
use peer_identity::DataDir;
use peer_identity::data_dir::MEMBER;
use peer_model::nodes::Availability;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

const MEMBER_VERSION: u32 = 1;

/// Settings from `docker swarm init` or `join` that override the agent's options. They are saved
/// before the identity, and are ignored without it.
#[derive(Debug, Serialize, Deserialize)]
struct MemberOverrides {
    version: u32,
    listen: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
    availability: Option<Availability>,
}

impl MemberOverrides {
    fn apply_to(&self, config: AgentConfig) -> AgentConfig {
        AgentConfig {
            listen: self.listen.unwrap_or(config.listen),
            advertise: self.advertise.or(config.advertise),
            availability: self.availability.or(config.availability),
            ..config
        }
    }
}

/// Saves the overrides in `params`, and returns `config` with them applied.
pub(super) fn save_overrides(
    params: &BootstrapParams,
    config: &AgentConfig,
) -> anyhow::Result<AgentConfig> {
    let port = params.listen.unwrap_or(config.listen).port();
    let overrides = MemberOverrides {
        version: MEMBER_VERSION,
        listen: params.listen,
        advertise: params
            .advertise
            .map(|(ip, explicit_port)| SocketAddr::new(ip, explicit_port.unwrap_or(port))),
        availability: params.availability,
    };

    let config = overrides.apply_to(config.clone());
    check_address_family(&config)?;

    DataDir::open(&config.data_dir)?
        .write_private(MEMBER, &serde_json::to_vec_pretty(&overrides)?)?;
    Ok(config)
}

/// Returns `config` with the saved init or join overrides applied.
pub(super) fn with_saved_overrides(config: &AgentConfig) -> anyhow::Result<AgentConfig> {
    let dir = DataDir::open(&config.data_dir)?;
    if !dir.is_member() {
        // The overrides are left over from an init or join that did not complete.
        dir.remove_private(MEMBER)?;
        return Ok(config.clone());
    }
    let Some(bytes) = dir.read_private(MEMBER)? else {
        return Ok(config.clone());
    };

    let error_context = || {
        format!(
            "cannot use {}; it was not modified",
            dir.path().join(MEMBER).display()
        )
    };
    let overrides: MemberOverrides = serde_json::from_slice(&bytes).with_context(error_context)?;
    if overrides.version != MEMBER_VERSION {
        let age = if overrides.version > MEMBER_VERSION {
            "newer"
        } else {
            "older"
        };
        return Err(anyhow::anyhow!(
            "its version {} is {age} than the version this build supports",
            overrides.version
        )
        .context(error_context()));
    }

    let applied = overrides.apply_to(config.clone());
    if applied.listen != config.listen || applied.advertise != config.advertise {
        tracing::info!(
            listen = %applied.listen,
            advertise = applied.advertise.map(|addr| addr.to_string()),
            "keeping the addresses of `docker swarm init` or `join`; to change them, pass a new \
             --listen-addr or --advertise-addr, or delete {}",
            dir.path().join(MEMBER).display()
        );
    }
    Ok(applied)
}

/// Drops the saved overrides that new flags replace. `old_listen` is the previous `--listen-addr`.
pub(crate) fn replace_overrides(
    dir: &DataDir,
    old_listen: SocketAddr,
    new_listen: Option<SocketAddr>,
    has_new_advertise: bool,
) -> anyhow::Result<()> {
    if new_listen.is_none() && !has_new_advertise {
        return Ok(());
    }

    // `with_saved_overrides` reports a file that cannot be used.
    let bytes = dir.read_private(MEMBER)?.unwrap_or_default();
    let parsed = serde_json::from_slice::<MemberOverrides>(&bytes).ok();
    let Some(mut overrides) = parsed.filter(|saved| saved.version == MEMBER_VERSION) else {
        return Ok(());
    };

    if has_new_advertise {
        overrides.advertise = None;
    }
    if let Some(listen) = new_listen {
        // `take` drops the listen override. An advertised address with the old port follows.
        let old_port = overrides.listen.take().unwrap_or(old_listen).port();
        if let Some(advertise) = &mut overrides.advertise {
            follow_port(advertise, old_port, listen.port());
        }
    }

    Ok(dir.write_private(MEMBER, &serde_json::to_vec_pretty(&overrides)?)?)
}
