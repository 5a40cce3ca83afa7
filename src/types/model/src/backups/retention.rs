//! The rules that select the snapshots to keep.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// How many snapshots to keep, as in the options `--keep-*` of `restic forget`. A snapshot stays if
/// any rule keeps it. If all numbers are zero, no snapshot is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// The number for each of [`RULES`].
    counts: [u16; 6],
}

const RULES: [&str; 6] = ["last", "hourly", "daily", "weekly", "monthly", "yearly"];

/// The error for a text that is not a [`Retention`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected all, or rules such as daily=7,weekly=4 with numbers from 1 to 65535; the rules are \
     last, hourly, daily, weekly, monthly and yearly"
)]
pub struct InvalidRetention;

impl Retention {
    /// Keeps every snapshot.
    pub const ALL: Self = Self { counts: [0; 6] };

    /// Iterates over the names and the numbers of the rules that are set.
    pub fn rules(self) -> impl Iterator<Item = (&'static str, u16)> {
        let rules = RULES.into_iter().zip(self.counts);
        rules.filter(|(_, count)| *count > 0)
    }

    /// Returns the retention of manual backups: the latest ones, as many as all rules together.
    ///
    /// Under a rule such as `daily`, a backup after a failed upgrade would replace the one that was
    /// made before it.
    pub fn for_manual_backups(self) -> Self {
        let total = self.counts.into_iter().fold(0, u16::saturating_add);
        Self {
            counts: [total, 0, 0, 0, 0, 0],
        }
    }
}

impl Default for Retention {
    /// Returns `hourly=48,daily=7,weekly=4,monthly=6`.
    fn default() -> Self {
        Self {
            counts: [0, 48, 7, 4, 6, 0],
        }
    }
}

impl FromStr for Retention {
    type Err = InvalidRetention;

    fn from_str(text: &str) -> Result<Self, InvalidRetention> {
        let mut retention = Self::ALL;
        if text == "all" {
            return Ok(retention);
        }

        for rule in text.split(',') {
            let (name, count) = rule.trim().split_once('=').ok_or(InvalidRetention)?;
            let index = RULES.iter().position(|known| *known == name);
            let index = index.ok_or(InvalidRetention)?;
            let count: u16 = count.parse().map_err(|_| InvalidRetention)?;

            let is_repeated = retention.counts[index] > 0;
            if count == 0 || is_repeated {
                return Err(InvalidRetention);
            }
            retention.counts[index] = count;
        }

        Ok(retention)
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ALL {
            return f.write_str("all");
        }

        let rules = self.rules().map(|(name, count)| format!("{name}={count}"));
        f.write_str(&Vec::from_iter(rules).join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_retention_has_documented_rules() {
        let keep = Retention::default();

        assert_eq!("monthly=6, daily=7,hourly=48,weekly=4".parse(), Ok(keep));
        assert_eq!(keep.for_manual_backups().to_string(), "last=65");
        assert_eq!(Retention::ALL.for_manual_backups(), Retention::ALL);
    }

    #[test]
    fn retention_that_keeps_nothing_or_is_ambiguous_is_refused() {
        for text in ["", "7", "last=0", "last=-1", "dayly=7", "last=1,last=2"] {
            assert_eq!(text.parse::<Retention>(), Err(InvalidRetention), "{text}");
        }
    }
}
