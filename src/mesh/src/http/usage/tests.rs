//! Tests of the charges and the evictions of a connection.

use super::request::REQUEST_BYTES;
use super::*;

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
