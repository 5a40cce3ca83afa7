//! The loop's periodic check of this node's address, its keys and its problems.

use super::EventLoop;
use crate::address::Host;
use crate::duplicate;
use peer_core::io::Event;
use peer_model::problem::{ConditionKind, NodeProblem};
use std::sync::Arc;

impl EventLoop {
    /// Follows a change of the machine's address, and passes the node's problems to the core.
    /// Also updates the set of links that stay open.
    pub(super) fn check_condition(&mut self) {
        let regular_peers = self.core.query().regular_peers();
        self.drivers.net.keep_links(regular_peers);

        if let Some(addr) = self.drivers.address.check(&self.drivers.dir, &Host) {
            self.drivers.net.reconnect();
            if let Some(router) = &self.drivers.router {
                router.set_address(addr);
            }
            self.observers.condition.set_changed_address(addr.ip());
            self.handle_event(Event::AddressChanged(addr));
        }

        let reporter = self.observers.condition.problems().clone();
        let duplicates = duplicate::problems(&self.core, &self.drivers.net);
        reporter.set(ConditionKind::DuplicateNode, duplicates);
        reporter.set(ConditionKind::AddressLost, self.drivers.address.problem());
        reporter.set(ConditionKind::KeyNotSaved, self.save_keys());
        reporter.set(
            ConditionKind::RedirectLoop,
            self.drivers.mesh.redirect_loops(),
        );

        // Most reports repeat the previous one, and need not wake the core.
        for (kind, problems) in reporter.take() {
            let reported = self.reported_problems.entry(kind.clone()).or_default();
            if *reported != problems {
                reported.clone_from(&problems);
                self.handle_event(Event::Problems { kind, problems });
            }
        }
    }

    /// Saves the keys that are due or that could not be saved before. Returns the failures.
    fn save_keys(&mut self) -> Vec<NodeProblem> {
        let mut causes = Vec::new();
        if let Err(error) = self.rotate_key_if_due() {
            causes.push(format!(
                "cannot replace the node's signing key, so the old key stays valid: {error:#}"
            ));
        }
        causes.extend(self.key_file.retry(&self.drivers.dir));

        let fix = "check the disk of the data directory with `df -h`; the agent retries by itself";
        causes
            .into_iter()
            .map(|cause| NodeProblem::warning(ConditionKind::KeyNotSaved, cause, fix))
            .collect()
    }

    /// Replaces this node's keys if an operator has requested that. They are saved before any node
    /// sees them, because other nodes then refuse the old signing key.
    fn rotate_key_if_due(&mut self) -> anyhow::Result<()> {
        let generation = self.core.query().node_key_generation();
        if generation <= self.identity.key_generation() || self.removed {
            return Ok(());
        }

        let rotated = Arc::new(self.identity.rotated(generation)?);
        let secrets = rotated.secrets()?;
        self.drivers.dir.save(&rotated)?;
        self.drivers.net.replace_identity(rotated.clone())?;
        self.identity = rotated;

        self.handle_event(Event::EncryptionKeyChanged(secrets));
        self.handle_event(Event::SigningKeyChanged(self.identity.roster_entry().key));

        if let Some(router) = &mut self.drivers.router {
            router.set_private_key(self.identity.wireguard_key());
            let public_key = router.public_key();
            self.handle_event(Event::WireGuardKeyChanged(public_key));
        }

        tracing::info!("replaced this node's keys");
        Ok(())
    }
}
