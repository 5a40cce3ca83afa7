//! The advertised address: its selection at startup, and its changes while the agent runs.
//!
//! An address that the machine has never had belongs to a NAT, and is never replaced. If the
//! machine loses a detected address, the agent advertises another one. That substitute is not
//! saved, and the agent returns to the preferred address when it reappears. The interface may only
//! have been down, and the substitute may be unreachable for other nodes.

mod host;

pub(super) use host::Host;

use super::AgentConfig;
use anyhow::bail;
use peer_identity::DataDir;
use peer_identity::data_dir::ADDR as ADDR_FILE;
use peer_model::problem::{ConditionKind, NodeProblem};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Marker in the address file: the address was assigned to a local interface.
const LOCAL_MARKER: &str = "own";
/// An address is lost if it is missing in this many consecutive checks. Reconfiguring an interface
/// removes its address for a moment.
const CHECKS_UNTIL_LOST: u32 = 2;

/// The addresses of a machine. Tests substitute their own.
pub(super) trait Interfaces {
    /// Returns whether `ip` is assigned to a local interface.
    fn has(&self, ip: IpAddr) -> bool;
    /// Returns the address that other machines most likely reach.
    fn best(&self) -> Option<IpAddr>;
}

/// Contents of the address file.
#[derive(Default)]
struct SavedAddress {
    ip: Option<IpAddr>,
    /// Whether `ip` was assigned to a local interface.
    was_local: bool,
}

impl SavedAddress {
    fn read(dir: &DataDir) -> anyhow::Result<Self> {
        let bytes = dir.read_private(ADDR_FILE)?;
        let Some(text) = bytes.and_then(|bytes| String::from_utf8(bytes).ok()) else {
            return Ok(Self::default());
        };

        let mut fields = text.split_whitespace();
        let addr = fields
            .next()
            .and_then(|field| field.parse::<SocketAddr>().ok());
        Ok(Self {
            ip: addr.map(|addr| addr.ip()),
            was_local: fields.next() == Some(LOCAL_MARKER),
        })
    }
}

/// The address at which other nodes reach this node.
#[derive(Debug)]
pub(super) struct AdvertisedAddress {
    current: SocketAddr,
    /// The configured or saved address.
    preferred: IpAddr,
    /// Whether the machine has ever had `preferred`.
    was_local: bool,
    /// Whether the operator chose `preferred`. It is then never replaced.
    is_explicit: bool,
    listen: IpAddr,
    /// The number of consecutive checks in which the machine lacked `current`.
    missed_checks: u32,
}

impl AdvertisedAddress {
    /// Chooses the address to advertise. The first available one wins:
    ///
    /// 1. `--advertise-addr`.
    /// 2. The listen address, unless it is a wildcard.
    /// 3. The saved address, unless it was a local address and no longer is.
    /// 4. The source address that the peer observed during the join.
    /// 5. The source address of the default route.
    /// 6. The address of any external interface.
    pub fn choose(
        dir: &DataDir,
        config: &AgentConfig,
        observed_ip: Option<IpAddr>,
        interfaces: &impl Interfaces,
    ) -> anyhow::Result<Self> {
        let specific_listen = Some(config.listen).filter(|addr| !addr.ip().is_unspecified());
        let explicit = config.advertise.or(specific_listen);
        if let Some(addr) = explicit
            && addr.ip().is_unspecified()
        {
            bail!("--advertise-addr {addr}: other nodes cannot connect to a wildcard address");
        }

        // A saved address that the machine has lost is still chosen here. `check` below replaces
        // it.
        let saved = SavedAddress::read(dir)?;
        let chosen = explicit
            .map(|addr| addr.ip())
            .or(saved.ip)
            .or(observed_ip.filter(|ip| !ip.is_unspecified()))
            .or_else(|| interfaces.best());
        let preferred = chosen.unwrap_or(Ipv4Addr::LOCALHOST.into());

        let mut address = Self {
            current: explicit.unwrap_or(SocketAddr::new(preferred, config.listen.port())),
            preferred,
            was_local: interfaces.has(preferred) || (chosen == saved.ip && saved.was_local),
            is_explicit: explicit.is_some(),
            listen: config.listen.ip(),
            // As if the earlier checks had missed the address, so that the `check` below replaces a
            // lost one at once. If the machine has the address, that check resets the count.
            missed_checks: CHECKS_UNTIL_LOST,
        };

        // Do not save the loopback address: the machine may have a network at the next start.
        if chosen.is_some() {
            address.save(dir);
        }

        address.check(dir, interfaces);

        // The saved address wins over a better one, which may surprise the operator.
        if explicit.is_none()
            && saved.ip == Some(address.current.ip())
            && let Some(best) = interfaces.best()
            && best != preferred
        {
            tracing::info!(
                "advertising {preferred} as at the previous start, although this machine's main \
                 address is {best}; to change that, start with --advertise-addr ADDR, or auto"
            );
        }
        Ok(address)
    }

