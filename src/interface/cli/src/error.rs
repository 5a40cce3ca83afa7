//! The CLI's error type and exit codes.

use crate::escape;
use peer_api_types::UnreachableNode;
use std::io::{IsTerminal, Write};

/// A command failure: a message, an optional hint on what to do next, and an exit code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CliError {
    message: String,
    hint: Option<String>,
    code: u8,
    /// True if `code` is the exit status of another program.
    is_passed_on: bool,
}

const EXIT_FAILURE: u8 = 1;
const EXIT_USAGE: u8 = 2;
/// The agent's node is no longer a member of the cluster.
const EXIT_REMOVED: u8 = 3;
/// There is no quorum, and the node has stored the request to send it later.
const EXIT_QUEUED: u8 = 4;
/// The change may or may not take effect.
const EXIT_OUTCOME_UNKNOWN: u8 = 5;
/// The agent's node has left the cluster on request.
const EXIT_LEFT: u8 = 6;
/// `peer run` itself has failed. `docker run` has the same code.
const EXIT_RUN_FAILURE: u8 = 125;
/// 128 + SIGINT, following the shell convention.
const EXIT_INTERRUPTED: u8 = 130;

impl CliError {
    /// Creates a general failure (exit code 1).
    pub fn new(message: impl Into<String>) -> Self {
        Self {
            message: escape::message(&message.into()),
            hint: None,
            code: EXIT_FAILURE,
            is_passed_on: false,
        }
    }

    /// Creates a usage error (exit code 2): the arguments are invalid regardless of the cluster
    /// state.
    pub fn usage(message: impl Into<String>) -> Self {
        Self {
            code: EXIT_USAGE,
            ..Self::new(message)
        }
    }

    /// Creates the error for an agent whose node was removed (exit code 3). Restarting the agent
    /// does not help.
    pub fn removed(message: impl Into<String>) -> Self {
        Self {
            code: EXIT_REMOVED,
            ..Self::new(message)
        }
    }

    /// Creates the result of an agent whose node has left on request (exit code 6). It has no
    /// message. The systemd unit counts it as a success, and does not restart the agent.
    pub fn left() -> Self {
        Self {
            code: EXIT_LEFT,
            ..Self::new("")
        }
    }

    /// Creates the error for a request that waits in the node's queue (exit code 4).
    pub fn queued(id: &str) -> Self {
        let message = format!("not applied yet: there is no quorum, so request {id} was queued");
        Self {
            code: EXIT_QUEUED,
            ..Self::new(message)
        }
        .hint("do not repeat the command; see its outcome on this node with: peer queue ls")
    }

    /// Creates the error for a change that may or may not take effect (exit code 5).
    pub fn outcome_unknown(message: impl Into<String>) -> Self {
        Self {
            code: EXIT_OUTCOME_UNKNOWN,
            ..Self::new(message)
        }
    }

    /// Converts the reason why the result of a change did not arrive (exit code 5).
    pub fn into_outcome_unknown(self) -> Self {
        Self::outcome_unknown(format!("the outcome is unknown: {}", self.message))
    }

    /// Creates the error for Ctrl-C (exit code 130). It has no message; the caller prints any
    /// explanation.
    pub fn interrupted() -> Self {
        Self {
            code: EXIT_INTERRUPTED,
            ..Self::new("")
        }
    }

    /// Creates a failure without a message (exit code 1), for when there is nothing more to print.
    pub fn silent() -> Self {
        Self::new("")
    }

    /// Creates a failure without a message that passes on the exit status of another program.
    pub fn exit_status(code: u8) -> Self {
        Self {
            code,
            is_passed_on: true,
            ..Self::silent()
        }
    }

    /// Gives a failure of `peer run` itself exit code 125, so that a script can distinguish it from
    /// the status of the command.
    pub(crate) fn for_one_off_command(self) -> Self {
        if self.is_passed_on || self.is_interrupt() {
            return self;
        }

        Self {
            code: EXIT_RUN_FAILURE,
            ..self
        }
    }

