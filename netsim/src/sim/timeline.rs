//! Renders a run as a timeline in a self-contained HTML file.
//!
//! Time runs downwards, and each node has a column. A column shows when the agent was running, its
//! leases (coloured by term), its containers (coloured by image), its faults and its log lines.
//! Lines between columns are election and leave messages. Every element has a tooltip.

use super::trace::{TimelineEvent, Trace};
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

const LEFT_MARGIN: f64 = 70.0;
const TOP_MARGIN: f64 = 46.0;
const COLUMN_WIDTH: f64 = 190.0;
/// Vertical scale of the timeline.
const PIXELS_PER_SECOND: f64 = 9.0;
const CONTAINER_WIDTH: f64 = 7.0;

const STYLE: &str = "\
    body{margin:0;font:12px system-ui,sans-serif;background:#fff;color:#222}\
    h1{font-size:16px;margin:12px 16px 2px}\
    p{margin:2px 16px 6px;max-width:110ch}\
    .bad{color:#b00020;font-weight:600}\
    svg text{font:11px system-ui,sans-serif}\
    .head{position:sticky;top:0;background:#fffffff0;border-bottom:1px solid #ccc}\
    .grid{stroke:#eee}\
    .life{stroke:#333;stroke-width:1.5}\
    .off{stroke:#bbb;stroke-dasharray:2 4}\
    .dot{fill:#555}\
    .warn{fill:#c60}\
    .sent{stroke:#36c;stroke-width:.8;opacity:.55}\
    .fault{fill:#f6c453;opacity:.22}\
    .all{fill:#b48ead;opacity:.13}\
    .here{stroke:#b00020;stroke-width:2}\
    :is(rect,circle,line):hover{stroke:#000;opacity:1}";

const LEGEND: &str = "\
    Time runs downwards, in seconds. \
    Solid line: the agent is running; dashed: it is stopped. \
    Left of the line: the lease, coloured by term. \
    Right of it: containers, coloured by image. \
    Yellow: a fault on this node; purple: a fault on all nodes. \
    Dots: log lines (orange: warnings). \
    Blue: election and leave messages. \
    Hover for details.";

/// Returns the vertical position of a true time.
fn y(at: u64) -> f64 {
    TOP_MARGIN + at as f64 / 1e6 * PIXELS_PER_SECOND
}

/// Returns the horizontal position of a node's line.
fn x(node: usize) -> f64 {
    LEFT_MARGIN + COLUMN_WIDTH * node as f64 + 40.0
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

/// Returns a stable colour for a label. Similar labels get clearly different hues.
fn colour(label: &str, lightness: u32) -> String {
    let hash = label.bytes().fold(7u32, |hash, byte| {
        hash.wrapping_mul(131).wrapping_add(u32::from(byte))
    });
    format!("hsl({} 62% {lightness}%)", hash.wrapping_mul(137) % 360)
}

/// A rectangle that covers the true times from `at` to `until`.
struct Bar<'a> {
    at: u64,
    until: u64,
    x: f64,
    width: f64,
    style: &'a str,
    tooltip: &'a str,
}

/// Returns the HTML page for a run. `summary` appears below the title, in red if `failed` is true.
pub fn render_html(trace: &Trace, title: &str, summary: &str, failed: bool) -> String {
    let mut page = String::new();
    // Writing to a `String` cannot fail.
    let _ = write_page(&mut page, trace, title, summary, failed);
    page
}

fn write_page(
    out: &mut String,
    trace: &Trace,
    title: &str,
    summary: &str,
    failed: bool,
) -> fmt::Result {
    let end = end_time(trace);
    let nodes = node_count(trace);
    let width = LEFT_MARGIN + COLUMN_WIDTH * nodes as f64;
    let height = y(end) + 30.0;

    let title = escaped(title);
    let summary_class = if failed { " class=\"bad\"" } else { "" };
    write!(
        out,
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{title}</title>"
    )?;
    write!(out, "<style>{STYLE}</style><h1>{title}</h1>")?;
    write!(out, "<p{summary_class}>{}</p>", escaped(summary))?;
    write!(out, "<p>{LEGEND}</p>")?;

    // The names of the nodes are a separate image, which stays at the top when the page scrolls.
    write!(out, "<svg class=\"head\" width=\"{width}\" height=\"24\">")?;
    for node in 0..nodes {
        write!(
            out,
            "<text x=\"{}\" y=\"16\" font-weight=\"600\">n{node}</text>",
            x(node) - 6.0
        )?;
    }

    write!(out, "</svg><br><svg width=\"{width}\" height=\"{height}\">")?;
    draw_grid(out, end, width)?;
    draw_faults(out, trace, width)?;
    draw_periods(out, trace, nodes, end)?;
    draw_messages(out, trace)?;
    draw_log_lines(out, trace, width)?;
    write!(out, "</svg></html>")
}