    /// Returns the address to advertise.
    pub fn get(&self) -> SocketAddr {
        self.current
    }

    /// Compares the address with those of the machine. Returns the new address if it has changed.
    pub fn check(&mut self, dir: &DataDir, interfaces: &impl Interfaces) -> Option<SocketAddr> {
        let old = self.current.ip();

        // `was_local` tells a lost address from that of a NAT, which the machine never has.
        if interfaces.has(self.preferred) {
            self.use_preferred(dir);
        } else if !self.was_local || interfaces.has(old) {
            // The address belongs to a NAT, or it is a substitute that the machine still has.
            self.missed_checks = 0;
        } else {
            self.missed_checks = self.missed_checks.saturating_add(1);
            if self.is_lost() && !self.is_explicit {
                self.use_substitute(interfaces);
            }
        }

        (self.current.ip() != old).then_some(self.current)
    }

    /// Advertises the preferred address, which the machine has.
    fn use_preferred(&mut self, dir: &DataDir) {
        let old = self.current.ip();
        self.current.set_ip(self.preferred);
        self.missed_checks = 0;

        if !self.was_local {
            self.was_local = true;
            self.save(dir);
        }

        if old != self.preferred {
            tracing::info!(
                "this machine has the address {} again; advertising it instead of {old}",
                self.preferred
            );
        }
    }

    /// Advertises the machine's best address, if it has one on which the agent listens.
    fn use_substitute(&mut self, interfaces: &impl Interfaces) {
        let Some(new) = interfaces.best() else { return };
        if new.is_ipv6() && self.listen.is_ipv4() {
            return;
        }

        let old = self.current.ip();
        tracing::warn!(
            "this machine no longer has the address {old}; advertising {new} instead (to choose \
             one: peer start --advertise-addr ADDR)"
        );
        self.current.set_ip(new);
        self.missed_checks = 0;
    }

    fn is_lost(&self) -> bool {
        self.missed_checks >= CHECKS_UNTIL_LOST
    }

    /// Returns a problem if the machine has lost the address that it advertises.
    pub fn problem(&self) -> Option<NodeProblem> {
        if !self.is_lost() {
            return None;
        }

        let remedy = if !self.is_explicit {
            "give the machine an address"
        } else if self.listen.is_unspecified() {
            "restore the address, or restart the agent with a new --advertise-addr"
        } else {
            "restore the address, or restart the agent with a new --listen-addr and \
             --advertise-addr"
        };
        let ip = self.current.ip();
        let cause = format!(
            "the machine no longer has its advertised address {ip}, so other nodes cannot connect \
             to it"
        );
        Some(NodeProblem::error(
            ConditionKind::AddressLost,
            cause,
            remedy,
        ))
    }

