//! Background tasks that are cheap to compile.

use std::pin::Pin;
use tokio::task::JoinHandle;

/// Starts a task like [`tokio::spawn`], at the cost of one more allocation.
///
/// Tokio's function compiles four copies of its task code for each type of future. Here, all futures
/// with the same output share them. The data planes call Tokio directly.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let task: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(task);
    tokio::spawn(task)
}
