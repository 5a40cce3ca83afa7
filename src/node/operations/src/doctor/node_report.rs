//! The report of a node about itself.

use peer_api_types::Finding;

/// Maximum length of each text of a finding.
pub(super) const MAX_TEXT_CHARS: usize = 500;

/// The result of one node's checks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeReport {
    /// How far the node's clock is at least ahead of the local clock, in milliseconds. Negative if
    /// it is behind.
    pub clock_offset_ms: i64,
    /// The node's problems, without node names.
    pub findings: Vec<Finding>,
}

/// Shortens a text from another node, and removes its control characters.
pub(super) fn clean_text(text: &str) -> String {
    text.chars()
        .filter(|c| !c.is_control())
        .take(MAX_TEXT_CHARS)
        .collect()
}
