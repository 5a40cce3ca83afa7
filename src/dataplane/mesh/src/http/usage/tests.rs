//! Tests of the charges and the evictions of a connection.

use super::queue::{MAX_WAIT, MAX_WAITING_BYTES};
use super::request::REQUEST_BYTES;
use super::*;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::HeaderMap;
use hyper::body::Frame;
use std::pin::pin;
use tokio::sync::oneshot::error::TryRecvError;

#[tokio::test(start_paused = true)]
async fn half_closed_connections_are_evicted_only_when_they_pile_up() {
    let budget = PortBudget::new(Arc::default());
    let waiting_client = || {
        let usage = ConnectionUsage::new(budget.clone());
        usage.record_read(REQUEST_BYTES);
        usage
    };

    let departed = waiting_client();
    departed.record_fin();
    let others: Vec<_> = (0..4_000).map(|_| waiting_client()).collect();
    assert!(departed.check().is_waiting);

    tokio::time::advance(Duration::from_secs(600)).await;
    assert_eq!(departed.check().eviction, None);

    for usage in &others[1..] {
        usage.record_fin();
    }
    assert!(departed.check().eviction.is_some());
    assert_eq!(others[0].check().eviction, None);
}

const MEBIBYTE: usize = 1024 * 1024;

/// Returns a connection with large buffers, on a port that is under pressure.
fn connection_with_buffers() -> Arc<ConnectionUsage> {
    let budget = PortBudget::new(Arc::default());
    budget.replace_charge(0, 64 * MEBIBYTE);

    let usage = ConnectionUsage::new(budget);
    usage.set_buffers(StreamBuffers {
        fixed_bytes: UNCHARGED_BYTES,
        unsent_bytes: 2 * MEBIBYTE,
        unread_bytes: MEBIBYTE,
    });
    usage
}

/// Checks that `usage` is charged `bytes` after two checks, and is evicted later.
async fn assert_charged_and_evicted(usage: &ConnectionUsage, bytes: usize) {
    assert!(usage.check().is_waiting);
    tokio::time::advance(CHECK_INTERVAL).await;
    assert_eq!(usage.check().eviction, None);
    assert_eq!(usage.lock().charged_bytes, bytes);

    tokio::time::advance(Duration::from_secs(5)).await;
    assert!(usage.check().eviction.is_some());
}

