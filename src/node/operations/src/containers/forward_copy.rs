//! Copies the bytes of a forwarded connection between the client and the task.
//!
//! A client that is gone looks like one that has closed only its sending half. The difference shows
//! when the task sends again. Without a timeout, the connection to a silent task would therefore
//! count toward the node's limit until the task ends.

use super::stream::Duplex;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

/// How long a task may be silent after the end of the client's input.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(60);
const BUFFER_BYTES: usize = 8 * 1024;

/// Copies data until both directions have ended, or until `HALF_CLOSED_TIMEOUT` expires.
pub async fn copy_both_ways(client: impl Duplex, task: impl Duplex) -> io::Result<()> {
    let (mut from_client, to_client) = tokio::io::split(client);
    let (from_task, mut to_task) = tokio::io::split(task);
    let input_ended = CancellationToken::new();

    let input = async {
        tokio::io::copy(&mut from_client, &mut to_task).await?;
        input_ended.cancel();
        to_task.shutdown().await
    };
    let output = copy_output(from_task, to_client, &input_ended);

    tokio::try_join!(input, output)?;
    Ok(())
}

async fn copy_output(
    mut task: impl AsyncRead + Unpin,
    mut client: impl AsyncWrite + Unpin,
    input_ended: &CancellationToken,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];

    loop {
        let silence = async {
            input_ended.cancelled().await;
            tokio::time::sleep(HALF_CLOSED_TIMEOUT).await;
        };
        let length = tokio::select! {
            biased;
            read = task.read(&mut buffer) => read?,
            () = silence => return Err(ErrorKind::TimedOut.into()),
        };
        if length == 0 {
            return client.shutdown().await;
        }

        client.write_all(&buffer[..length]).await?;
        client.flush().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::duplex;
    use tokio::time::{sleep, timeout};

    #[tokio::test(start_paused = true)]
    async fn connection_ends_only_when_task_is_silent_after_half_close() {
        let (mut client, client_side) = duplex(64);
        let (mut task, task_side) = duplex(64);
        let copying = tokio::spawn(copy_both_ways(client_side, task_side));

        // The clock is paused, so these pauses take no time.
        sleep(HALF_CLOSED_TIMEOUT * 2).await;
        client.shutdown().await.unwrap();
        for byte in 0..4 {
            sleep(HALF_CLOSED_TIMEOUT / 2).await;
            task.write_u8(byte).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), byte);
        }

        let ended = timeout(HALF_CLOSED_TIMEOUT * 2, copying).await.unwrap();
        assert_eq!(ended.unwrap().unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
