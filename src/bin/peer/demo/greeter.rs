//! The demo's HTTP server (the greeter) as a standalone process.
//!
//! The containers of `peer demo` run it on a Docker Engine. The built-in engine runs the same
//! server with the same variants.

use anyhow::Context;
use peer_engine::demo::greeter::{Behavior, SignalState, serve};
use std::net::Ipv4Addr;
use std::str::FromStr;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// The port to listen on if `PORT` is not set.
pub const PORT: u16 = 5000;
/// How long the `bad` variant runs before it exits.
const BAD_LIFETIME: Duration = Duration::from_millis(50);

/// A variant of the greeter. Each has its own image tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Greeter {
    /// A healthy server that reports this version.
    Version(u8),
    /// Exits with code 1 shortly after it starts.
    Bad,
    /// Serves requests, but its health check never passes.
    Sick,
    /// Is healthy, but responds to every fifth request with status 500.
    Flaky,
    /// Is healthy, but responds slowly.
    Slow,
}

impl Greeter {
    /// All variants that have an image.
    pub const ALL: [Self; 6] = [
        Self::Version(1),
        Self::Version(2),
        Self::Bad,
        Self::Sick,
        Self::Flaky,
        Self::Slow,
    ];

    /// Returns the image tag.
    pub fn tag(self) -> String {
        match self {
            Self::Version(version) => version.to_string(),
            Self::Bad => "bad".to_owned(),
            Self::Sick => "sick".to_owned(),
            Self::Flaky => "flaky".to_owned(),
            Self::Slow => "slow".to_owned(),
        }
    }
}

/// The error for a tag that names no [`Greeter`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown greeter {0:?}: expected 1, 2, bad, sick, flaky or slow")]
pub struct UnknownGreeter(String);

impl FromStr for Greeter {
    type Err = UnknownGreeter;

    fn from_str(text: &str) -> Result<Self, UnknownGreeter> {
        Self::ALL
            .into_iter()
            .find(|greeter| greeter.tag() == text)
            .ok_or_else(|| UnknownGreeter(text.to_owned()))
    }
}

/// Serves until SIGTERM or SIGINT, finishes the requests in progress and returns the exit code.
pub async fn run(greeter: Greeter) -> anyhow::Result<i64> {
    if greeter == Greeter::Bad {
        tokio::time::sleep(BAD_LIFETIME).await;
        eprintln!("greeter bad: exiting with code 1 on purpose");
        return Ok(1);
    }

    let mut term = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    let port = std::env::var("PORT")
        .ok()
        .and_then(|port| port.parse().ok())
        .unwrap_or(PORT);
    let hello = std::env::var("GREETING").unwrap_or_else(|_| "Hello".to_owned());
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();

    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
        .await
        .with_context(|| format!("port {port}"))?;

    let (signal_tx, signal_rx) = watch::channel(SignalState::Run);
    tokio::spawn(async move {
        tokio::select! {
            _ = term.recv() => {}
            _ = interrupt.recv() => {}
        }
        // Fails only if the server has already exited.
        let _ = signal_tx.send(SignalState::Term);
    });

    let tag = greeter.tag();
    let delay_ms = std::env::var("DELAY_MS").ok();
    let greeting = format!("{hello} from greeter {tag} (container {host})\n");
    let behavior = Behavior::new(&tag, greeting, delay_ms.as_deref());
    Ok(serve(vec![listener], behavior, signal_rx).await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greeter_tag_round_trips() {
        for greeter in Greeter::ALL {
            assert_eq!(greeter.tag().parse(), Ok(greeter));
        }
        assert!("3".parse::<Greeter>().is_err());
    }
}
