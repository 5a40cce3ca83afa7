//! The progress lines that show how to fix or leave a wait that has stalled.

use super::ProgressDisplay;

pub(super) const HINT_LINE: &str = "hint";
pub(super) const FIX_LINE: &str = "fix";
pub(super) const RECOVERY_LINE: &str = "to recover";

/// Displays each alternative of `advice` on its own line, because a terminal cuts long lines off.
pub(super) fn show_advice(display: &mut ProgressDisplay, advice: &str) {
    for (id, text) in [RECOVERY_LINE, "or"]
        .into_iter()
        .zip(advice.splitn(2, ", or "))
    {
        display.set(id, text);
    }
}

pub(super) fn interrupt_hint(display_name: &str) -> String {
    format!("Ctrl-C only stops waiting; details: peer service ps --no-trunc {display_name}")
}