/// Returns the true time of the last log line or event.
fn end_time(trace: &Trace) -> u64 {
    let line_times = trace.lines.iter().map(|line| line.at);
    let mark_times = trace.marks.iter().map(|(at, _)| *at);
    line_times.chain(mark_times).max().unwrap_or(0)
}

/// Returns the number of columns.
fn node_count(trace: &Trace) -> usize {
    let nodes_in_lines = trace.lines.iter().filter_map(|line| line.node);
    let nodes_in_marks = trace.marks.iter().filter_map(|(_, mark)| match mark {
        TimelineEvent::AgentRunning(node, _) => Some(*node),
        _ => None,
    });

    let last_node = nodes_in_lines.chain(nodes_in_marks).max();
    last_node.map_or(1, |node| node + 1)
}

/// Draws a labelled horizontal line every ten seconds.
fn draw_grid(out: &mut String, end: u64, width: f64) -> fmt::Result {
    for second in (0..=end / 1_000_000).step_by(10) {
        let at = y(second * 1_000_000);
        write!(
            out,
            "<line class=\"grid\" x1=\"{LEFT_MARGIN}\" x2=\"{width}\" y1=\"{at}\" y2=\"{at}\"/>"
        )?;
        write!(out, "<text x=\"8\" y=\"{}\">{second} s</text>", at + 4.0)?;
    }

    Ok(())
}

fn draw_messages(out: &mut String, trace: &Trace) -> fmt::Result {
    for (at, mark) in &trace.marks {
        if let TimelineEvent::Sent {
            from,
            to,
            arrives,
            label,
        } = mark
        {
            write!(
                out,
                "<line class=\"sent\" x1=\"{}\" y1=\"{}\" x2=\"{}\" y2=\"{}\">\
                 <title>{} n{from} to n{to}, {:.3} s</title></line>",
                x(*from),
                y(*at),
                x(*to),
                y(*arrives),
                label,
                *at as f64 / 1e6
            )?;
        }
    }

    Ok(())
}

fn bar(out: &mut String, bar: &Bar<'_>) -> fmt::Result {
    let height = (y(bar.until) - y(bar.at)).max(1.5);
    write!(
        out,
        "<rect x=\"{}\" y=\"{}\" width=\"{}\" height=\"{height:.1}\" {}>\
         <title>{} ({:.3} to {:.3} s)</title></rect>",
        bar.x,
        y(bar.at),
        bar.width,
        bar.style,
        escaped(bar.tooltip),
        bar.at as f64 / 1e6,
        bar.until as f64 / 1e6
    )
}

fn draw_faults(out: &mut String, trace: &Trace, width: f64) -> fmt::Result {
    for (at, mark) in &trace.marks {
        let TimelineEvent::Fault {
            nodes,
            until,
            label,
        } = mark
        else {
            continue;
        };

        // A fault without nodes affects the whole cluster.
        if nodes.is_empty() {
            bar(
                out,
                &Bar {
                    at: *at,
                    until: *until,
                    x: LEFT_MARGIN,
                    width: width - LEFT_MARGIN,
                    style: "class=\"all\"",
                    tooltip: label,
                },
            )?;
        }

        for node in nodes {
            let x = x(*node) - 36.0;
            bar(
                out,
                &Bar {
                    at: *at,
                    until: *until,
                    x,
                    width: COLUMN_WIDTH - 12.0,
                    style: "class=\"fault\"",
                    tooltip: label,
                },
            )?;
        }
    }

    Ok(())
}

/// A period in which an agent is running or stopped.
struct AgentPeriod {
    from: u64,
    is_running: bool,
}

impl AgentPeriod {
    fn draw(&self, out: &mut String, node: usize, until: u64) -> fmt::Result {
        let class = if self.is_running { "life" } else { "off" };
        let x = x(node);
        write!(
            out,
            "<line class=\"{class}\" x1=\"{x}\" x2=\"{x}\" y1=\"{}\" y2=\"{}\"/>",
            y(self.from),
            y(until)
        )
    }
}

/// A period in which a node holds the lease.
struct LeasePeriod {
    from: u64,
    term: u64,
}

impl LeasePeriod {
    fn draw(&self, out: &mut String, node: usize, until: u64) -> fmt::Result {
        let term = self.term;
        let tooltip = format!("n{node} holds the lease, term {term}");
        let style = format!("fill=\"{}\"", colour(&format!("term {term}"), 45));

        let rectangle = Bar {
            at: self.from,
            until,
            x: x(node) - 16.0,
            width: 10.0,
            style: &style,
            tooltip: &tooltip,
        };
        bar(out, &rectangle)
    }
}

