//! Reading of a client's [hello](super), and its refusal with an alert.

use super::MAX_HELLO_BYTES;
use crate::http::RawStream;
use rustls::server::{Accepted, Acceptor};
use std::io;
use tokio::io::AsyncWriteExt;

/// A connection whose hello has been read, but not answered.
pub struct Hello {
    pub(super) stream: RawStream,
    pub(super) accepted: Accepted,
    /// All bytes that were read from `stream`.
    pub(super) received: Vec<u8>,
    /// How many of those bytes rustls has taken.
    pub(super) taken: usize,
}

impl Hello {
    /// Reads the hello. The caller limits the time.
    pub async fn read(mut stream: RawStream) -> io::Result<Self> {
        let mut acceptor = Acceptor::default();
        let mut received = Vec::new();
        let mut taken = 0;

        loop {
            if taken == received.len() {
                stream.read_more(&mut received, MAX_HELLO_BYTES).await?;
            }
            taken += acceptor.read_tls(&mut &received[taken..])?;

            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    return Ok(Self {
                        stream,
                        accepted,
                        received,
                        taken,
                    });
                }
                Err((error, mut alert)) => {
                    let mut record: Vec<u8> = Vec::new();
                    alert.write_all(&mut record)?;
                    send_and_close(stream, &record).await?;
                    return Err(io::Error::other(error));
                }
            }
        }
    }

    /// Returns the host that the client requests, in lowercase.
    pub fn server_name(&self) -> Option<String> {
        let hello = self.accepted.client_hello();
        let name = hello.server_name()?;
        Some(name.trim_end_matches('.').to_ascii_lowercase())
    }

    /// Returns the stream as it was before the hello was read.
    pub fn into_raw(mut self) -> RawStream {
        self.stream.cancel_tls();
        self.stream.unread(&self.received);
        self.stream
    }
}

/// The reason why the edge refuses a hello. The values are those of RFC 8446, section 6.
#[derive(Debug, Clone, Copy)]
pub enum Alert {
    /// The host's key exists, but cannot be used or reached.
    InternalError = 80,
    /// The hello names no host, or one without a certificate.
    UnrecognizedName = 112,
}

/// Sends a fatal alert in response to a hello, and closes `stream`.
pub async fn refuse(stream: RawStream, alert: Alert) -> io::Result<()> {
    // The record's type, its version, its length, and the level "fatal".
    let record = [21, 3, 3, 0, 2, 2, alert as u8];
    send_and_close(stream, &record).await
}

async fn send_and_close(mut stream: RawStream, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.close_gracefully();
    Ok(())
}
