//! Detection of a flush of the engine's iptables rules, which the engine restores only when it
//! restarts.
//!
//! No probe can show that containers have lost their way to the outside, because an operator may
//! block it on purpose. This module therefore compares *listings*, the outputs of `iptables -S`. A
//! rule is:
//!
//! - *expected* if the engine's settings call for it;
//! - *known* if it is expected and a listing has shown it;
//! - *missing* if it is known and the last listing lacks it.
//!
//! A file keeps the known rules for the next daemon. They stay known when the engine restarts,
//! because a flush may remove its new rules before any listing shows them.
//!
//! A flush leaves the policy `DROP` of the `FORWARD` chain, which also stops the cluster network
//! and the published ports. Until the engine's rules are back, this module adds *fallback* rules
//! that let those pass. They are appended, so every rule of the operator comes first.

mod listing;

use super::{DEFAULT_BRIDGE, egress};
use ipnet::Ipv4Net;
use listing::{Listing, commit};
use peer_io_util::engine_config::{EngineFirewall, engine_instance};
use peer_linux::netlink::Netlink;
use peer_linux::tool::{ToolError, run};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use tokio::time::Instant;

/// The file in the data directory that has the [`KnownRules`].
pub const RULES_FILE: &str = "engine-rules";
/// How long a listing is reused while nftables' change counter (its *generation*) stays the same. A
/// change with iptables-legacy does not show in that counter.
const MAX_LISTING_AGE: Duration = Duration::from_secs(15);
/// How long a restarted engine may take to install the rules that were missing.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);

/// A bridge of the engine that exists on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bridge {
    /// The name of the device.
    pub name: String,
    /// True if its containers have no access to the outside.
    pub is_internal: bool,
}

/// One of the engine's rules. Its exact text depends on the engine's version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Rule {
    /// The jump from `FORWARD` to the engine's own chain.
    Jump,
    /// Accepts the packets from this bridge.
    Accept(String),
    /// Translates the source address of the packets that leave this bridge's subnet.
    Masquerade(String),
}

/// The known rules, with the engine process for which they are saved. `load` ignores a file of
/// another process. Only a running daemon carries the rules over to a restarted engine, in
/// `follow_engine`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct KnownRules {
    /// The result of [`engine_instance`]. It is empty until the engine's process has been visible.
    engine: String,
    rules: BTreeSet<Rule>,
}

impl KnownRules {
    /// Returns the rules that are saved for `engine`. A damaged file has none.
    fn load(path: &Path, engine: String) -> Self {
        let bytes = fs::read(path).unwrap_or_default();
        let config = bincode::config::standard().with_limit::<{ 1 << 20 }>();

        match bincode::serde::decode_from_slice::<Self, _>(&bytes, config) {
            Ok((saved, _)) if saved.engine == engine => saved,
            _ => Self {
                engine,
                rules: BTreeSet::new(),
            },
        }
    }

    fn save(&self, path: &Path) -> io::Result<()> {
        let bytes = bincode::serde::encode_to_vec(self, bincode::config::standard());
        fs::write(path, bytes.map_err(io::Error::other)?)
    }
}

/// The rules that were missing when the engine restarted, and that no listing has shown since.
///
/// If they do not return, the new engine does not use them, as after a change of its version.
struct AwaitedRules {
    rules: BTreeSet<Rule>,
    deadline: Instant,
}

impl AwaitedRules {
    fn new(rules: BTreeSet<Rule>, now: Instant) -> Self {
        Self {
            rules,
            deadline: now + RESTORE_TIMEOUT,
        }
    }

    /// Records the `missing` rules of a listing. Returns the rules that are no longer expected.
    fn expire(&mut self, missing: &BTreeSet<Rule>, now: Instant) -> BTreeSet<Rule> {
        self.rules.retain(|rule| missing.contains(rule));
        if now < self.deadline {
            return BTreeSet::new();
        }

        std::mem::take(&mut self.rules)
    }
}

/// Removes the fallback rule. Errors are ignored, because the node may have no iptables.
pub async fn uninstall() {
    if let Ok(listing) = Listing::read().await {
        let _ = listing.remove_fallback().await;
    }
}

/// Remembers the engine's rules, and compares them with the current ones.
pub struct EngineRules {
    netlink: Netlink,
    /// The nftables generation, the bridges and the time of the last listing.
    generation: Option<u32>,
    bridges: Vec<Bridge>,
    listed_at: Option<Instant>,
    /// The engine's settings when its process was last visible.
    settings: EngineFirewall,
    file: PathBuf,
    known: KnownRules,
    /// The known rules that the last listing lacked.
    missing: BTreeSet<Rule>,
    awaited: AwaitedRules,
    /// See [`EngineRules::untranslated_subnets`].
    untranslated: BTreeSet<Ipv4Net>,
}