    fn save(&self, dir: &DataDir) {
        let addr = SocketAddr::new(self.preferred, self.current.port());
        let text = if self.was_local {
            format!("{addr} {LOCAL_MARKER}")
        } else {
            addr.to_string()
        };

        if let Err(error) = dir.write_private(ADDR_FILE, text.as_bytes()) {
            tracing::warn!("cannot save this node's address: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StartOptions;
    use crate::options::tests::options;

    /// A machine whose addresses are `10.0.0.N`. The first one has the default route.
    impl<const N: usize> Interfaces for [u8; N] {
        fn has(&self, address: IpAddr) -> bool {
            self.iter().any(|last| ip(*last) == address)
        }

        fn best(&self) -> Option<IpAddr> {
            self.first().copied().map(ip)
        }
    }

    fn ip(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    fn setup(advertise: Option<u8>) -> (tempfile::TempDir, DataDir, AgentConfig) {
        let temp = tempfile::tempdir().unwrap();
        let advertise = advertise.map(|last| (ip(last), None));
        let config = StartOptions {
            advertise,
            ..options(temp.path())
        }
        .resolve()
        .unwrap();
        let dir = DataDir::open(temp.path()).unwrap();
        (temp, dir, config)
    }

    /// Runs enough checks to detect a lost address, and returns the changes.
    fn settle(
        address: &mut AdvertisedAddress,
        dir: &DataDir,
        interfaces: &impl Interfaces,
    ) -> Vec<IpAddr> {
        (0..=CHECKS_UNTIL_LOST)
            .filter_map(|_| address.check(dir, interfaces))
            .map(|addr| addr.ip())
            .collect()
    }

    #[test]
    fn detected_address_is_replaced_until_it_returns() {
        let (_temp, dir, config) = setup(None);
        let mut address = AdvertisedAddress::choose(&dir, &config, None, &[1]).unwrap();
        assert_eq!(
            address.check(&dir, &[2]),
            None,
            "a short absence changes nothing"
        );
        assert!(settle(&mut address, &dir, &[2, 1]).is_empty());
        assert!(settle(&mut address, &dir, &[0; 0]).is_empty());
        assert!(address.problem().unwrap().cause.contains("10.0.0.1"));
        assert_eq!(settle(&mut address, &dir, &[2]), [ip(2)]);
        assert_eq!(address.problem(), None);
        assert_eq!(settle(&mut address, &dir, &[3]), [ip(3)]);
        assert_eq!(
            AdvertisedAddress::choose(&dir, &config, None, &[3])
                .unwrap()
                .get()
                .ip(),
            ip(3)
        );
        assert_eq!(settle(&mut address, &dir, &[3, 1]), [ip(1)]);
    }

    #[test]
    fn lost_explicit_address_is_reported_also_after_restart() {
        let (_temp, dir, config) = setup(Some(1));
        // The interface comes up after the agent has started.
        let mut address = AdvertisedAddress::choose(&dir, &config, None, &[0; 0]).unwrap();
        settle(&mut address, &dir, &[1]);
        assert!(settle(&mut address, &dir, &[2]).is_empty());
        assert!(address.problem().unwrap().fix.contains("--advertise-addr"));
        for _ in 0..2 {
            address = AdvertisedAddress::choose(&dir, &config, None, &[2]).unwrap();
            assert!(address.problem().unwrap().cause.contains("10.0.0.1"));
        }
        settle(&mut address, &dir, &[1]);
        assert_eq!(address.problem(), None);
    }

    #[test]
    fn address_of_nat_is_kept_without_warning() {
        for (advertise, observed) in [(Some(9), None), (None, Some(ip(9)))] {
            let (_temp, dir, config) = setup(advertise);
            let mut address = AdvertisedAddress::choose(&dir, &config, observed, &[1]).unwrap();
            assert!(settle(&mut address, &dir, &[2]).is_empty());
            assert_eq!((address.get().ip(), address.problem()), (ip(9), None));
        }
    }
}
