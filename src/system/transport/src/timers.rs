//! Timers for quinn that avoid needless wakeups on an idle machine.
//!
//! When a tokio timer is postponed, it stays in its old slot of the timer wheel, and the runtime
//! still wakes up at the old time. That is cheap for a busy connection. But a mostly idle
//! connection arms a loss timer for each packet, and postpones it by seconds when the
//! acknowledgement arrives. Each packet would then cause one extra wakeup.

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use std::future::Future;
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::time::{Sleep, sleep_until};

/// A timer that is reset to further than this in the future is recreated instead of postponed.
const RECREATE_THRESHOLD: Duration = Duration::from_millis(200);

/// quinn's tokio runtime with the timers of this module.
#[derive(Debug)]
pub struct LowWakeupRuntime;

impl Runtime for LowWakeupRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let sleep = Box::pin(sleep_until(deadline.into()));
        Box::pin(Timer { sleep })
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[derive(Debug)]
struct Timer {
    sleep: Pin<Box<Sleep>>,
}

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        if deadline.saturating_duration_since(TokioRuntime.now()) > RECREATE_THRESHOLD {
            self.sleep.set(sleep_until(deadline.into()));
        } else {
            self.sleep.as_mut().reset(deadline.into());
        }
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.sleep.as_mut(), cx)
    }
}
