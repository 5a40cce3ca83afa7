//! The last phase of an HTTP/1 connection whose client may still be sending a body.
//!
//! Closing a socket that receives bytes resets it. A client that reads only after its upload then
//! reports a broken connection instead of an early response such as 413. The proxy therefore sends
//! its FIN and discards the rest for a while (RFC 9112, 9.6).

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// The phase ends if the client sends nothing for this long.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The phase ends after this time in any case.
const MAX_DURATION: Duration = Duration::from_secs(30);
const BUFFER_BYTES: usize = 8 * 1024;

/// The timers of the phase.
pub struct Linger {
    pause: Pin<Box<Sleep>>,
    deadline: Instant,
}

impl Linger {
    /// Starts the phase.
    pub fn start() -> Self {
        Self {
            pause: Box::pin(sleep(MAX_PAUSE)),
            deadline: Instant::now() + MAX_DURATION,
        }
    }

    /// Discards the client's bytes until its stream ends or fails, or the time is over.
    pub fn poll_discard(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut (impl AsyncRead + Unpin),
    ) -> Poll<()> {
        let mut bytes = [0; BUFFER_BYTES];

        while Instant::now() < self.deadline {
            let mut buffer = ReadBuf::new(&mut bytes);
            let Poll::Ready(result) = Pin::new(&mut *client).poll_read(cx, &mut buffer) else {
                ready!(self.pause.as_mut().poll(cx));
                break;
            };
            if result.is_err() || buffer.filled().is_empty() {
                break;
            }

            self.pause.as_mut().reset(Instant::now() + MAX_PAUSE);
        }

        Poll::Ready(())
    }
}
