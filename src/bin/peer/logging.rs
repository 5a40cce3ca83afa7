//! Logging setup of the agent: level filters and output format.

use clap::{Args, ValueEnum};
use peer_cli::colours_enabled;
use peer_io_util::log_names;
use std::io::{self, IsTerminal, Write};
use tracing_subscriber::filter::{ParseError, Targets};
use tracing_subscriber::prelude::*;

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Output format of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

/// Logging flags.
#[derive(Debug, Default, Args)]
pub struct LogArgs {
    /// Log format
    #[arg(
        long,
        value_name = "text|json",
        value_enum,
        default_value_t = LogFormat::Text,
        hide_possible_values = true
    )]
    log_format: LogFormat,
    /// Log level, optionally per module, such as info,peer_core=debug [default: info; env:
    /// PEER_LOG]
    #[arg(long, value_name = "LEVEL", value_parser = parse_filter)]
    log_level: Option<String>,
}

const EXPECTED_FILTER: &str =
    "expected off, error, warn, info, debug or trace, or a comma-separated list of MODULE=LEVEL";

/// An invalid value of `--log-level`.
#[derive(Debug, thiserror::Error)]
enum FilterError {
    #[error("{directive:?}: {EXPECTED_FILTER}")]
    UnknownLevel { directive: String },
    #[error("{0}: {EXPECTED_FILTER}")]
    Syntax(ParseError),
}

/// Validates a comma-separated list of `LEVEL` and `MODULE=LEVEL` directives.
///
/// A module name without a level is rejected. [`Targets`] would log only that module, but it is
/// more likely a misspelled level.
fn parse_filter(text: &str) -> Result<String, FilterError> {
    for directive in text.split(',') {
        let level = directive
            .rsplit_once('=')
            .map_or(directive, |(_, level)| level);
        if !LEVELS.contains(&level.trim().to_ascii_lowercase().as_str()) {
            return Err(FilterError::UnknownLevel {
                directive: directive.to_owned(),
            });
        }
    }

    silence_libraries(text).map_err(FilterError::Syntax)?;
    Ok(text.to_owned())
}

/// Parses `directives`, and limits a bare `info` or `warn` to peer's own crates. Libraries then log
/// only errors, unless a directive names them. Their warnings dump internal structures, and the
/// agent reports the same failures in its own words.
fn silence_libraries(directives: &str) -> Result<Targets, ParseError> {
    let mut limited = Vec::new();
    for directive in directives.split(',') {
        match directive.trim().to_ascii_lowercase().as_str() {
            level @ ("info" | "warn") => limited.push(format!("error,peer={level}")),
            "" => {}
            _ => limited.push(directive.trim().to_owned()),
        }
    }
    limited.join(",").parse()
}

/// Adds names to the ids in a log line and writes it to stderr. Each write must be a whole line.
struct NamingWriter(LogFormat);

impl Write for NamingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(bytes);
        let line = match self.0 {
            LogFormat::Text => log_names::annotate_text(&line),
            LogFormat::Json => log_names::annotate_json(&line),
        };

        io::stderr().write_all(line.as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Installs the global logger, which writes to stderr.
///
/// The filter is the first of `--log-level`, `PEER_LOG`, `RUST_LOG` and `default` that is set. Text
/// logs omit timestamps under systemd, because the journal adds its own.
pub fn log_to_stderr(args: &LogArgs, default: &str) {
    let directives = args
        .log_level
        .clone()
        .or_else(|| std::env::var("PEER_LOG").ok())
        .or_else(|| std::env::var("RUST_LOG").ok())
        .unwrap_or_else(|| default.to_owned());
    let filter = silence_libraries(&directives)
        .or_else(|_| silence_libraries(default))
        .unwrap_or_default();

    // Ignore write errors. Reporting them on the same broken stderr would crash the agent.
    let format = args.log_format;
    let output = tracing_subscriber::fmt::layer()
        .with_writer(move || NamingWriter(format))
        .log_internal_errors(false);

    let output = match args.log_format {
        LogFormat::Json => output
            .json()
            .flatten_event(true)
            .with_current_span(false)
            .with_span_list(true)
            .boxed(),
        LogFormat::Text => {
            let ansi = std::io::stderr().is_terminal() && colours_enabled();
            let output = output.with_ansi(ansi).with_target(false);
            if std::env::var_os("JOURNAL_STREAM").is_some() {
                output.without_time().boxed()
            } else {
                output.boxed()
            }
        }
    };

    // This fails only if a subscriber is already installed, which then stays in use.
    let _ = tracing_subscriber::registry()
        .with(output)
        .with(filter)
        .try_init();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_warnings_are_logged_only_on_request() {
        let enabled = |directives: &str| {
            let filter = silence_libraries(directives).unwrap();
            (
                filter.would_enable("peer_agent::run", &tracing::Level::INFO),
                filter.would_enable("quinn_udp", &tracing::Level::WARN),
            )
        };
        assert_eq!(enabled("info"), (true, false));
        assert_eq!(enabled("warn"), (false, false));
        assert_eq!(enabled("info, quinn_udp=warn,"), (true, true));
        assert_eq!(enabled("debug"), (true, true));
    }

    #[test]
    fn filter_accepts_module_levels_and_rejects_typos() {
        for text in [
            "debug",
            "info,peer_core=debug",
            "off",
            "warn,peer_transport=trace,quinn=off",
        ] {
            assert_eq!(parse_filter(text).unwrap(), text);
        }
        for text in ["verbose", "info,peer_core", "peer=loud", ""] {
            assert!(
                parse_filter(text)
                    .unwrap_err()
                    .to_string()
                    .contains("expected off, error"),
                "{text}"
            );
        }
    }
}
