//! DNS settings of containers on the cluster network.
//!
//! The engine's resolver forwards the names that it does not know to the container's DNS servers,
//! of which the first is the router. In two cases the resolver does not forward, and the container
//! gets a `resolv.conf` of its own:
//!
//! - Any `ndots` option stops the forwarding of names without a dot. The option is therefore hidden
//!   from the engine, and appears only in that file.
//! - Older engines may forward nothing for a container that has only internal networks. The file
//!   then names the router directly.

use super::files::label_for_containers;
use super::{DockerEngine, lock, refused};
use bollard::models::{Mount, MountType};
use parking_lot::Mutex;
use peer_io_util::engine_config::EngineDns;
use peer_model::engine::OpError;
use peer_model::networks::NetworkSpec;
use peer_model::secrets::ResolvedNetwork;
use peer_model::spec::DnsConfig;
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The path of the resolver's configuration, on the node and in a container.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The address of the engine's resolver in a container.
pub(super) const EMBEDDED_RESOLVER: &str = "127.0.0.11";
/// An option that restates a default. With no options, the engine would use those of the node.
const NEUTRAL_OPTION: &str = "attempts:2";
/// The target of the [`hiding_links`], which no container has as its name.
const NO_CONTAINER: &str = "peer-router.invalid";

/// Returns the links that make the engine's resolver forward the queries for `names` to the router.
///
/// The engine resolves the alias of a link only through the link's target, and forwards the query
/// if that does not exist. Unlike a redirect, a link works before the container's process starts.
pub(super) fn hiding_links(names: &BTreeSet<String>) -> Vec<String> {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);

    // The engine does not start a container with a malformed link.
    names
        .iter()
        .filter(|name| !name.is_empty() && name.chars().all(is_name_char))
        .map(|name| format!("{NO_CONTAINER}:{name}"))
        .collect()
}

/// Returns true for one of the [`hiding_links`].
pub(super) fn is_hiding_link(link: &str) -> bool {
    link.starts_with(NO_CONTAINER)
}

/// Returns the options for the engine in place of those of a container on the cluster network that
/// has its own `resolv.conf`.
pub fn engine_options() -> Vec<String> {
    vec![NEUTRAL_OPTION.to_owned()]
}

/// Returns a container's DNS servers: the router on one of `networks`, followed by `own`.
pub fn servers(networks: &[ResolvedNetwork], own: &[String]) -> Vec<String> {
    let overlay =
        super::create::primary_network(networks).and_then(|network| network.overlay.as_ref());
    let router = overlay.map(|overlay| overlay.subnet.router.to_string());

    // A tool that copies a container's settings also copies the router's address.
    router
        .iter()
        .chain(own.iter().filter(|server| Some(*server) != router.as_ref()))
        .cloned()
        .collect()
}

impl DockerEngine {
    /// Returns the mount of a `resolv.conf` if a container on `networks` needs one.
    pub(super) fn resolv_conf_mount(
        &self,
        networks: &[ResolvedNetwork],
        own: &DnsConfig,
    ) -> Result<Option<Mount>, OpError> {
        let Some(router) = self.router() else {
            return Ok(None);
        };

        // Without this file, the engine has no settings to pass on either.
        let host = fs::read_to_string(RESOLV_CONF).unwrap_or_default();
        let version = lock(&self.inner.version).clone();
        let own = with_defaults(own, EngineDns::read());
        let Some(text) = resolv_conf(networks, &own, &host, &version) else {
            return Ok(None);
        };

        let dir = &router.resolv_conf_dir;
        let path = store(dir, &text).map_err(|error| {
            refused(format!(
                "cannot store the container's resolv.conf in {}: {error}",
                dir.display()
            ))
        })?;

        Ok(Some(Mount {
            typ: Some(MountType::BIND),
            source: Some(path.display().to_string()),
            target: Some(RESOLV_CONF.to_owned()),
            read_only: Some(true),
            ..Default::default()
        }))
    }
}

/// Completes a container's search domains and options with the engine's.
fn with_defaults(own: &DnsConfig, engine: EngineDns) -> DnsConfig {
    let mut config = own.clone();
    if config.search.is_empty() {
        config.search = engine.search;
    }
    if config.options.is_empty() {
        config.options = engine.options;
    }
    config
}

/// Returns the container's `resolv.conf`, or `None` if the engine's file works. As in the engine,
/// search domains and options default to those in `host`, the node's own file.
fn resolv_conf(
    networks: &[ResolvedNetwork],
    own: &DnsConfig,
    host: &str,
    version: &str,
) -> Option<String> {
    let primary = super::create::primary_network(networks)?;
    // Without the cluster network, there is no router to name.
    primary.overlay.as_ref()?;

    let options = setting_values("options", &own.options, host);
    let has_ndots = options.iter().any(|option| option.starts_with("ndots:"));
    let is_isolated = networks.iter().all(is_internal) && may_isolate_internal_networks(version);
    if !has_ndots && !is_isolated {
        return None;
    }

    // musl queries all listed servers at once, so only the engine can try them in order.
    let listed = if is_isolated {
        servers(networks, &own.servers)
    } else {
        vec![EMBEDDED_RESOLVER.to_owned()]
    };
    let mut lines: Vec<String> = listed
        .iter()
        .map(|server| format!("nameserver {server}\n"))
        .collect();

    let search = setting_values("search", &own.search, host);
    for (key, values) in [("search", search), ("options", options)] {
        if !values.is_empty() {
            lines.push(format!("{key} {}\n", values.join(" ")));
        }
    }
    Some(lines.concat())
}

