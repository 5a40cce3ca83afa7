//! Conversion of agent startup errors into CLI errors that name the relevant flag and suggest a
//! fix.

use super::TOKEN_HINT;
use peer_agent::StartError;
use peer_cli::CliError;
use peer_identity::DataDirError;
use peer_transport::{JoinError, NetError};
use std::io::ErrorKind;

/// Formats the error and all its causes on one line, and adds a hint for known causes.
pub fn to_cli_error(error: anyhow::Error) -> CliError {
    if let Some(DataDirError::Left { .. }) = error.downcast_ref() {
        // The systemd unit does not restart the agent after this exit code.
        return CliError::removed(format!("{error:#}"));
    }

    let message = match error.downcast_ref() {
        Some(DataDirError::Io { .. } | DataDirError::InUse { .. }) => {
            format!("--data-dir: {error:#}")
        }
        _ => format!("{error:#}"),
    };

    match hint_for(&error) {
        Some(hint) => CliError::new(message).hint(hint),
        None => CliError::new(message),
    }
}

/// Returns advice on how to fix `error`, if its cause is known.
fn hint_for(error: &anyhow::Error) -> Option<&'static str> {
    if let Some(error) = error.downcast_ref::<StartError>() {
        return Some(error.hint);
    }
    if let Some(hint) = error.downcast_ref().and_then(data_dir_hint) {
        return Some(hint);
    }
    if let Some(NetError::Listen { error, .. }) = error.downcast_ref() {
        return listen_hint(error.kind());
    }
    if let Some(error) = error.downcast_ref::<JoinError>() {
        return join_hint(error);
    }
    if is_addr_in_use(error) {
        return Some("the port is already in use: choose another port");
    }

    None
}

fn data_dir_hint(error: &DataDirError) -> Option<&'static str> {
    match error {
        DataDirError::Io { .. } => Some(
            "choose a directory that this user can write to with --data-dir DIR, or run as root",
        ),
        DataDirError::Corrupt { .. } => Some(StartError::UNREADABLE_DATA_HINT),
        DataDirError::InUse { .. } => {
            Some("to run a second agent, give it its own --data-dir, --socket and --listen-addr")
        }
        _ => None,
    }
}

fn listen_hint(kind: ErrorKind) -> Option<&'static str> {
    match kind {
        ErrorKind::AddrInUse => Some(
            "another agent may already be running; to run a second one, give it its own \
             --listen-addr IP:PORT, --data-dir and --socket",
        ),
        ErrorKind::AddrNotAvailable => {
            Some("specify an address of this machine: --listen-addr IP[:PORT]")
        }
        _ => None,
    }
}

fn join_hint(error: &JoinError) -> Option<&'static str> {
    match error {
        JoinError::Unreachable { .. } => Some(
            "check that the agent on that node is running (run peer status there) and reachable \
             over UDP",
        ),
        JoinError::UnknownHost { .. } => {
            Some("specify the hostname or address of a cluster node: --join HOST[:PORT]")
        }
        JoinError::OtherCluster { .. } => Some(TOKEN_HINT),
        _ => None,
    }
}

fn is_addr_in_use(error: &anyhow::Error) -> bool {
    error
        .root_cause()
        .downcast_ref::<std::io::Error>()
        .is_some_and(|error| error.kind() == ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;
    use std::net::SocketAddr;

    #[test]
    fn startup_errors_include_matching_hint() {
        let addr = SocketAddr::from(([10, 0, 0, 1], 7373));
        let listen = |kind: ErrorKind| {
            NetError::Listen {
                addr,
                error: io::Error::from(kind),
            }
            .into()
        };
        let join = |error: JoinError| anyhow::Error::new(error).context("--join n1");
        let wrong_token = JoinError::TokenRejected {
            addr,
            reason: "wrong token".to_owned(),
        };
        let unknown = JoinError::UnknownHost {
            host: "n1".to_owned(),
            reason: "no address".to_owned(),
        };
        let port_in_use = anyhow::Error::new(io::Error::from(ErrorKind::AddrInUse))
            .context("--dashboard 10.0.0.1:80");
        let in_use = DataDirError::InUse {
            dir: "/d".into(),
            pid: Some(7),
        };
        let errors: [(anyhow::Error, &str, Option<&str>); 9] = [
            (
                listen(ErrorKind::AddrInUse),
                "cannot listen on 10.0.0.1:7373",
                Some("--listen-addr"),
            ),
            (
                listen(ErrorKind::AddrNotAvailable),
                "cannot listen on 10.0.0.1:7373",
                Some("--listen-addr"),
            ),
            (
                join(JoinError::Unreachable {
                    addr,
                    reason: "timed out".to_owned(),
                }),
                "--join n1: no response",
                Some("UDP"),
            ),
            (
                join(JoinError::OtherCluster { addr }),
                "--join n1: 10.0.0.1:7373: this token belongs",
                Some("peer token"),
            ),
            (
                port_in_use,
                "--dashboard 10.0.0.1:80: ",
                Some("another port"),
            ),
            (
                in_use.into(),
                "--data-dir: /d is in use by another agent (pid 7)",
                Some("--listen-addr"),
            ),
            (
                join(unknown),
                "--join n1: no such host: n1: no",
                Some("--join HOST"),
            ),
            // The leader's reason already says what to do.
            (join(wrong_token), "--join n1: refused by", None),
            (
                join(JoinError::Rejected {
                    addr,
                    reason: "duplicate node id".to_owned(),
                }),
                "--join n1: refused by",
                None,
            ),
        ];
        for (error, message, hint) in errors {
            let error = to_cli_error(error);
            assert!(error.message().starts_with(message), "{error}");
            assert_eq!(error.hint_text().is_some(), hint.is_some(), "{error}");
            assert!(
                hint.is_none_or(|hint| error.hint_text().unwrap().contains(hint)),
                "{error}"
            );
        }
    }
}
