//! Output of CLI commands.
//!
//! Results go to stdout and everything else goes to stderr. Tests replace both with buffers.
//!
//! All output is [escaped](escape), except for that of the methods whose name ends in `raw`.
//! A container's log is escaped only on a terminal.

use super::error::{CliError, colours_enabled};
use crate::escape;
use peer_api_types::Warnings;
use std::collections::BTreeSet;
use std::io::{BufRead, IsTerminal, Write};

/// The output streams of a command.
pub struct Console {
    out: Box<dyn Write + Send>,
    err: Box<dyn Write + Send>,
    /// True if stdout is a terminal that supports redrawing.
    pub is_terminal: bool,
    /// True while stdout is reserved for a formatted result. Other output then goes to stderr.
    pub is_stdout_reserved: bool,
    /// True if stdout is any terminal, even one that cannot redraw.
    is_out_tty: bool,
    /// The same for stderr.
    is_err_tty: bool,
    colours: bool,
    /// Messages already printed by [`Console::warn_once`] or [`Console::note_once`].
    printed_once: BTreeSet<String>,
    #[cfg(test)]
    now: Option<jiff::Timestamp>,
}

impl std::fmt::Debug for Console {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Console").finish_non_exhaustive()
    }
}

impl Console {
    /// Creates a console for the stdout and stderr of this process.
    pub fn stdio() -> Self {
        let out = std::io::stdout();
        let err = std::io::stderr();
        let is_terminal =
            out.is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
        let colours = err.is_terminal() && colours_enabled();

        Self {
            is_out_tty: out.is_terminal(),
            is_err_tty: err.is_terminal(),
            out: Box::new(out),
            err: Box::new(err),
            is_terminal,
            is_stdout_reserved: false,
            colours,
            printed_once: BTreeSet::new(),
            #[cfg(test)]
            now: None,
        }
    }

    /// Creates a console that writes to the given buffers.
    #[cfg(test)]
    pub fn with_buffers(
        out: impl Write + Send + 'static,
        err: impl Write + Send + 'static,
        is_terminal: bool,
    ) -> Self {
        Self {
            out: Box::new(out),
            err: Box::new(err),
            is_terminal,
            is_stdout_reserved: false,
            is_out_tty: is_terminal,
            is_err_tty: is_terminal,
            colours: false,
            printed_once: BTreeSet::new(),
            now: None,
        }
    }

    /// Sets the time that [`Console::now`] returns. `now` is an RFC 3339 timestamp.
    #[cfg(test)]
    pub fn set_now(&mut self, now: &str) {
        self.now = now.parse().ok();
    }

    /// Returns the current time, used to compute ages.
    pub fn now(&self) -> jiff::Timestamp {
        #[cfg(test)]
        if let Some(now) = self.now {
            return now;
        }

        jiff::Timestamp::now()
    }

    /// Writes text to stdout. A closed pipe (`peer service ls | head -1`) returns an error without
    /// a message.
    pub fn print(&mut self, text: &str) -> Result<(), CliError> {
        self.print_raw(&escape::lines(text))
    }

    /// Writes a container's log to stdout. A file or a pipe gets it unchanged.
    pub fn print_log(&mut self, text: &str) -> Result<(), CliError> {
        if self.is_stdout_reserved {
            self.print_log_to_err(text);
            return Ok(());
        }

        if self.is_out_tty {
            return self.print_raw(&escape::log(text));
        }
        self.print_raw(text)
    }

    /// Like [`Console::print_log`], for stderr.
    pub fn print_log_to_err(&mut self, text: &str) {
        if self.is_err_tty {
            self.print_to_err_raw(&escape::log(text));
        } else {
            self.print_to_err_raw(text);
        }
    }

    /// Like [`Console::print`], for the CLI's own terminal sequences.
    pub fn print_raw(&mut self, text: &str) -> Result<(), CliError> {
        if self.is_stdout_reserved {
            self.print_to_err_raw(text);
            return Ok(());
        }

        self.out
            .write_all(text.as_bytes())
            .and_then(|()| self.out.flush())
            .map_err(|error| match error.kind() {
                std::io::ErrorKind::BrokenPipe => CliError::silent(),
                _ => CliError::new(format!("cannot write to standard output: {error}")),
            })
    }

    /// Like [`Console::print`], with a trailing newline.
    pub fn line(&mut self, text: &str) -> Result<(), CliError> {
        self.print(&format!("{text}\n"))
    }

    /// Writes an informational line to stderr.
    pub fn note(&mut self, text: &str) {
        let _ = writeln!(self.err, "{}", escape::message(text));
    }

    /// Writes text to stderr unchanged.
    pub fn print_to_err_raw(&mut self, text: &str) {
        let _ = self.err.write_all(text.as_bytes());
    }

    /// Writes a line with the prefix `warning:` to stderr.
    pub fn warn(&mut self, text: &str) {
        let label = if self.colours {
            "\x1b[1;33mwarning:\x1b[0m"
        } else {
            "warning:"
        };
        let _ = writeln!(self.err, "{label} {}", escape::message(text));
    }

    /// Prints the warnings of a response.
    pub fn print_warnings(&mut self, warnings: &Warnings) {
        for warning in warnings.to_vec() {
            self.warn(&escape::one_line(&warning.message));
        }
    }

    /// Like [`Console::warn`], but skips a message that was already printed once.
    pub fn warn_once(&mut self, text: &str) {
        if self.printed_once.insert(text.to_owned()) {
            self.warn(text);
        }
    }

    /// Like [`Console::note`], but skips a message that was already printed once.
    pub fn note_once(&mut self, text: &str) {
        if self.printed_once.insert(text.to_owned()) {
            self.note(text);
        }
    }

    /// Prompts on stderr and returns true for "y" or "yes". Fails if stdin is not a terminal.
    pub fn confirm(&mut self, question: &str) -> Result<bool, CliError> {
        if !std::io::stdin().is_terminal() {
            return Err(CliError::new(
                "confirmation is required, but standard input is not a terminal",
            )
            .hint("add --yes to skip the confirmation"));
        }

        let _ = write!(self.err, "{} [y/N] ", escape::message(question));
        let _ = self.err.flush();

        let mut input = String::new();
        std::io::stdin()
            .lock()
            .read_line(&mut input)
            .map_err(|error| CliError::new(error.to_string()))?;

        Ok(matches!(
            input.trim().to_ascii_lowercase().as_str(),
            "y" | "yes"
        ))
    }
}

#[cfg(test)]
mod tests;
