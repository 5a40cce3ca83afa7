//! `peer top`: a live terminal view of the cluster.
//!
//! The view refreshes periodically and after cluster events. With `--once` it is printed as plain
//! text.

mod draw;
mod model;
mod screen;

use super::client::{Client, with_query};
use super::console::Console;
use super::error::CliError;
use super::events::JsonLines;
use clap::Args;
use model::ClusterView;
use peer_api_types::{Event, Task};
use screen::{Input, Screen};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep_until};

const EXAMPLES: &str = "\
Examples:
  peer top
  peer top --once                         print once as plain text
  peer -H unix:///tmp/peer.sock top       show another agent's view";

/// Maximum time between refreshes. Some values, such as ages, change without an event.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between redraws during a burst of events.
const DRAW_INTERVAL: Duration = Duration::from_millis(50);
/// Delay between an event and the refresh, so that a burst of events causes only one refresh.
const REFRESH_DEBOUNCE: Duration = Duration::from_millis(150);
/// Delay before retrying a failed refresh.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How many seconds of past events to load at startup.
const EVENT_HISTORY_SECS: i64 = 15 * 60;

/// Display a live view of nodes, services, tasks and rollouts
///
/// Keys: Tab and Shift-Tab select a section, Enter toggles full screen, the arrow and Page keys
/// scroll, q quits.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct TopArgs {
    /// Print once as plain text and exit
    #[arg(long)]
    once: bool,
}

/// Runs `peer top`.
pub async fn top(args: &TopArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    if args.once {
        let view = fetch_view(client).await?;
        return console.print(&view.to_plain_text(console.now()));
    }
    if !console.is_terminal {
        return Err(CliError::new("standard output is not a terminal")
            .hint("for plain text, use: peer top --once"));
    }
    // Fetch before entering raw mode, so that a connection error is printed normally.
    let view = fetch_view(client).await?;
    let mut screen = Screen::enter()?;
    let result = watch(client, console, &mut screen, view).await;
    screen.restore();
    result
}

async fn fetch_view(client: &Client) -> Result<ClusterView, CliError> {
    let status = client.get("/peer/status").await?;
    let nodes = client.get("/nodes").await?;
    let services = client.get("/services?status=true").await?;
    let tasks = client.get("/tasks").await?;
    let up_to_date = r#"{"_up-to-date":{"true":true}}"#;
    let up_to_date: Vec<Task> = client
        .get(&with_query("/tasks", &[("filters", up_to_date)]))
        .await?;
    Ok(ClusterView::new(
        status,
        nodes,
        services,
        tasks,
        &up_to_date,
    ))
}

async fn open_event_stream(client: &Client, since: i64) -> Result<JsonLines, CliError> {
    let since = since.to_string();
    let parameters = [
        ("filters", r#"{"scope":{"swarm":true}}"#),
        ("since", since.as_str()),
    ];
    JsonLines::open(client, &with_query("/events", &parameters)).await
}

/// Fetches the current state. If `since` is set, also tries to open the event stream from that Unix
/// time.
async fn refresh(
    client: &Client,
    since: Option<i64>,
) -> Result<(ClusterView, Option<JsonLines>), CliError> {
    let view = fetch_view(client).await?;
    let events = match since {
        Some(since) => open_event_stream(client, since).await.ok(),
        None => None,
    };
    Ok((view, events))
}

async fn watch(
    client: &Client,
    console: &Console,
    screen: &mut Screen,
    mut view: ClusterView,
) -> Result<(), CliError> {
    let signal_error =
        |error: std::io::Error| CliError::new(format!("cannot listen for signals: {error}"));
    let mut sigterm = signal(SignalKind::terminate()).map_err(signal_error)?;
    let mut sighup = signal(SignalKind::hangup()).map_err(signal_error)?;
    let mut sigint = signal(SignalKind::interrupt()).map_err(signal_error)?;
    let mut events: Option<JsonLines> = None;
    let mut since = console.now().as_second() - EVENT_HISTORY_SECS;
    // The refresh is polled in the `select!` below, so that a hung agent does not block keyboard
    // input.
    let mut pending_refresh = None;
    let mut next_refresh = Instant::now();
    let mut state = draw::UiState::default();
    let mut next_draw = Instant::now();
    loop {
        let is_draw_due = Instant::now() >= next_draw;
        if is_draw_due {
            screen.draw(&view, &mut state, console.now())?;
            next_draw = Instant::now() + DRAW_INTERVAL;
        }
        tokio::select! {
            () = sleep_until(next_draw), if !is_draw_due => {}
            _ = sigterm.recv() => return Ok(()),
            _ = sighup.recv() => return Ok(()),
            _ = sigint.recv() => return Ok(()),
            input = screen.next_input() => match input {
                Some(Input::Quit) | None => return Ok(()),
                Some(Input::Resized) => next_draw = Instant::now(),
                Some(Input::Pressed(action)) => {
                    state.apply(action);
                    next_draw = Instant::now();
                }
            },
            event = next_event(&mut events) => match event {
                Some(event) => {
                    view.push_event(event);
                    next_refresh = next_refresh.min(Instant::now() + REFRESH_DEBOUNCE);
                }
                // The stream ended. The next successful refresh reopens it.
                None => {
                    events = None;
                    since = console.now().as_second();
                }
            },
            () = sleep_until(next_refresh), if pending_refresh.is_none() => {
                next_refresh = Instant::now() + REFRESH_INTERVAL;
                pending_refresh = Some(Box::pin(refresh(client, events.is_none().then_some(since))));
            }
            result = await_refresh(&mut pending_refresh) => {
                pending_refresh = None;
                match result {
                    Ok((mut new_view, new_events)) => {
                        events = events.or(new_events);
                        new_view.take_events_from(view);
                        view = new_view;
                    }
                    Err(error) => {
                        view.set_refresh_error(error.message());
                        next_refresh = Instant::now() + RETRY_INTERVAL;
                    }
                }
            }
        }
    }
}

async fn await_refresh<F: Future + Unpin>(pending_refresh: &mut Option<F>) -> F::Output {
    match pending_refresh {
        Some(pending_refresh) => pending_refresh.await,
        None => std::future::pending().await,
    }
}

async fn next_event(events: &mut Option<JsonLines>) -> Option<Event> {
    match events {
        Some(lines) => lines.next().await.ok().flatten(),
        None => std::future::pending().await,
    }
}
