//! The body of a request that uploads an archive.

use hyper::body::{Body, Bytes, Frame};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::fs::File;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc;

/// The size of the parts in which an upload is read.
pub const UPLOAD_PART_BYTES: usize = 256 * 1024;

/// A request body of unknown length.
pub enum Upload {
    /// The content of a file or of standard input.
    File { input: File, buffer: Vec<u8> },
    /// The parts that another task produces.
    Parts(mpsc::Receiver<Bytes>),
}

impl Upload {
    /// Creates a body with the content of `input`.
    pub fn new(input: File) -> Self {
        Self::File {
            input,
            buffer: vec![0; UPLOAD_PART_BYTES],
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        let (input, buffer) = match self.get_mut() {
            Self::File { input, buffer } => (input, buffer),
            Self::Parts(parts) => {
                let part = ready!(parts.poll_recv(context));
                return Poll::Ready(part.map(|part| Ok(Frame::data(part))));
            }
        };

        let mut part = ReadBuf::new(buffer);
        ready!(Pin::new(input).poll_read(context, &mut part))?;

        // An empty read is the end of the input.
        let part = part.filled();
        if part.is_empty() {
            return Poll::Ready(None);
        }

        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(part)))))
    }
}
