//! Prompt for a key or a passphrase, which the terminal must not show.

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};
use std::io::{self, Read, Write};

/// The character that Ctrl-C sends.
const INTERRUPT: u8 = 3;

/// Prints `question` to standard error, and reads a line from standard input, which must be a
/// terminal. Returns the line without its line ending, or `None` if the user pressed Ctrl-C.
pub fn prompt(question: &str) -> io::Result<Option<String>> {
    let stdin = io::stdin();
    let original = tcgetattr(&stdin)?;

    // Ctrl-C ends the line instead of the process, so that the terminal is always restored.
    let mut hidden = original.clone();
    hidden
        .local_modes
        .remove(LocalModes::ECHO | LocalModes::ISIG);
    hidden.special_codes[SpecialCodeIndex::VEOL] = INTERRUPT;
    tcsetattr(&stdin, OptionalActions::Now, &hidden)?;

    // The input can be read even if standard error is closed.
    let _ = io::stderr().write_all(question.as_bytes());
    let result = read_line(&stdin);
    let _ = io::stderr().write_all(b"\n");

    tcsetattr(&stdin, OptionalActions::Now, &original)?;
    result
}

/// Reads up to the end of the line or of the input. Returns `None` at Ctrl-C.
fn read_line(stdin: &io::Stdin) -> io::Result<Option<String>> {
    let mut line = Vec::new();
    for byte in stdin.lock().bytes() {
        match byte? {
            INTERRUPT => return Ok(None),
            b'\n' => break,
            other => line.push(other),
        }
    }

    String::from_utf8(line).map(Some).map_err(io::Error::other)
}
