//! The flags `--join`, `--token` and `--token-file`: which cluster to join, and with which token.

use super::values::{invalid_value, is_hostname_char, parse_if_given, parse_port};
use super::{Defaults, StartArgs, TOKEN_ENV, TOKEN_HINT, is_member};
use peer_agent::JoinTarget;
use peer_cli::CliError;
use peer_identity::{Token, TokenError};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

impl StartArgs {
    /// Returns the node to join and the token, or `None` if this start joins no cluster. `defaults`
    /// supplies the token from `PEER_TOKEN`.
    pub(super) fn join_target(
        &self,
        defaults: &Defaults,
        data_dir: &Path,
    ) -> Result<Option<JoinTarget>, CliError> {
        let Some(host) = self.join.as_deref() else {
            if self.token.is_some() || self.token_file.is_some() {
                return Err(CliError::usage("--token requires --join")
                    .hint("specify a node of the cluster: peer start --join HOST --token TOKEN"));
            }
            return Ok(None);
        };
        check_host(host)?;

        if let Some(token) = self.token(defaults)? {
            let host = host.to_owned();
            return Ok(Some(JoinTarget { host, token }));
        }

        // A member no longer needs the token, which may have been deleted after the first start.
        if is_member(data_dir) {
            return Ok(None);
        }

        let error = match &self.token_file {
            Some(file) => CliError::usage(format!("--token-file {}: no such file", file.display())),
            None => CliError::usage(
                "--join requires a join token: use --token, --token-file or PEER_TOKEN",
            ),
        };
        Err(error.hint(TOKEN_HINT))
    }

    /// Returns the validated join token, or `None` if none was given or the token file does not
    /// exist.
    fn token(&self, defaults: &Defaults) -> Result<Option<String>, CliError> {
        if let Some(token) = &self.token {
            return validate_token("--token", token).map(Some);
        }

        if let Some(file) = &self.token_file {
            return match peer_cli::read_user_file(file) {
                Ok(text) => validate_token("--token-file", &text).map(Some),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(invalid_value("--token-file", file.display(), error)),
            };
        }

        parse_if_given(&defaults.token, |token| validate_token(TOKEN_ENV, token))
    }
}

/// Returns the token without surrounding whitespace. `source` is the flag or variable that it came
/// from.
fn validate_token(source: &str, text: &str) -> Result<String, CliError> {
    let token = text.trim();

    // The token is a secret and must not appear in messages or logs.
    match Token::parse(token) {
        Ok(_) => Ok(token.to_owned()),
        // No hint here: `peer token` would show the same unsupported token.
        Err(error @ TokenError::Version(_)) => Err(CliError::usage(format!("{source}: {error}"))),
        Err(error) => Err(CliError::usage(format!("{source}: {error}")).hint(TOKEN_HINT)),
    }
}

/// Checks the syntax of `HOST`, `HOST:PORT`, `IP` or `[IPv6]:PORT`. The agent resolves hostnames
/// later.
fn check_host(text: &str) -> Result<(), CliError> {
    if text.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    if text
        .parse::<SocketAddr>()
        .is_ok_and(|address| address.port() > 0)
    {
        return Ok(());
    }

    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, Some(port)),
        None => (text, None),
    };

    let reason = if text.contains("://") {
        "expected HOST or HOST:PORT, without a scheme"
    } else if host.is_empty() {
        "expected HOST or HOST:PORT"
    } else if port.is_some_and(|port| parse_port(port).is_none()) {
        "the port must be a number from 1 to 65535"
    } else if !host.chars().all(is_hostname_char) {
        "invalid hostname"
    } else {
        return Ok(());
    };
    Err(invalid_value("--join", text, reason))
}
