//! The proof that a volume is only an earlier state of the data that is now on another node.
//!
//! A move passes the data's *origin* on to the new copy, and marks the old one as *outdated*. An
//! import, a restore, an unbinding or a return to an old copy starts another origin. A later move
//! may therefore overwrite an outdated copy of its own origin, unless its files have changed since.

use super::{Identity, Volumes};
use crate::AnyEngine;
use peer_model::engine::OpError;
use peer_model::time::WallTime;
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime};

/// The part that a volume has had in a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The start of the binding from which the data was first moved.
    pub origin: WallTime,
    /// True for the source of the move, and false for its destination.
    pub is_outdated: bool,
}

/// The ledger's entry for a [`Lineage`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct MovedVolume {
    lineage: Lineage,
    identity: Identity,
    moved_at: SystemTime,
}

impl Volumes {
    /// Records the lineage of a volume whose move has just succeeded.
    pub async fn set_lineage(&self, name: &str, lineage: Lineage) -> Result<(), OpError> {
        let Some(found) = self.identify(name).await? else {
            return Ok(());
        };

        let entry = MovedVolume {
            lineage,
            identity: found.identity,
            moved_at: SystemTime::now(),
        };
        self.change_ledger(|entries| {
            entries.moved.insert(name.to_owned(), entry);
        })
        .await
    }

    /// Returns the lineage of a volume, if it still holds. The files of an outdated copy are
    /// examined for at most `max_time`.
    pub async fn lineage(
        &self,
        name: &str,
        max_time: Duration,
    ) -> Result<Option<Lineage>, OpError> {
        let entry = self.ledger.lock().await.entries.moved.get(name).cloned();
        let Some(entry) = entry else {
            return Ok(None);
        };

        let found = self.identify(name).await?;
        if !found.is_some_and(|found| found.identity.matches(&entry.identity)) {
            return Ok(None);
        }

        // The built-in engine has no files that anything could change.
        if entry.lineage.is_outdated && matches!(self.engine, AnyEngine::Docker(_)) {
            let last_change = self.survey(name, max_time).await?.last_change;
            if last_change.is_none_or(|time| time > entry.moved_at) {
                return Ok(None);
            }
        }

        Ok(Some(entry.lineage))
    }
}