impl EngineRules {
    /// Watches the rules of the calling thread's namespace.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        Ok(Self {
            netlink: Netlink::open()?,
            generation: None,
            bridges: Vec::new(),
            listed_at: None,
            settings: EngineFirewall::read(),
            file: data_dir.join(RULES_FILE),
            known: KnownRules::default(),
            missing: BTreeSet::new(),
            awaited: AwaitedRules::new(BTreeSet::new(), Instant::now()),
            untranslated: BTreeSet::new(),
        })
    }

    /// Returns the subnets that neither the engine nor the operator masquerades, as of the last
    /// listing.
    pub fn untranslated_subnets(&self) -> &BTreeSet<Ipv4Net> {
        &self.untranslated
    }

    /// Returns true if the last listing lacked a known rule.
    pub fn has_missing_rules(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Looks for rules of `bridges` that have disappeared, and updates the fallback rules.
    /// Without `must_list`, it runs `iptables` only if something may have changed.
    pub async fn update(&mut self, bridges: Vec<Bridge>, must_list: bool) {
        let generation = self.netlink.generation().ok();
        let is_unchanged = generation == self.generation && bridges == self.bridges;
        let is_recent = self
            .listed_at
            .is_some_and(|at| at.elapsed() < MAX_LISTING_AGE);

        if must_list || !is_unchanged || !is_recent {
            self.generation = generation;
            self.bridges = bridges;
            self.listed_at = Some(Instant::now());

            if let Err(error) = self.refresh().await {
                tracing::debug!(%error, "cannot check the engine's iptables rules");
            }
        }
    }

    /// Reads the engine's settings, and notices when the engine has a new process.
    fn follow_engine(&mut self) {
        let Some(engine) = engine_instance() else {
            return;
        };

        self.settings = EngineFirewall::read();
        if engine != self.known.engine {
            let mut known = KnownRules::load(&self.file, engine);
            known.rules.append(&mut self.known.rules);
            self.known = known;
            self.awaited = AwaitedRules::new(self.missing.clone(), Instant::now());
        }
    }

    /// Lists the rules, updates the known and the missing ones, and adds or removes the fallback
    /// rules.
    async fn refresh(&mut self) -> Result<(), ToolError> {
        let listing = Listing::read().await?;
        let known_before = self.known.clone();
        self.follow_engine();

        self.untranslated = if self.settings.iptables {
            BTreeSet::new()
        } else {
            egress::find_untranslated(&self.bridges, &listing.nat)
                .await
                .unwrap_or_default()
        };

        let missing_before = std::mem::take(&mut self.missing);
        self.find_missing(&listing).await;

        let is_engine_known = !self.known.engine.is_empty();
        if is_engine_known
            && self.known != known_before
            && let Err(error) = self.known.save(&self.file)
        {
            tracing::debug!(%error, "cannot save the list of the engine's iptables rules");
        }

        self.update_fallback(&listing, &missing_before).await
    }

    /// Updates the known and the missing rules from `listing`.
    async fn find_missing(&mut self, listing: &Listing) {
        let expected = expected_rules(self.settings, &self.bridges);
        self.missing = update_known(&mut self.known.rules, expected, listing);

        // Forget the rules that a restarted engine has not installed in time.
        for rule in self.awaited.expire(&self.missing, Instant::now()) {
            self.known.rules.remove(&rule);
            self.missing.remove(&rule);
        }

        // An engine that has switched to nftables needs none of its former iptables rules.
        if !self.missing.is_empty() && engine_uses_nftables().await {
            self.known.rules.clear();
            self.missing.clear();
        }
    }

    /// Adds the fallback rules after a flush, and removes them when no rule is missing.
    /// `missing_before` has the rules that the previous listing lacked.
    async fn update_fallback(
        &self,
        listing: &Listing,
        missing_before: &BTreeSet<Rule>,
    ) -> Result<(), ToolError> {
        if self.missing.is_empty() {
            return listing.remove_fallback().await;
        }

        // The engine removes a network's rules just before its bridge, so require two listings.
        let mut still_missing = self.missing.intersection(missing_before);
        let is_filter_flushed = still_missing.any(|rule| !matches!(rule, Rule::Masquerade(_)));
        let commands = listing.fallback_commands();
        if is_filter_flushed && !commands.is_empty() {
            tracing::warn!(
                "another program removed Docker's iptables rules; adding rules for the cluster \
                 network and the published ports"
            );
            commit(&commands).await?;
        }
        Ok(())
    }
}

/// Returns true if the engine has moved its rules to its nftables backend.
async fn engine_uses_nftables() -> bool {
    let arguments = ["list", "table", "ip", "docker-bridges"];
    run("nft", &arguments, "").await.is_ok()
}

