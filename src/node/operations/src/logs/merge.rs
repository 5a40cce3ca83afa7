//! Merges time-ordered log streams into one.
//!
//! A followed stream does not signal when its backlog is complete. The merge therefore stops
//! waiting for such a stream after a short idle time, until that stream produces another item.

use super::{LogItem, LogStream};
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;

/// How long a merge waits for a stream whose next item may be the oldest.
#[derive(Clone, Copy)]
pub struct Patience {
    first_item: Duration,
    later_item: Duration,
}

impl Patience {
    /// For streams that end. A search may read for a long time between two matches.
    const COMPLETE: Self = Self {
        first_item: Duration::from_secs(120),
        later_item: Duration::from_secs(120),
    };

    /// Returns the patience for the tasks of this node.
    pub fn for_tasks(follow: bool) -> Self {
        Self::unless_complete(follow, Duration::from_millis(500))
    }

    /// Returns the patience for nodes. It covers a new connection and the node's own merge.
    pub fn for_nodes(follow: bool) -> Self {
        Self::unless_complete(follow, Duration::from_millis(1_500))
    }

    fn unless_complete(follow: bool, first_item: Duration) -> Self {
        if !follow {
            return Self::COMPLETE;
        }

        Self {
            first_item,
            later_item: Duration::from_millis(200),
        }
    }
}

/// One input of the merge.
struct Source {
    stream: LogStream,
    /// The next item, which was taken from the stream but not sent yet.
    head: Option<LogItem>,
    has_produced: bool,
    /// The stream has timed out, so the merge does not wait for it.
    idle: bool,
    ended: bool,
}

impl Source {
    fn new(stream: LogStream) -> Self {
        Self {
            stream,
            head: None,
            has_produced: false,
            idle: false,
            ended: false,
        }
    }

    /// Stores what the stream has returned. `None` is its end.
    fn store(&mut self, item: Option<LogItem>) {
        match item {
            Some(item) => {
                self.head = Some(item);
                self.has_produced = true;
                self.idle = false;
            }
            None => self.ended = true,
        }
    }

    /// Takes the next item if one is needed and available.
    fn try_fill(&mut self) {
        if self.head.is_none() && !self.ended {
            match self.stream.try_recv() {
                Ok(item) => self.store(Some(item)),
                Err(TryRecvError::Disconnected) => self.store(None),
                Err(TryRecvError::Empty) => {}
            }
        }
    }

    /// Like [`Self::try_fill`], but registers the waker. Returns true if the source has changed.
    fn poll(&mut self, context: &mut Context<'_>) -> bool {
        if self.head.is_some() || self.ended {
            return false;
        }

        match self.stream.poll_recv(context) {
            Poll::Ready(item) => {
                self.store(item);
                true
            }
            Poll::Pending => false,
        }
    }

    /// Returns whether the merge must wait for this source, whose next item may be the oldest. The
    /// caller must first drop the sources that have ended and have no item.
    fn is_awaited(&self) -> bool {
        self.head.is_none() && !self.idle
    }
}

fn timestamp(item: &LogItem) -> u64 {
    match item {
        LogItem::Line(line) => line.at_ns,
        // Errors sort first, so they are reported immediately.
        LogItem::Error { .. } => 0,
    }
}

/// Merges `sources`, and the streams later received on `new_streams`, into `out`. Returns when all
/// streams have ended and `new_streams` is closed, or when `out` is closed.
pub async fn merge(
    sources: Vec<LogStream>,
    mut new_streams: mpsc::UnboundedReceiver<LogStream>,
    out: mpsc::Sender<LogItem>,
    patience: Patience,
) {
    let mut sources: Vec<Source> = sources.into_iter().map(Source::new).collect();
    let mut accepts_new_streams = true;

    loop {
        for source in &mut sources {
            source.try_fill();
        }
        sources.retain(|source| source.head.is_some() || !source.ended);
        if sources.is_empty() && !accepts_new_streams {
            return;
        }

        // The oldest item is known only once each source has an item or is idle.
        let has_item = sources.iter().any(|source| source.head.is_some());
        if has_item && !sources.iter().any(Source::is_awaited) {
            if let Some(item) = take_oldest(&mut sources)
                && out.send(item).await.is_err()
            {
                return;
            }
            continue;
        }

        let wait = max_wait(&sources, patience);
        tokio::select! {
            () = out.closed() => return,
            stream = new_streams.recv(), if accepts_new_streams => match stream {
                Some(stream) => sources.push(Source::new(stream)),
                None => accepts_new_streams = false,
            },
            () = wait_for_any(&mut sources) => {}
            () = tokio::time::sleep(wait), if has_item => stop_waiting(&mut sources),
        }
    }
}

