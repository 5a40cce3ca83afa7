//! `peer port-forward`: local listeners whose connections go to ports of a task.
//!
//! Each connection is one HTTP upgrade on the API, for which the agent selects a task.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::suggestion::suggest_full_name;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use peer_api_types::percent_encode;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::task::Poll;
use std::time::Duration;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinSet, LocalSet};

/// Maximum number of open connections. An agent forwards no more than this either.
const MAX_CONNECTIONS: usize = 128;
/// The pause after a failed `accept`, which would fail again at once without free descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(500);

const EXAMPLES: &str = "\
Examples:
  peer port-forward db 5432                  127.0.0.1:5432 reaches port 5432 of db
  peer port-forward web.2 8080:80 9090       two ports of the second replica
  peer port-forward agent.node3 0:9100       a free local port, and the task on node3
  peer -H ssh://root@node1 port-forward db 15432:5432";

/// Forward local TCP ports to a task of a service, on any node
///
/// The task's port does not have to be published. Each connection goes to a task that is running at
/// that time. The command runs until you press Ctrl-C. It needs the role debug, and the audit log
/// records the access.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct PortForwardArgs {
    /// Name or ID of a service, optionally with a slot number or a node
    #[arg(value_name = "SERVICE[.SLOT]", value_parser = NonEmptyStringValueParser::new())]
    target: String,
    /// Local port and the task's port (a local port of 0 selects a free one)
    #[arg(value_name = "[LOCAL:]REMOTE", required = true, value_parser = parse_ports)]
    ports: Vec<PortPair>,
    /// Local IP address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PortPair {
    local: u16,
    remote: u16,
}

#[derive(Debug, thiserror::Error)]
#[error("expected REMOTE or LOCAL:REMOTE with TCP ports from 1 to 65535, such as 15432:5432")]
struct InvalidPorts;

fn parse_ports(text: &str) -> Result<PortPair, InvalidPorts> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let remote: NonZeroU16 = remote.parse().map_err(|_| InvalidPorts)?;

    Ok(PortPair {
        local: local.parse().map_err(|_| InvalidPorts)?,
        remote: remote.get(),
    })
}

/// A local socket, and the task's port that its connections go to.
struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    remote: u16,
}

impl Listener {
    async fn bind(ip: IpAddr, ports: PortPair) -> Result<Self, CliError> {
        let requested = SocketAddr::new(ip, ports.local);
        let failed = |error: io::Error| {
            let hint = match error.kind() {
                ErrorKind::AddrNotAvailable => {
                    "--address must be an address of this machine".into()
                }
                _ => format!(
                    "use another local port, or 0:{} for a free one",
                    ports.remote
                ),
            };
            CliError::new(format!("cannot listen on {requested}: {error}")).hint(hint)
        };

        let socket = TcpListener::bind(requested).await.map_err(failed)?;
        Ok(Self {
            address: socket.local_addr().map_err(failed)?,
            socket,
            remote: ports.remote,
        })
    }
}

/// Runs `peer port-forward`.
pub async fn run(
    args: &PortForwardArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    // An unknown service or a missing permission fails now, and not with the first connection.
    let path = format!("/peer/forward/{}", percent_encode(&args.target));
    if let Err(error) = client.get_text(&path).await {
        return Err(suggest_full_name(error, &args.target, client).await);
    }

    let mut listeners = Vec::new();
    for ports in &args.ports {
        listeners.push(Listener::bind(args.address, *ports).await?);
    }

    // SIGTERM must not kill this process before it has closed its SSH connection.
    let mut terminate = signal(SignalKind::terminate())
        .map_err(|error| CliError::new(format!("cannot handle signals: {error}")))?;

    if !args.address.is_loopback() {
        console.warn(&format!(
            "every client that reaches {} can connect to {} without authentication",
            args.address, args.target
        ));
    }
    for listener in &listeners {
        console.line(&format!(
            "Forwarding {} -> {}:{}",
            listener.address, args.target, listener.remote
        ))?;
    }

    let tasks = LocalSet::new();
    tokio::select! {
        () = tasks.run_until(serve(&listeners, &path, client, console)) => {}
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
    Err(CliError::interrupted())
}

/// Forwards the connections of all listeners, and prints one line for each that fails. Never ends.
async fn serve(listeners: &[Listener], path: &str, client: &Client, console: &mut Console) {
    let mut connections: JoinSet<Result<(), CliError>> = JoinSet::new();

    loop {
        let (listener, accepted) = tokio::select! {
            // Connections that have ended must not count toward the limit.
            biased;
            Some(ended) = connections.join_next() => {
                if let Ok(Err(error)) = ended {
                    console.warn(error.message());
                }
                continue;
            }
            next = accept(listeners) => next,
        };

        match accepted {
            Ok(_) if connections.len() >= MAX_CONNECTIONS => console.warn(&format!(
                "closed a new connection to {}: {MAX_CONNECTIONS} connections are open already",
                listener.address
            )),
            Ok(local) => {
                let path = format!("{path}?port={}", listener.remote);
                connections.spawn_local(forward(local, client.clone(), path));
            }
            Err(error) => {
                console.warn(&format!(
                    "cannot accept a connection to {}: {error}",
                    listener.address
                ));
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Waits for a connection to any of the listeners.
async fn accept(listeners: &[Listener]) -> (&Listener, io::Result<TcpStream>) {
    poll_fn(|context| {
        for listener in listeners {
            if let Poll::Ready(accepted) = listener.socket.poll_accept(context) {
                return Poll::Ready((listener, accepted.map(|(stream, _)| stream)));
            }
        }
        Poll::Pending
    })
    .await
}

/// Forwards one connection until both of its directions have ended.
async fn forward(mut local: TcpStream, client: Client, path: String) -> Result<(), CliError> {
    // Without this option, the connection is only slower.
    let _ = local.set_nodelay(true);
    let mut remote = client.upgrade(&path, &()).await?;

    match copy_bidirectional(&mut local, &mut remote).await {
        Err(error) if !is_disconnect(&error) => Err(CliError::new(format!(
            "a forwarded connection failed: {error}"
        ))),
        _ => Ok(()),
    }
}

/// Returns whether one side has closed its connection abruptly, which many programs do.
fn is_disconnect(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::NotConnected
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_allow_zero_only_as_local_port() {
        for (text, local, remote) in [("80", 80, 80), ("8080:80", 8080, 80), ("0:80", 0, 80)] {
            assert_eq!(parse_ports(text).unwrap(), PortPair { local, remote });
        }
        for text in ["", "0", "80:0", ":80", "65536", "53/udp", "1:10.0.0.1:80"] {
            assert!(parse_ports(text).is_err(), "{text}");
        }
    }
}
