//! Tracking of the firewall's rules, from which the [`Gate`] is rebuilt when they change.
//!
//! A change shows in the [nftables generation](crate::kernel::netfilter).

use super::{Gate, Interfaces, PortSet};
use crate::firewall::Firewall;
use peer_linux::tool::ToolError;

/// Lists the tables of iptables-legacy, whose changes do not raise the nftables generation.
const LEGACY_TABLES: &str = "/proc/thread-self/net/ip_tables_names";

/// Keeps the gate in line with the firewall and the interfaces.
#[derive(Default)]
pub struct FirewallWatch {
    current: Reading,
    /// The reading before `current`, if that differed, and otherwise [`Reading::Missing`]. It
    /// applies too until a second reading confirms `current`, because a reload of ufw removes all
    /// rules for a moment.
    previous: Reading,
    /// The nftables generation of `current`, or `None` if the firewall must be read again.
    generation: Option<u32>,
    /// The last result of [`Self::gate`], unless the firewall has changed since.
    gate: Option<Gate>,
}

/// The result of reading the firewall.
#[derive(Default, PartialEq)]
enum Reading {
    /// There is no reading.
    #[default]
    Missing,
    /// Neither ufw nor firewalld is active.
    Inactive,
    Active(Firewall),
}

impl FirewallWatch {
    /// Reads the firewall if it may have changed. `generation` is the kernel's current counter, or
    /// `None` if it is unknown. Changes of iptables-legacy do not raise that counter. With
    /// `checks_legacy`, a machine that uses iptables-legacy is therefore read in any case.
    ///
    /// # Errors
    /// Fails if the firewall cannot be read. The last reading then stays in effect. Without one,
    /// the gate is closed.
    pub async fn refresh(
        &mut self,
        generation: Option<u32>,
        checks_legacy: bool,
    ) -> Result<(), ToolError> {
        let is_unchanged = generation.is_some() && generation == self.generation;
        if is_unchanged && !(checks_legacy && uses_legacy_iptables()) {
            return Ok(());
        }

        self.generation = None;
        let reading = match Firewall::read_if_managed().await {
            Ok(Some(firewall)) => Reading::Active(firewall),
            Ok(None) => Reading::Inactive,
            Err(error) => {
                if self.current == Reading::Missing {
                    self.record(Reading::Active(Firewall::closed()));
                }
                return Err(error);
            }
        };

        self.record(reading);

        // While a change is unconfirmed, `generation` stays `None`, so the next call reads again.
        let is_confirmed = self.previous == Reading::Missing;
        if is_confirmed {
            self.generation = generation;
        }
        Ok(())
    }

    /// Makes `reading` the current one. If it equals that one, it confirms it and ends `previous`.
    fn record(&mut self, reading: Reading) {
        if reading != self.current {
            self.previous = std::mem::replace(&mut self.current, reading);
            self.gate = None;
        } else if self.previous != Reading::Missing {
            self.previous = Reading::Missing;
            self.gate = None;
        }
    }

    /// Returns true if [`Self::refresh`] has run.
    pub fn has_reading(&self) -> bool {
        self.current != Reading::Missing
    }

    /// Forgets the firewall. It is not watched while no port is published.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    /// Returns the gate for `ports`, or `None` if none is needed.
    pub fn gate(&mut self, ports: PortSet) -> Option<Gate> {
        let mut firewalls = Vec::new();
        for reading in [&self.previous, &self.current] {
            if let Reading::Active(firewall) = reading {
                firewalls.push(firewall);
            }
        }
        // Without ufw and firewalld, or without a port, there is nothing to restrict.
        if firewalls.is_empty() || ports.0.is_empty() {
            return None;
        }

        let interfaces = Interfaces::list();
        let is_current = |gate: &Gate| gate.ports == ports && gate.interfaces == interfaces;
        if !self.gate.as_ref().is_some_and(is_current) {
            self.gate = Some(Gate::new(&firewalls, ports, interfaces));
        }
        self.gate.clone()
    }
}

fn uses_legacy_iptables() -> bool {
    std::fs::read_to_string(LEGACY_TABLES).is_ok_and(|names| names.contains("filter"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::spec::Protocol;

    #[test]
    fn firewall_that_disappears_applies_until_a_second_reading_confirms_it() {
        let mut ports = PortSet::default();
        ports.insert((Protocol::Tcp, 5432), 5432);
        let mut watch = FirewallWatch::default();
        watch.record(Reading::Active(Firewall::closed()));

        watch.record(Reading::Inactive);
        assert!(watch.gate(ports.clone()).is_some());

        watch.record(Reading::Inactive);
        assert_eq!(watch.gate(ports), None);
    }
}