/// Returns how long the merge waits for the sources that have no item.
fn max_wait(sources: &[Source], patience: Patience) -> Duration {
    let awaits_first_item = sources
        .iter()
        .any(|source| source.is_awaited() && !source.has_produced);
    if awaits_first_item {
        patience.first_item
    } else {
        patience.later_item
    }
}

/// Removes the oldest of the sources' next items.
fn take_oldest(sources: &mut [Source]) -> Option<LogItem> {
    let with_items = sources.iter_mut().filter(|source| source.head.is_some());
    let oldest = with_items.min_by_key(|source| source.head.as_ref().map(timestamp))?;
    oldest.head.take()
}

/// Marks the sources that have no item as idle.
fn stop_waiting(sources: &mut [Source]) {
    for source in sources {
        if source.head.is_none() {
            source.idle = true;
        }
    }
}

/// Waits until a source that has no item receives one or ends.
async fn wait_for_any(sources: &mut [Source]) {
    poll_fn(|context| {
        // Poll every source, so that each one registers the waker.
        let mut has_changed = false;
        for source in sources.iter_mut() {
            has_changed |= source.poll(context);
        }

        if has_changed {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::super::LogLine;
    use super::*;
    use peer_model::ids::TaskId;

    fn line(at_ns: u64) -> LogItem {
        LogItem::Line(LogLine {
            task: TaskId::from_u128(1),
            stderr: false,
            at_ns,
            text: Vec::new(),
        })
    }

    fn spawn_merge(sources: Vec<LogStream>) -> (mpsc::UnboundedSender<LogStream>, LogStream) {
        let (new_streams, receiver) = mpsc::unbounded_channel();
        let (out, merged) = mpsc::channel(4);
        tokio::spawn(merge(sources, receiver, out, Patience::for_nodes(true)));
        (new_streams, merged)
    }

    async fn next(merged: &mut LogStream) -> Option<u64> {
        merged.recv().await.map(|item| timestamp(&item))
    }

    #[tokio::test(start_paused = true)]
    async fn finished_streams_merge_in_time_order() {
        let mut sources = Vec::new();
        for times in [[1, 4, 9], [2, 3, 10], [5, 6, 7]] {
            let (send, stream) = mpsc::channel(8);
            for time in times {
                send.send(line(time)).await.unwrap();
            }
            sources.push(stream);
        }
        let (new_streams, mut merged) = spawn_merge(sources);
        drop(new_streams);
        for expected in [1, 2, 3, 4, 5, 6, 7, 9, 10] {
            assert_eq!(next(&mut merged).await, Some(expected));
        }
        assert_eq!(next(&mut merged).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_stream_delays_others_only_once() {
        let (silent, stream) = mpsc::channel(8);
        let (busy, other) = mpsc::channel(8);
        let (_new_streams, mut merged) = spawn_merge(vec![stream, other]);
        let began = tokio::time::Instant::now();
        for time in 1..50 {
            busy.send(line(time)).await.unwrap();
            assert_eq!(next(&mut merged).await, Some(time));
        }
        assert!(
            began.elapsed() <= Duration::from_secs(2),
            "{:?}",
            began.elapsed()
        );
        // The idle stream is merged again as soon as it produces a line.
        silent.send(line(1)).await.unwrap();
        assert_eq!(next(&mut merged).await, Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn late_stream_is_merged() {
        let (first, stream) = mpsc::channel(8);
        let (new_streams, mut merged) = spawn_merge(vec![stream]);
        first.send(line(5)).await.unwrap();
        assert_eq!(next(&mut merged).await, Some(5));
        let (second, stream) = mpsc::channel(8);
        new_streams.send(stream).unwrap();
        second.send(line(3)).await.unwrap();
        assert_eq!(next(&mut merged).await, Some(3));
        drop((first, second, new_streams));
        assert_eq!(next(&mut merged).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn merge_ends_when_receiver_is_dropped() {
        let (first, stream) = mpsc::channel(8);
        let (_new_streams, merged) = spawn_merge(vec![stream]);
        drop(merged);
        tokio::time::timeout(Duration::from_secs(5), first.closed())
            .await
            .expect("the source is closed");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_search_keeps_lines_in_order() {
        let line_at = |at_ns| {
            LogItem::Line(crate::logs::LogLine {
                task: peer_model::ids::TaskId::from_u128(1),
                stderr: false,
                at_ns,
                text: Vec::new(),
            })
        };
        let (fast, fast_stream) = mpsc::channel(1);
        let (slow, slow_stream) = mpsc::channel(1);
        let (out, mut merged) = mpsc::channel(2);
        let (_, no_new_streams) = mpsc::unbounded_channel();
        let streams = vec![fast_stream, slow_stream];
        tokio::spawn(merge(
            streams,
            no_new_streams,
            out,
            Patience::for_nodes(false),
        ));

        fast.send(line_at(2)).await.unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;
        slow.send(line_at(1)).await.unwrap();

        assert_eq!(merged.recv().await, Some(line_at(1)));
    }
}
