//! A response body that is compressed on its way to the client.
//!
//! Invariant: the encoder keeps no bytes back while the replica pauses.

use super::response_body::ResponseBody;
use bytes::Bytes;
use flate2::write::GzEncoder;
use hyper::body::{Body, Frame};
use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Limits the encoders of this process, which take up to 1 MB each. Further responses are sent as
/// they are.
static ENCODERS: Semaphore = Semaphore::const_new(128);

const GZIP_LEVEL: u32 = 2;
const ZSTD_LEVEL: i32 = 1;
/// zstd's window has 2 to the power of this many bytes.
const ZSTD_WINDOW_LOG: u32 = 17;

/// A value of `Content-Encoding`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coding {
    Gzip,
    Zstd,
}

impl Coding {
    /// Returns the name in the headers.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }
}

enum Encoder {
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

impl Encoder {
    /// With the input's `length`, zstd allocates only what that needs.
    fn new(coding: Coding, length: Option<u64>) -> io::Result<Self> {
        if coding == Coding::Gzip {
            let level = flate2::Compression::new(GZIP_LEVEL);
            return Ok(Self::Gzip(GzEncoder::new(Vec::new(), level)));
        }

        let mut encoder = zstd::Encoder::new(Vec::new(), ZSTD_LEVEL)?;
        encoder.window_log(ZSTD_WINDOW_LOG)?;
        encoder.set_pledged_src_size(length)?;
        Ok(Self::Zstd(encoder))
    }

    fn input(&mut self) -> &mut dyn Write {
        match self {
            Self::Gzip(encoder) => encoder,
            Self::Zstd(encoder) => encoder,
        }
    }

    fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(match self {
            Self::Gzip(encoder) => encoder.get_mut(),
            Self::Zstd(encoder) => encoder.get_mut(),
        })
    }

    /// Returns the rest of the output.
    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.finish(),
            Self::Zstd(encoder) => encoder.finish(),
        }
    }
}

/// The compressed form of another body.
pub struct CompressedBody {
    pub(super) source: ResponseBody,
    /// `None` after the end of the data.
    encoder: Option<Encoder>,
    /// True if the encoder has received bytes since it was last flushed.
    has_input: bool,
    /// The trailers, which follow the encoder's last output.
    trailers: Option<Frame<Bytes>>,
    _permit: SemaphorePermit<'static>,
}

/// Replaces `body` with its compressed form. Returns false if no encoder is available.
pub fn compress_body(body: &mut ResponseBody, coding: Coding) -> bool {
    let Ok(permit) = ENCODERS.try_acquire() else {
        return false;
    };
    let Ok(encoder) = Encoder::new(coding, body.size_hint().exact()) else {
        return false;
    };

    *body = ResponseBody::Compressed(Box::new(CompressedBody {
        source: std::mem::replace(body, ResponseBody::Generated(None)),
        encoder: Some(encoder),
        has_input: false,
        trailers: None,
        _permit: permit,
    }));
    true
}

impl CompressedBody {
    /// Returns true after the last frame.
    pub fn has_ended(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }

    /// Returns the next frame.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        while let Some(encoder) = &mut self.encoder {
            let has_ended = match Pin::new(&mut self.source).poll_frame(cx)? {
                Poll::Pending if self.has_input => {
                    self.has_input = false;
                    encoder.input().flush()?;
                    false
                }
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => true,
                Poll::Ready(Some(ref frame)) if let Some(data) = frame.data_ref() => {
                    self.has_input = true;
                    encoder.input().write_all(data)?;
                    self.source.is_end_stream()
                }
                Poll::Ready(trailers) => {
                    self.trailers = trailers;
                    true
                }
            };

            let output = if has_ended {
                self.encoder
                    .take()
                    .map(Encoder::finish)
                    .transpose()?
                    .unwrap_or_default()
            } else {
                encoder.take_output()
            };
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }

        Poll::Ready(self.trailers.take().map(Ok))
    }
}
