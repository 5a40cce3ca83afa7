//! Timers for quinn that don't wake an idle machine for nothing. tokio leaves a timer that is put off where it was in its
//! wheel, and looks at it there in vain. That is cheap for a busy connection. But one that is quiet most of the time sets
//! its timer to the loss of each packet, and puts it off for seconds when the answer comes a moment later.

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use std::future::Future;
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::time::{Sleep, sleep_until};

/// What is further off than this is taken out of the wheel and put in anew.
const SOON: Duration = Duration::from_millis(200);

/// tokio as quinn knows it, but for the timers.
#[derive(Debug)]
pub struct Quiet;

impl Runtime for Quiet {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer(Box::pin(sleep_until(at.into()))))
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
struct Timer(Pin<Box<Sleep>>);

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        if at.saturating_duration_since(TokioRuntime.now()) > SOON {
            self.0.set(sleep_until(at.into()));
        } else {
            self.0.as_mut().reset(at.into());
        }
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.0.as_mut(), cx)
    }
}
