//! Liveness check of the Docker Engine.
//!
//! The check runs every two seconds, so the HTTP request is written by hand. A full HTTP client
//! took about 1 ms per ping, a sixth of an idle agent's CPU time.

use peer_model::engine::OpError;
use std::io::{Error, ErrorKind};
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const REQUEST: &[u8] = b"GET /_ping HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n";
/// Length of the status line up to the end of the status code.
const STATUS_LEN: usize = b"HTTP/1.1 200".len();

/// Pings the engine. Opens a new connection each time, which also checks that the socket still
/// exists.
pub async fn ping(socket: &Path) -> Result<(), OpError> {
    let status = read_status(socket).await.map_err(|error| {
        OpError::Unreachable(match error.kind() {
            ErrorKind::NotFound => format!("no socket at {}", socket.display()),
            _ => error.to_string(),
        })
    })?;

    if status.starts_with(b"HTTP/1.") && status.ends_with(b" 200") {
        return Ok(());
    }
    Err(OpError::Unreachable(format!(
        "unexpected ping response {:?}",
        String::from_utf8_lossy(&status)
    )))
}

async fn read_status(socket: &Path) -> Result<[u8; STATUS_LEN], Error> {
    let mut stream = peer_io_util::engine_socket::connect(socket).await?;
    stream.write_all(REQUEST).await?;

    let mut status = [0; STATUS_LEN];
    stream.read_exact(&mut status).await?;
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UnixListener;

    #[tokio::test]
    async fn ping_succeeds_only_on_status_200() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("docker.sock");
        let unreachable = |reason: &str| Err(OpError::Unreachable(reason.to_owned()));
        assert_eq!(
            ping(&path).await,
            unreachable(&format!("no socket at {}", path.display()))
        );
        let listener = UnixListener::bind(&path).unwrap();
        let responses: [&[u8]; 3] = [
            b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nOK",
            b"HTTP/1.1 503 Service Unavailable\r\n\r\n",
            b"HTTP",
        ];
        tokio::spawn(async move {
            for response in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; REQUEST.len()];
                stream.read_exact(&mut request).await.unwrap();
                assert_eq!(request, REQUEST);
                stream.write_all(response).await.unwrap();
            }
        });
        assert_eq!(ping(&path).await, Ok(()));
        assert_eq!(
            ping(&path).await,
            unreachable(r#"unexpected ping response "HTTP/1.1 503""#)
        );
        assert!(matches!(ping(&path).await, Err(OpError::Unreachable(_))));
    }
}
