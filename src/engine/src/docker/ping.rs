//! Whether the engine answers. Asked every two seconds for as long as the agent runs, so it is asked by hand: by a client that
//! knows all of HTTP it took about a millisecond each time, a sixth of all that an agent at rest did.

use peer_model::container::OpError;
use std::io::{Error, ErrorKind};
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

const ASK: &[u8] = b"GET /_ping HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n";
/// The status line begins with the version, of one length, and the code.
const STATUS: usize = b"HTTP/1.1 200".len();

/// By a connection of its own each time: that the socket is still there is part of the question.
pub async fn ping(socket: &Path) -> Result<(), OpError> {
    let status = ask(socket).await.map_err(|error| {
        OpError::Unreachable(match error.kind() {
            ErrorKind::NotFound => format!("no socket at {}", socket.display()),
            _ => error.to_string(),
        })
    })?;
    if status.starts_with(b"HTTP/1.") && status.ends_with(b" 200") {
        return Ok(());
    }
    Err(OpError::Unreachable(format!("it answered a ping with {:?}", String::from_utf8_lossy(&status))))
}

async fn ask(socket: &Path) -> Result<[u8; STATUS], Error> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(ASK).await?;
    let mut status = [0; STATUS];
    stream.read_exact(&mut status).await?;
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UnixListener;

    #[tokio::test]
    async fn only_a_good_answer_is_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("docker.sock");
        let unreachable = |why: &str| Err(OpError::Unreachable(why.to_owned()));
        assert_eq!(ping(&path).await, unreachable(&format!("no socket at {}", path.display())));
        let listener = UnixListener::bind(&path).unwrap();
        let answers: [&[u8]; 3] =
            [b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nOK", b"HTTP/1.1 503 Service Unavailable\r\n\r\n", b"HTTP"];
        tokio::spawn(async move {
            for answer in answers {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut asked = [0; ASK.len()];
                stream.read_exact(&mut asked).await.unwrap();
                assert_eq!(asked, ASK);
                stream.write_all(answer).await.unwrap();
            }
        });
        assert_eq!(ping(&path).await, Ok(()));
        assert_eq!(ping(&path).await, unreachable(r#"it answered a ping with "HTTP/1.1 503""#));
        assert!(matches!(ping(&path).await, Err(OpError::Unreachable(_))));
    }
}
