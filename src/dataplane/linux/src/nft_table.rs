//! An nftables table that is restored when another program changes it or flushes the ruleset.

use crate::namespace::Namespace;
use crate::netlink::Netlink;
use crate::tool::{self, ToolError};
use std::io;

/// A table in one network namespace.
pub struct NftTable {
    name: &'static str,
    namespace: Namespace,
    netlink: Netlink,
    installed: Option<InstalledTable>,
}

struct InstalledTable {
    rules: String,
    /// The output of `nft list table` right after the installation.
    listing: String,
    /// The nftables generation at which the table was last known to be intact.
    generation: Option<u32>,
}

impl NftTable {
    /// Prepares to manage a table in the calling thread's namespace. `name` includes the family, as
    /// in `ip filter`.
    ///
    /// # Errors
    /// Fails if the namespace or a netlink socket cannot be opened.
    pub fn open(name: &'static str) -> io::Result<Self> {
        Ok(Self {
            name,
            namespace: Namespace::current()?,
            netlink: Netlink::open()?,
            installed: None,
        })
    }

    /// Replaces the table's content atomically, unless it is already `rules`. Returns true if it
    /// was replaced.
    ///
    /// # Errors
    /// Fails if `nft` fails. The next call then installs the rules again.
    pub async fn install(&mut self, rules: String) -> io::Result<bool> {
        if let Some(table) = &self.installed
            && table.rules == rules
        {
            return Ok(false);
        }

        // The table's content is unknown if one of the following steps fails.
        self.installed = None;
        let name = self.name;
        let script = format!("{}table {name} {{\n{rules}\n}}\n", delete_script(name));
        tool::run_in(Some(&self.namespace), "nft", &["-f", "-"], &script)
            .await
            .map_err(|error| failed(name, &error))?;

        // Record the result, so that `verify` can detect changes.
        let generation = self.netlink.generation().ok();
        let listing = list(&self.namespace, name)
            .await
            .map_err(|error| failed(name, &error))?;
        self.installed = Some(InstalledTable {
            rules,
            listing,
            generation,
        });

        Ok(true)
    }

    /// Returns true if the table is intact. Otherwise the next [`Self::install`] replaces it. Runs
    /// `nft` only if some rule in the namespace has changed.
    pub async fn verify(&mut self) -> bool {
        let Some(table) = &mut self.installed else {
            return false;
        };

        // The generation also changes with other tables, so only the listing proves a change.
        let generation = self.netlink.generation().ok();
        if generation.is_some() && generation == table.generation {
            return true;
        }

        let listing = list(&self.namespace, self.name).await;
        if listing.is_ok_and(|listing| listing == table.listing) {
            table.generation = generation;
            return true;
        }

        tracing::warn!(
            "another program changed the nftables table {}; restoring it",
            self.name
        );
        self.installed = None;
        false
    }

    /// Deletes a table from the calling thread's namespace, if it exists.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub async fn delete(name: &str) -> io::Result<()> {
        tool::run("nft", &["-f", "-"], &delete_script(name))
            .await
            .map(drop)
            .map_err(|error| failed(name, &error))
    }
}

async fn list(namespace: &Namespace, name: &str) -> Result<String, ToolError> {
    tool::run_in(Some(namespace), "nft", &[&format!("list table {name}")], "").await
}

/// Returns a script that deletes the table. It adds the table first, so it cannot fail.
fn delete_script(name: &str) -> String {
    format!("add table {name}\ndelete table {name}\n")
}

fn failed(name: &str, error: &ToolError) -> io::Error {
    io::Error::other(format!("cannot change the nftables table {name}: {error}"))
}