    /// Sets the hint that is printed below the message.
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self {
            hint: Some(escape::message(&hint.into())),
            ..self
        }
    }

    /// Replaces the message, and keeps the hint and the exit code.
    pub(crate) fn with_message(self, message: String) -> Self {
        Self {
            message: escape::message(&message),
            ..self
        }
    }

    /// Puts `subject` before the message, unless the message already names it or is empty.
    pub fn about(self, subject: &str) -> Self {
        if self.message.is_empty() || self.message.contains(subject) {
            return self;
        }

        Self {
            message: format!("{}: {}", escape::one_line(subject), self.message),
            ..self
        }
    }

    /// Returns the message, which is empty for a silent error.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns the hint, if any.
    pub fn hint_text(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// Copies the exit code of `other`.
    pub fn with_code_of(self, other: &Self) -> Self {
        Self {
            code: other.code,
            ..self
        }
    }

    /// Returns true if the exit code is 1.
    pub fn is_general_failure(&self) -> bool {
        self.code == EXIT_FAILURE
    }

    /// Returns true if the command was interrupted by Ctrl-C.
    pub fn is_interrupt(&self) -> bool {
        self.code == EXIT_INTERRUPTED
    }

    /// Returns true if a change of the command may still take effect.
    pub fn is_outcome_unknown(&self) -> bool {
        self.code == EXIT_OUTCOME_UNKNOWN
    }

    /// Returns the process exit code.
    pub fn code(&self) -> u8 {
        self.code
    }

    /// Prints the message and the hint to stderr, in colour on a terminal.
    pub fn print(&self) {
        let mut stderr = std::io::stderr().lock();
        let colours = stderr.is_terminal() && colours_enabled();

        // If stderr is closed, the failure cannot be reported anywhere.
        let _ = stderr.write_all(self.render(colours).as_bytes());
    }

    fn render(&self, colours: bool) -> String {
        if self.message.is_empty() {
            return String::new();
        }

        let mut text = format!("{} {}\n", label("error", BOLD_RED, colours), self.message);
        if let Some(hint) = &self.hint {
            text.push_str(&format!("{} {hint}\n", label("hint", BOLD_CYAN, colours)));
        }

        text
    }
}

/// ANSI styles of the labels.
const BOLD_RED: &str = "1;31";
const BOLD_CYAN: &str = "1;36";

/// Returns `name:`, in the ANSI `style` if `colours` is set.
fn label(name: &str, style: &str, colours: bool) -> String {
    if colours {
        format!("\x1b[{style}m{name}:\x1b[0m")
    } else {
        format!("{name}:")
    }
}

/// Combines errors into one that has all the messages and the first error's hint. Returns `Ok` if
/// there are no errors.
pub fn combine_errors(errors: Vec<CliError>) -> Result<(), CliError> {
    let Some((first, rest)) = errors.split_first() else {
        return Ok(());
    };
    if rest.is_empty() {
        return Err(first.clone());
    }

    // `render` puts `error:` before the first message only, so the separator adds it to the others.
    let messages: Vec<&str> = errors
        .iter()
        .map(CliError::message)
        .filter(|message| !message.is_empty())
        .collect();
    let mut combined = CliError {
        message: messages.join("\nerror: "),
        ..CliError::silent()
    };

    combined.hint.clone_from(&first.hint);
    if rest.iter().all(|error| error.code == first.code) {
        combined.code = first.code;
    }

    // A script must not take an unknown outcome for a refusal.
    if let Some(unknown) = errors.iter().find(|error| error.is_outcome_unknown()) {
        combined.code = unknown.code;
        combined.hint.clone_from(&unknown.hint);
    }

    Err(combined)
}

/// Returns false if `NO_COLOR` is set to a non-empty value. See <https://no-color.org>.
pub fn colours_enabled() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

impl std::fmt::Display for CliError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for CliError {}

/// Fails if a node has not responded. `gap` describes what is therefore missing.
pub fn check_all_nodes_responded(
    gap: &str,
    unreachable: &[UnreachableNode],
) -> Result<(), CliError> {
    if unreachable.is_empty() {
        return Ok(());
    }

    let nodes = unreachable
        .iter()
        .map(|it| format!("{} ({})", it.hostname, it.reason));
    let nodes = Vec::from_iter(nodes).join(", ");
    Err(CliError::new(format!("{gap} of {nodes}")).hint("check the nodes with: peer status"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_errors_keep_exit_code_of_unknown_outcome() {
        let errors = vec![CliError::new("a"), CliError::outcome_unknown("b")];
        assert_eq!(combine_errors(errors).unwrap_err().code(), 5);
    }

    #[test]
    fn error_renders_message_and_hint() {
        let error = CliError::new("no response").hint("start the agent with: peer start");
        assert_eq!(
            error.render(false),
            "error: no response\nhint: start the agent with: peer start\n"
        );
        assert!(
            error
                .render(true)
                .starts_with("\x1b[1;31merror:\x1b[0m no response")
        );
        assert_eq!(CliError::interrupted().render(false), "");
        assert_eq!((error.code(), CliError::usage("x").code()), (1, 2));
    }
}
