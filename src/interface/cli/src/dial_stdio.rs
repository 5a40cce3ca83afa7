//! The hidden command `peer dial-stdio`, which is the remote end of `-H ssh://`.
//!
//! It prints [`CONNECTED`], and then relays between its standard streams and the agent's socket.
//! With `--multiplex`, it prints [`MULTIPLEXED`], and then relays [many connections](multiplex).
//! Clients of other releases depend on all of this.

use crate::client::connect_error;
use crate::error::CliError;
use crate::ssh::{CONNECTED, MULTIPLEXED, multiplex};
use clap::Args;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};

/// Connect standard input and output to the agent's socket
#[derive(Debug, Args)]
#[command(hide = true, after_help = "Examples:\n  ssh node1 peer dial-stdio")]
pub struct DialStdioArgs {
    /// Carry many connections, as CONNECT requests of HTTP/2
    #[arg(long, hide = true)]
    multiplex: bool,
}

/// Runs `peer dial-stdio`. Uses `sudo` if the user may not open the socket and needs no password.
pub fn run(args: &DialStdioArgs, socket: &Path) -> Result<(), CliError> {
    match UnixStream::connect(socket) {
        Ok(stream) => {
            let relayed = if args.multiplex {
                // Opening this connection has shown that the user may do so.
                drop(stream);
                relay_multiplexed(socket)
            } else {
                relay(stream, CONNECTED)
            };
            relayed.map_err(|error| CliError::new(format!("lost the connection: {error}")))
        }
        Err(error) => {
            if error.kind() == ErrorKind::PermissionDenied {
                let has_relayed = relay_as_root(args, socket);
                if has_relayed {
                    return Ok(());
                }
            }
            Err(connect_error(socket, &error))
        }
    }
}

/// Runs this command again with `sudo`. Returns false if that fails.
fn relay_as_root(args: &DialStdioArgs, socket: &Path) -> bool {
    // If root may not open the socket either, `sudo` would start this command endlessly.
    if rustix::process::geteuid().is_root() {
        return false;
    }
    let Ok(program) = std::env::current_exe() else {
        return false;
    };

    let status = Command::new("sudo")
        .arg("-n")
        .arg(program)
        .args(["dial-stdio", "-H"])
        .arg(socket)
        .args(args.multiplex.then_some("--multiplex"))
        .stderr(Stdio::null())
        .status();
    status.is_ok_and(|status| status.success())
}

/// Relays many connections to `socket`, until the client closes its end.
fn relay_multiplexed(socket: &Path) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let (ours, servers) = UnixStream::pair()?;
    servers.set_nonblocking(true)?;

    // The client notices a failure of the server, because its stream ends.
    let socket = socket.to_owned();
    std::thread::spawn(move || {
        runtime.block_on(async {
            let stream = tokio::net::UnixStream::from_std(servers)?;
            let serving = multiplex::serve(stream, socket);
            serving.await.map_err(io::Error::other)
        })
    });

    relay(ours, MULTIPLEXED)
}

/// Prints `marker`, and relays until `stream` ends. The end of the input closes only one direction.
fn relay(stream: UnixStream, marker: &[u8]) -> io::Result<()> {
    // `Stdout` would hold back incomplete lines.
    let mut stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    stdout.write_all(marker)?;

    let writer = stream.try_clone()?;
    std::thread::spawn(move || {
        let _ = copy(io::stdin(), &writer);
        let _ = writer.shutdown(Shutdown::Write);
    });

    copy(stream, stdout)
}

/// Unlike `io::copy`, never uses `splice`, which can lock a pipe while it waits for a socket.
fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(length) => to.write_all(&buffer[..length])?,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
