//! The ticket with which a client repeats a command safely. Users see it as the *request id*.

use crate::ids::{CommandId, ID_TEXT_LEN};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Identifies a command across its attempts. Its text is `ID` or `ID-SINCE`.
///
/// The cluster keeps the replies of the latest [`crate::limits::REPLY_WINDOW`] entries. With
/// `since`, it also detects an attempt that is older than those, and does not decide it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The command's id.
    pub command: CommandId,
    /// Set if an earlier attempt may have been sent. No entry up to this index decides the command.
    pub since: Option<u64>,
}

/// Error for a text that is not a [`Ticket`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid request id: expected {ID_TEXT_LEN} characters from 0-9 and a-z that start with a \
     digit, or the id from an earlier error"
)]
pub struct InvalidTicket;

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.since {
            Some(since) => write!(f, "{}-{since}", self.command),
            None => write!(f, "{}", self.command),
        }
    }
}

impl FromStr for Ticket {
    type Err = InvalidTicket;

    fn from_str(text: &str) -> Result<Self, InvalidTicket> {
        let (command, since) = match text.split_once('-') {
            Some((command, since)) => (command, Some(since.parse().map_err(|_| InvalidTicket)?)),
            None => (text, None),
        };

        Ok(Self {
            command: command.parse().map_err(|_| InvalidTicket)?,
            since,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_round_trips_through_text() {
        for since in [None, Some(0), Some(u64::MAX)] {
            let command = CommandId::from_u128(u128::MAX);
            let ticket = Ticket { command, since };
            assert_eq!(ticket.to_string().parse(), Ok(ticket));
        }
    }

    #[test]
    fn malformed_ticket_is_refused() {
        let id = CommandId::from_u128(7);
        for text in [
            String::new(),
            "deploy-1".to_owned(),
            format!("{id}-"),
            format!("{id}-x"),
        ] {
            assert_eq!(text.parse::<Ticket>(), Err(InvalidTicket), "{text}");
        }
    }
}
