//! A fake of the Docker Engine's socket, for tests.

use super::DockerEngine;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Returns a client of an engine whose `respond` maps a request's head to a status and a body. The
/// engine ends with the test's runtime.
pub(super) fn start(
    dir: &Path,
    mut respond: impl FnMut(&str) -> (u16, String) + Send + 'static,
) -> DockerEngine {
    let socket = dir.join("s");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = vec![0; 4096];
            let length = stream.read(&mut head).await.unwrap();
            let (status, body) = respond(&String::from_utf8_lossy(&head[..length]));

            let length = body.len();
            let reply = format!(
                "HTTP/1.1 {status} X\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
            );
            stream.write_all(reply.as_bytes()).await.unwrap();
        }
    });
    DockerEngine::new(&socket)
}
