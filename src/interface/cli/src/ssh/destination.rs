//! The address of an SSH server: `[USER@]HOST[:PORT]`.
//!
//! The user and the host become arguments of `ssh`, which may substitute them into a
//! `ProxyCommand`. They therefore cannot start with a hyphen or contain shell syntax.

use std::net::Ipv6Addr;

/// An SSH server and the user to log in as. The user's SSH configuration supplies missing parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    user: Option<String>,
    host: String,
    port: Option<u16>,
}

/// The reason why a text is not a [`Destination`]. It omits the text, which may contain a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DestinationError {
    /// The user is empty, has a password, or contains other characters than a name can.
    #[error("the user must be a name without a password, as in USER@HOST")]
    User,
    /// The host is empty, or is neither a name nor an address.
    #[error("the host must be a name or an IP address, as in USER@HOST")]
    Host,
    /// The port is not a number in the valid range.
    #[error("the port must be a number from 1 to 65535")]
    Port,
}

impl Destination {
    /// Returns the user, if the address has one.
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Returns true if both have the same host and port. Their users may differ.
    pub fn is_same_server(&self, other: &Self) -> bool {
        self.host.eq_ignore_ascii_case(&other.host) && self.port == other.port
    }

    /// Returns the arguments of `ssh` that precede the remote command.
    pub fn ssh_args(&self) -> Vec<String> {
        let mut args = Vec::new();
        if let Some(user) = &self.user {
            args.extend(["-l".to_owned(), user.clone()]);
        }
        if let Some(port) = self.port {
            args.extend(["-p".to_owned(), port.to_string()]);
        }

        args.extend(["--".to_owned(), self.host.clone()]);
        args
    }
}

impl std::str::FromStr for Destination {
    type Err = DestinationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.strip_prefix("ssh://").unwrap_or(text);

        let (user, address) = match text.rsplit_once('@') {
            Some((user, address)) => (Some(user), address),
            None => (None, text),
        };
        if user.is_some_and(|user| !is_name(user)) {
            return Err(DestinationError::User);
        }

        // An IPv6 address contains colons, so it has a port only if it is in brackets.
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if host.ends_with(']') || !host.contains(':') => (host, Some(port)),
            _ => (address, None),
        };
        let host = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
            .unwrap_or(host);
        if !is_name(host) && host.parse::<Ipv6Addr>().is_err() {
            return Err(DestinationError::Host);
        }

        let port = port.map(parse_port).transpose()?;
        Ok(Self {
            user: user.map(str::to_owned),
            host: host.to_owned(),
            port,
        })
    }
}

impl std::fmt::Display for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }

        if self.host.contains(':') {
            write!(f, "[{}]", self.host)?;
        } else {
            f.write_str(&self.host)?;
        }

        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        Ok(())
    }
}

fn parse_port(text: &str) -> Result<u16, DestinationError> {
    text.parse()
        .ok()
        .filter(|port| *port > 0)
        .ok_or(DestinationError::Port)
}

/// Returns true if `text` is safe as a user name or a hostname in the arguments of `ssh`.
fn is_name(text: &str) -> bool {
    !text.is_empty()
        && !text.starts_with('-')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._@".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_becomes_ssh_arguments() {
        for (text, args) in [
            ("node1", "-- node1"),
            ("ssh://ann@node1:2222", "-l ann -p 2222 -- node1"),
            ("ann@example.com@10.0.0.1", "-l ann@example.com -- 10.0.0.1"),
            ("root@[fd00::1]:22", "-l root -p 22 -- fd00::1"),
            ("fd00::1", "-- fd00::1"),
        ] {
            let destination: Destination = text.parse().unwrap();
            assert_eq!(destination.ssh_args().join(" "), args);
            assert_eq!(destination.to_string().parse(), Ok(destination));
        }
    }

    #[test]
    fn options_and_shell_syntax_are_rejected() {
        for text in [
            "",
            "-oProxyCommand=id",
            "-l@a",
            "a@-b",
            "[-b]",
            "a b",
            "$(id)",
            "`id`@a",
            "a;b",
            "a:0",
            "a:x",
            "@a",
            "a:pw@b",
        ] {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
    }
}
