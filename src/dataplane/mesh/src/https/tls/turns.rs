//! Scheduling of TLS handshakes, so that they do not delay the requests of established connections.
//!
//! A *turn* is one poll of a handshake, for which it holds a permit.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use tokio::sync::Semaphore;

/// Runs `work`, and lets the other ready tasks run before each of its steps.
///
/// A signature takes far longer than a request, and Tokio has no priorities. Without turns, each
/// request would wait behind all handshakes of a flood. A handshake that waits for its client holds
/// no turn.
pub(super) async fn take_turns<T>(turns: &Semaphore, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);

    loop {
        let turn = turns.acquire().await;
        tokio::task::yield_now().await;
        let step = poll_fn(|cx| Poll::Ready(work.as_mut().poll(cx))).await;
        drop(turn);

        if let Poll::Ready(result) = step {
            return result;
        }
        next_wake().await;
    }
}

/// Suspends the task once. The caller must have arranged that the task is woken.
async fn next_wake() {
    let mut was_suspended = false;

    poll_fn(|_| {
        if was_suspended {
            return Poll::Ready(());
        }

        was_suspended = true;
        Poll::Pending
    })
    .await;
}