/// Returns the words of the setting `key`: the container's `own`, or else those in the node's file
/// `host`. Omits `.`, which stands for an empty list.
fn setting_values<'a>(key: &str, own: &'a [String], host: &'a str) -> Vec<&'a str> {
    let mut values: Vec<&str> = own
        .iter()
        .flat_map(|value| value.split_whitespace())
        .collect();

    if own.is_empty() {
        for line in host.lines() {
            let mut words = line.split_whitespace();
            if words.next() == Some(key) {
                values.extend(words);
            }
        }
    }

    values.retain(|word| *word != ".");
    values
}

/// Returns true if the network gives no access to the outside.
fn is_internal(network: &ResolvedNetwork) -> bool {
    if let Some(overlay) = &network.overlay {
        return overlay.subnet.internal;
    }

    let Some(json) = &network.spec_json else {
        return false;
    };
    NetworkSpec::parse(json).is_ok_and(|spec| spec.internal)
}

/// Returns true for the engine versions that may forward no query from an internal network.
///
/// The first fix for CVE-2024-29018 does that, and 25.0.7 and 26.1.3 have corrected it. Every older
/// version counts, because distributions backport the fix without changing the version.
fn may_isolate_internal_networks(version: &str) -> bool {
    let numbers: Vec<u32> = version
        .split(|c: char| !c.is_ascii_digit())
        .map_while(|n| n.parse().ok())
        .collect();
    matches!(
        numbers[..],
        [..=24, ..] | [25, 0, 0..=6, ..] | [26, 0, ..] | [26, 1, 0..=2, ..]
    )
}

/// Stores `text` under a name derived from it. Containers with equal settings share one file, which
/// stays until the node leaves the cluster.
fn store(dir: &Path, text: &str) -> io::Result<PathBuf> {
    static WRITE_LOCK: Mutex<()> = Mutex::new(());
    let _guard = lock(&WRITE_LOCK);

    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    let path = std::path::absolute(dir)?.join(format!("{:016x}.conf", hasher.finish()));

    if fs::read(&path).ok().as_deref() != Some(text.as_bytes()) {
        fs::create_dir_all(dir)?;
        fs::write(&path, text)?;
    }
    fs::set_permissions(&path, Permissions::from_mode(0o644))?;
    label_for_containers(&path);
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::super::bridge_spec::tests::overlay;
    use super::*;

    #[test]
    fn ndots_option_needs_own_resolv_conf() {
        let networks = [overlay("front", 1, false)];
        let file = |own: &DnsConfig, host: &str| resolv_conf(&networks, own, host, "28.5.2");
        let own = DnsConfig {
            servers: vec!["9.9.9.9".into()],
            options: vec!["ndots:0".into()],
            ..Default::default()
        };
        let expected = "nameserver 127.0.0.11\nsearch lan\noptions ndots:0\n";
        assert_eq!(
            file(&own, "nameserver 127.0.0.53\nsearch lan\noptions edns0\n").unwrap(),
            expected
        );
        let inherited = file(&DnsConfig::default(), "search .\noptions edns0 ndots:2\n");
        assert_eq!(
            inherited.unwrap(),
            "nameserver 127.0.0.11\noptions edns0 ndots:2\n"
        );
        assert_eq!(
            file(&DnsConfig::default(), "# options ndots:2\noptions edns0\n"),
            None
        );
        assert_eq!(
            file(
                &DnsConfig {
                    options: vec!["rotate".into()],
                    ..own.clone()
                },
                "options ndots:2"
            ),
            None
        );
        assert_eq!(resolv_conf(&[], &own, "", "28.5.2"), None);
    }

    #[test]
    fn internal_networks_need_own_resolv_conf_on_some_versions() {
        let networks = [overlay("back", 1, true), overlay("front", 2, false)];
        let needs_file =
            |networks, version| resolv_conf(networks, &DnsConfig::default(), "", version).is_some();
        for version in ["20.10.24+dfsg1", "24.0.7", "25.0.6-ce", "26.0.2", "26.1.2"] {
            assert!(
                needs_file(&networks[..1], version) && !needs_file(&networks, version),
                "{version}"
            );
        }
        for version in ["25.0.7", "26.1.3", "26.1.5+dfsg1", "28.5.2", ""] {
            assert!(!needs_file(&networks[..1], version), "{version}");
        }
    }

    #[test]
    fn stored_file_is_shared_and_readable_by_all() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second, other] =
            ["a", "a", "b"].map(|text| store(&dir.path().join("dns"), text).unwrap());
        assert!(first == second && first != other);
        assert_eq!(fs::read(&first).unwrap(), b"a");
        assert_eq!(
            fs::metadata(&first).unwrap().permissions().mode() & 0o777,
            0o644
        );
    }
}
