//! The tunnel's device with its three implementations, and the order in which each is updated.
//!
//! The rules of `port_sharing` map the device's private port to the agent's port, which is the
//! *shared port*. Peers must use only the shared port, so the rules must exist before the device
//! sends.

use crate::TunnelConfig;
use crate::desired::DesiredState;
use crate::kernel::KernelWireGuard;
use crate::link::{Link, Links};
use crate::userspace::UserspaceWireGuard;
use crate::vxlan::Vxlan;
use crate::{port_sharing, vxlan};
use peer_linux::nft_table::NftTable;
use peer_network::table::Transport;
use std::io;

/// The tunnel device in the router's namespace.
pub struct Device {
    /// The interface index.
    pub index: u32,
    pub backend: Backend,
}

impl Device {
    /// Adopts the existing device if it suits `config`, and otherwise replaces it.
    pub async fn open(config: &TunnelConfig, links: &Links) -> io::Result<Self> {
        let backend = match config.transport {
            Transport::Vxlan => Backend::Vxlan(Vxlan::open(config, links).await?),
            Transport::WireGuard => match KernelWireGuard::open(config, links).await? {
                Some(kernel) => Backend::Kernel(kernel),
                None => Backend::Userspace(UserspaceWireGuard::open(config, links).await?),
            },
        };

        Ok(Self {
            index: links.require().await?.index,
            backend,
        })
    }

    /// Returns true if the device must be opened again. `link` is its current state in the kernel.
    pub fn is_lost(&self, link: Option<&Link>) -> bool {
        if let Backend::Userspace(userspace) = &self.backend
            && userspace.has_failed()
        {
            return true;
        }

        link.is_none_or(|link| link.index != self.index)
    }
}

/// The implementation behind the device.
pub enum Backend {
    Kernel(KernelWireGuard),
    Userspace(UserspaceWireGuard),
    Vxlan(Vxlan),
}

/// One update of a [`Backend`] and of its port sharing rules.
pub struct BackendUpdate<'a> {
    pub desired: &'a DesiredState,
    pub links: &'a Links,
    pub port_sharing: &'a mut NftTable,
    /// The agent's port.
    pub shared_port: u16,
    /// True if the backend must first read its installed peers from the kernel again, because its
    /// cached copy may be outdated.
    pub reload: bool,
    /// Why WireGuard's rules could not be installed. A failure of `nft` must not delay the removal
    /// of a peer, so it is reported last.
    pub rules_error: Option<io::Error>,
}

impl BackendUpdate<'_> {
    /// Updates WireGuard in the kernel. The device sends as soon as it has peers, so the rules come
    /// before them.
    pub async fn apply_to_kernel(&mut self, kernel: &mut KernelWireGuard) -> io::Result<()> {
        if self.reload {
            self.links.bring_up().await?;
            kernel.reload(self.desired).await?;
        }

        let are_rules_new = self.install_wireguard_rules(kernel.port()).await;
        kernel.update(self.desired).await?;
        // While the rules were missing, the peers may have learned the private port. A new packet
        // to each of them restores the shared port.
        if are_rules_new {
            kernel.announce().await?;
        }

        Ok(())
    }

    /// Updates WireGuard in this process. It is started only once the rules exist, so the peers can
    /// be updated first. The removal of a peer then does not wait for `nft`.
    pub async fn apply_to_userspace(
        &mut self,
        userspace: &mut UserspaceWireGuard,
    ) -> io::Result<()> {
        userspace.update(self.desired);
        let are_rules_new = self.install_wireguard_rules(userspace.port()).await;
        if self.reload {
            self.links.bring_up().await?;
        }
        // As for the kernel, a new packet makes the peers use the shared port again.
        if are_rules_new {
            userspace.announce();
        }

        // Without the rules, the peers would learn the private port.
        if self.rules_error.is_none() {
            userspace.start()?;
        }
        Ok(())
    }

    /// Updates VXLAN, whose rules also drop the packets of all senders that are not peers.
    pub async fn apply_to_vxlan(&mut self, vxlan: &mut Vxlan) -> io::Result<()> {
        // The rules are the only access control, so the socket must not open without them.
        let members = self
            .desired
            .peers
            .values()
            .filter_map(vxlan::next_hop)
            .collect();
        let rules = port_sharing::vxlan_rules(self.shared_port, vxlan.port(), &members);
        self.port_sharing.install(rules).await?;

        if self.reload {
            vxlan.bring_up(self.links).await?;
            vxlan.reload().await?;
        }
        vxlan.update(self.desired).await
    }

    /// Returns true if the rules were written, because they were missing or different.
    async fn install_wireguard_rules(&mut self, private_port: u16) -> bool {
        let rules = port_sharing::wireguard_rules(self.shared_port, private_port);
        match self.port_sharing.install(rules).await {
            Ok(is_written) => is_written,
            Err(error) => {
                self.rules_error = Some(error);
                false
            }
        }
    }
}