#[tokio::test(start_paused = true)]
async fn buffers_count_while_client_does_not_read() {
    let usage = connection_with_buffers();
    usage.record_blocked_write();
    assert_charged_and_evicted(&usage, 3 * MEBIBYTE).await;

    usage.record_write();
    assert!(!usage.check().is_waiting);
    assert_eq!(usage.lock().charged_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn buffers_count_while_proxy_does_not_read() {
    let usage = connection_with_buffers();
    usage.set_read_paused(true);
    assert_charged_and_evicted(&usage, MEBIBYTE).await;
}

#[tokio::test(start_paused = true)]
async fn incomplete_tls_message_counts() {
    let usage = connection_with_buffers();
    usage.set_tls_input(60_000);
    assert_charged_and_evicted(&usage, 60_000).await;
}

fn admit(usage: &Arc<ConnectionUsage>, body_bytes: usize) -> Option<Ticket> {
    usage.admit(&Request::new(Full::new(Bytes::from(vec![0; body_bytes]))))
}

/// Returns a connection under pressure, and as many requests as it may have in progress.
fn busy_connection() -> (Arc<ConnectionUsage>, Vec<Arc<RequestUsage>>) {
    let usage = connection_with_buffers();
    let requests = (0..MAX_REQUESTS_UNDER_PRESSURE)
        .map(|_| outcome(admit(&usage, 0).unwrap()).unwrap())
        .collect();
    (usage, requests)
}

/// A body of unknown length.
type OpenBody = StreamBody<stream::BoxStream<'static, Result<Frame<Bytes>, hyper::Error>>>;

/// Returns a body whose client sends `frames`, and then pauses.
fn open_body(frames: Vec<Frame<Bytes>>) -> PrefetchedBody<OpenBody> {
    let frames = stream::iter(frames).map(Ok).chain(stream::pending());
    PrefetchedBody::new(StreamBody::new(StreamExt::boxed(frames)))
}

fn outcome(ticket: Ticket) -> Option<Arc<RequestUsage>> {
    ticket
        .wait(&mut open_body(Vec::new()))
        .now_or_never()
        .expect("the request still waits")
}

fn is_waiting(ticket: &mut Ticket) -> bool {
    let turn = ticket.turn.as_mut();
    turn.is_some_and(|turn| turn.try_recv() == Err(TryRecvError::Empty))
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_start_in_order_when_earlier_ones_end() {
    let (usage, mut requests) = busy_connection();
    let mut first = admit(&usage, 0).unwrap();
    let mut second = admit(&usage, 0).unwrap();
    assert!(is_waiting(&mut first));

    drop(requests.pop());
    let first = outcome(first).unwrap();
    assert!(is_waiting(&mut second));

    drop(first);
    assert!(outcome(second).is_some());
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_start_only_while_pressure_is_low_again() {
    let (usage, _requests) = busy_connection();
    let first = admit(&usage, 0).unwrap();
    let mut second = admit(&usage, 0).unwrap();

    // The first request uses up the room that this makes.
    let charged_bytes = usage.lock().charged_bytes;
    usage.budget.replace_charge(charged_bytes + 1, 0);
    assert!(usage.check().is_waiting);
    assert!(is_waiting(&mut second));

    usage.budget.replace_charge(MEBIBYTE, 0);
    usage.check();
    assert!(outcome(first).is_some());
    assert!(outcome(second).is_some());
}

#[tokio::test(start_paused = true)]
async fn waiting_request_is_refused_at_its_deadline_and_is_no_cancel() {
    let (usage, _requests) = busy_connection();
    let ticket = admit(&usage, 0).unwrap();

    tokio::time::advance(MAX_WAIT).await;
    usage.check();
    assert!(outcome(ticket).is_none());
    assert_eq!(usage.lock().cancels, 0);
}

#[tokio::test(start_paused = true)]
async fn nearly_full_port_has_no_waiting_requests() {
    let (usage, _requests) = busy_connection();
    let ticket = admit(&usage, 0).unwrap();

    usage.budget.replace_charge(0, 60 * MEBIBYTE);
    assert_eq!(usage.budget.pressure(), Pressure::High);
    usage.check();
    assert!(outcome(ticket).is_none());
    assert!(admit(&usage, 0).is_none());
}

#[tokio::test(start_paused = true)]
async fn waiting_request_is_charged_little_until_it_is_cancelled() {
    let (usage, _requests) = busy_connection();
    let before = usage.lock().charged_bytes;

    let ticket = admit(&usage, 0).unwrap();
    let charge = usage.lock().charged_bytes - before;
    assert!((1..REQUEST_BYTES / 4).contains(&charge), "{charge}");

    drop(ticket);
    assert_eq!(usage.lock().charged_bytes, before);
    assert_eq!(usage.lock().cancels, 1);
}

#[tokio::test(start_paused = true)]
async fn waiting_bodies_cannot_fill_the_connection_window() {
    let (usage, _requests) = busy_connection();
    let _ticket = admit(&usage, MAX_WAITING_BYTES / 2).unwrap();
    assert!(admit(&usage, MAX_WAITING_BYTES / 2).is_none());
}

#[tokio::test(start_paused = true)]
async fn grpc_call_waits_is_charged_for_its_body_and_keeps_it() {
    let (usage, mut requests) = busy_connection();
    let before = usage.lock().charged_bytes;

    let message = Bytes::from(vec![7; 100_000]);
    let mut request = Request::new(open_body(vec![
        Frame::data(message.slice(..5)),
        Frame::data(message.slice(5..)),
        Frame::trailers(HeaderMap::new()),
    ]));
    let ticket = usage.admit(&request).unwrap();

    let _started = {
        let mut waiting = pin!(ticket.wait(request.body_mut()));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(usage.lock().charged_bytes > before + message.len());

        drop(requests.pop());
        waiting.now_or_never().unwrap().unwrap()
    };
    assert!(usage.lock().charged_bytes >= before + message.len());

    let mut body = request.into_body();
    let mut next_frame = || body.frame().now_or_never().unwrap().unwrap().unwrap();
    assert_eq!(next_frame().data_ref(), Some(&message));
    assert!(next_frame().is_trailers());
}

#[tokio::test(start_paused = true)]
async fn waiting_body_that_outgrows_the_queue_is_refused_and_is_no_cancel() {
    let (usage, _requests) = busy_connection();
    let before = usage.lock().charged_bytes;
    let data = Bytes::from(vec![0; MAX_WAITING_BYTES]);
    let mut request = Request::new(open_body(vec![Frame::data(data)]));

    let ticket = usage.admit(&request).unwrap();
    let result = ticket.wait(request.body_mut()).now_or_never();
    assert!(result.unwrap().is_none());
    assert_eq!(usage.lock().charged_bytes, before);
    assert_eq!(usage.lock().cancels, 0);
}