/// Returns the rules that an engine with these `settings` may have for `bridges`.
fn expected_rules(settings: EngineFirewall, bridges: &[Bridge]) -> Vec<Rule> {
    if !settings.iptables {
        return Vec::new();
    }

    let mut rules = vec![Rule::Jump];
    for bridge in bridges {
        rules.push(Rule::Accept(bridge.name.clone()));

        let is_masquerade_off = bridge.name == DEFAULT_BRIDGE && !settings.ip_masq;
        if !bridge.is_internal && !is_masquerade_off {
            rules.push(Rule::Masquerade(bridge.name.clone()));
        }
    }
    rules
}

/// Adds the `expected` rules in `listing` to `known`, and forgets the rules that are not expected.
/// Returns the known rules that are not listed.
fn update_known(
    known: &mut BTreeSet<Rule>,
    expected: Vec<Rule>,
    listing: &Listing,
) -> BTreeSet<Rule> {
    let known_before = std::mem::take(known);
    let mut missing = BTreeSet::new();
    for rule in expected {
        // Fallback rules are added only after a flush, so they prove that the engine once had
        // `Accept` rules, even if this daemon has never listed them.
        let is_replaced = listing.has_fallback() && matches!(rule, Rule::Accept(_));

        if listing.contains(&rule) {
            known.insert(rule);
        } else if is_replaced || known_before.contains(&rule) {
            known.insert(rule.clone());
            missing.insert(rule);
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::listing::USER_JUMP;
    use super::*;

    const ACCEPT: &str = "-A FORWARD -i pb-a ! -o pb-a -j ACCEPT";
    const MASQUERADE: &str = "-A POSTROUTING -s 10.1.0.0/24 ! -o pb-a -j MASQUERADE";

    fn listing(filter: &str, nat: &str) -> Listing {
        Listing {
            filter: filter.to_owned(),
            nat: nat.to_owned(),
        }
    }

    fn bridge(name: &str) -> Bridge {
        Bridge {
            name: name.to_owned(),
            is_internal: false,
        }
    }

    #[test]
    fn rule_is_missing_only_if_it_has_existed_and_its_bridge_exists() {
        let bridges = [bridge("pb-a")];
        let mut known = BTreeSet::new();
        let mut missing = |bridges: &[Bridge], listing: Listing| {
            let expected = expected_rules(EngineFirewall::default(), bridges);
            update_known(&mut known, expected, &listing)
        };

        assert!(missing(&bridges, Listing::default()).is_empty());
        assert!(missing(&bridges, listing(ACCEPT, MASQUERADE)).is_empty());
        assert_eq!(
            missing(&bridges, listing(ACCEPT, "")),
            BTreeSet::from([Rule::Masquerade("pb-a".to_owned())])
        );
        assert!(missing(&[], Listing::default()).is_empty());
    }

    #[test]
    fn rule_is_not_expected_if_the_engine_has_it_turned_off() {
        let bridges = [bridge(DEFAULT_BRIDGE), bridge("pb-a")];
        let expected =
            |iptables, ip_masq| expected_rules(EngineFirewall { iptables, ip_masq }, &bridges);
        let masquerade = |name: &str| Rule::Masquerade(name.to_owned());

        assert!(expected(false, true).is_empty());
        assert!(expected(true, true).contains(&masquerade(DEFAULT_BRIDGE)));
        assert!(!expected(true, false).contains(&masquerade(DEFAULT_BRIDGE)));
        assert!(expected(true, false).contains(&masquerade("pb-a")));
    }

    #[test]
    fn saved_rules_apply_only_to_the_same_engine_process() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(RULES_FILE);
        let known = KnownRules {
            engine: "first".to_owned(),
            rules: BTreeSet::from([Rule::Jump]),
        };
        known.save(&path).unwrap();

        assert_eq!(KnownRules::load(&path, "first".to_owned()), known);
        assert!(
            KnownRules::load(&path, "second".to_owned())
                .rules
                .is_empty()
        );
    }

    #[test]
    fn restart_forgets_only_the_rules_that_never_return() {
        let accept = Rule::Accept("pb-a".to_owned());
        let both = BTreeSet::from([Rule::Jump, accept]);
        let jump = BTreeSet::from([Rule::Jump]);
        let restarted = Instant::now();
        let mut awaited = AwaitedRules::new(both.clone(), restarted);

        // One rule returns, and another flush removes it again.
        assert!(awaited.expire(&both, restarted).is_empty());
        assert!(awaited.expire(&jump, restarted).is_empty());

        assert_eq!(awaited.expire(&both, restarted + RESTORE_TIMEOUT), jump);
    }

    #[test]
    fn fallback_is_appended_once_and_only_if_the_policy_drops() {
        let commands = listing("-P FORWARD DROP", "").fallback_commands();
        assert_eq!(commands[..2], ["-N DOCKER-USER", USER_JUMP]);
        assert!(commands[2].starts_with("-A FORWARD -i pb-+ -o pb-+ "));

        let repaired = format!("-P FORWARD DROP\n{}", commands.join("\n"));
        for filter in [repaired.as_str(), "-P FORWARD ACCEPT"] {
            assert!(listing(filter, "").fallback_commands().is_empty());
        }
    }
}