/// A period in which a container is running.
struct ContainerPeriod {
    from: u64,
    image: String,
    /// The position among the containers that run on the node at the same time.
    lane: usize,
}

impl ContainerPeriod {
    fn draw(&self, out: &mut String, node: usize, name: &str, until: u64) -> fmt::Result {
        let tooltip = format!("{name}: {}", self.image);
        let style = format!("fill=\"{}\"", colour(&self.image, 62));

        let rectangle = Bar {
            at: self.from,
            until,
            x: x(node) + 10.0 + self.lane as f64 * CONTAINER_WIDTH,
            width: CONTAINER_WIDTH - 1.5,
            style: &style,
            tooltip: &tooltip,
        };
        bar(out, &rectangle)
    }
}

/// The running containers by node and name.
type RunningContainers = BTreeMap<(usize, String), ContainerPeriod>;

/// Returns the first lane of a node that no running container occupies.
fn free_lane(containers: &RunningContainers, node: usize) -> usize {
    let taken: Vec<usize> = containers
        .iter()
        .filter(|((other, _), _)| *other == node)
        .map(|(_, period)| period.lane)
        .collect();
    (0..).find(|lane| !taken.contains(lane)).unwrap_or(0)
}

/// Draws the periods in which agents ran, leases were held and containers ran. Each period is drawn
/// when it ends.
fn draw_periods(out: &mut String, trace: &Trace, nodes: usize, end: u64) -> fmt::Result {
    let mut agents = BTreeMap::new();
    for node in 0..nodes {
        let stopped = AgentPeriod {
            from: 0,
            is_running: false,
        };
        agents.insert(node, stopped);
    }
    let mut leases: BTreeMap<usize, LeasePeriod> = BTreeMap::new();
    let mut containers = RunningContainers::new();

    for &(at, ref mark) in &trace.marks {
        match mark {
            &TimelineEvent::AgentRunning(node, is_running) => {
                let next = AgentPeriod {
                    from: at,
                    is_running,
                };
                if let Some(ended) = agents.insert(node, next) {
                    ended.draw(out, node, at)?;
                }
            }
            &TimelineEvent::Lease(node, term) => {
                if let Some(ended) = leases.remove(&node) {
                    ended.draw(out, node, at)?;
                }
                if let Some(term) = term {
                    leases.insert(node, LeasePeriod { from: at, term });
                }
            }
            TimelineEvent::Container {
                node,
                task,
                image,
                running,
            } => {
                let key = (*node, task.clone());
                if let Some(ended) = containers.remove(&key) {
                    ended.draw(out, *node, task, at)?;
                }
                if *running {
                    let period = ContainerPeriod {
                        from: at,
                        image: image.clone(),
                        lane: free_lane(&containers, *node),
                    };
                    containers.insert(key, period);
                }
            }
            TimelineEvent::Sent { .. } | TimelineEvent::Fault { .. } => {}
        }
    }

    // The remaining periods last until the end of the run.
    for (node, period) in agents {
        period.draw(out, node, end)?;
    }
    for (node, period) in leases {
        period.draw(out, node, end)?;
    }
    for ((node, task), period) in containers {
        period.draw(out, node, &task, end)?;
    }

    Ok(())
}

/// Draws a dot for each log line of a node, and a line for a violation and the end of the faults.
fn draw_log_lines(out: &mut String, trace: &Trace, width: f64) -> fmt::Result {
    for line in &trace.lines {
        let at = y(line.at);
        let secs = line.at as f64 / 1e6;
        let text = escaped(&line.text);

        match line.node {
            Some(node) => {
                let class = if line.text.starts_with("warning") {
                    "dot warn"
                } else {
                    "dot"
                };
                write!(
                    out,
                    "<circle class=\"{class}\" cx=\"{}\" cy=\"{at}\" r=\"2.6\">\
                     <title>{secs:.3} s n{node}: {text}</title></circle>",
                    x(node)
                )?;
            }
            None if line.text.starts_with("VIOLATION") || line.text.starts_with("FAULTS ENDED") => {
                let class = if line.text.starts_with("VIOLATION") {
                    "here"
                } else {
                    "off"
                };
                let short: String = line.text.chars().take(110).collect();
                write!(
                    out,
                    "<line class=\"{class}\" x1=\"{LEFT_MARGIN}\" x2=\"{width}\" \
                     y1=\"{at}\" y2=\"{at}\"><title>{secs:.3} s {text}</title></line>\
                     <text x=\"{}\" y=\"{}\">{}</text>",
                    LEFT_MARGIN + 4.0,
                    at - 4.0,
                    escaped(&short)
                )?;
            }
            None => {}
        }
    }

    Ok(())
}
