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

const STYLE: &str = "body{margin:0;font:12px system-ui,sans-serif;background:#fff;color:#222}\
h1{font-size:16px;margin:12px 16px 2px}p{margin:2px 16px 6px;max-width:110ch}.bad{color:#b00020;font-weight:600}\
svg text{font:11px system-ui,sans-serif}.head{position:sticky;top:0;background:#fffffff0;border-bottom:1px solid #ccc}\
.grid{stroke:#eee}.life{stroke:#333;stroke-width:1.5}.off{stroke:#bbb;stroke-dasharray:2 4}.dot{fill:#555}.warn{fill:#c60}\
.sent{stroke:#36c;stroke-width:.8;opacity:.55}.fault{fill:#f6c453;opacity:.22}.all{fill:#b48ead;opacity:.13}\
.here{stroke:#b00020;stroke-width:2}:is(rect,circle,line):hover{stroke:#000;opacity:1}";

fn y(at: u64) -> f64 {
    TOP_MARGIN + at as f64 / 1e6 * PIXELS_PER_SECOND
}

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
    let hash = label
        .bytes()
        .fold(7u32, |h, b| h.wrapping_mul(131).wrapping_add(u32::from(b)));
    format!("hsl({} 62% {lightness}%)", hash.wrapping_mul(137) % 360)
}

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
    let end = trace
        .lines
        .iter()
        .map(|l| l.at)
        .chain(trace.marks.iter().map(|(at, _)| *at))
        .max()
        .unwrap_or(0);
    let nodes_in_lines = trace.lines.iter().filter_map(|l| l.node);
    let nodes_in_marks = trace.marks.iter().filter_map(|(_, m)| {
        if let TimelineEvent::AgentRunning(n, _) = m {
            Some(*n)
        } else {
            None
        }
    });
    let nodes = nodes_in_lines
        .chain(nodes_in_marks)
        .max()
        .map_or(1, |n| n + 1);
    let (width, height) = (LEFT_MARGIN + COLUMN_WIDTH * nodes as f64, y(end) + 30.0);
    write!(
        out,
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{}</title>",
        escaped(title)
    )?;
    write!(out, "<style>{STYLE}</style><h1>{}</h1>", escaped(title))?;
    write!(
        out,
        "<p{}>{}</p>",
        if failed { " class=\"bad\"" } else { "" },
        escaped(summary)
    )?;
    write!(
        out,
        "<p>Time runs downwards, in seconds. Solid line: the agent is running; dashed: it is stopped. Left of the line: \
         the lease, coloured by term. Right of it: containers, coloured by image. Yellow: a fault on this node; purple: \
         a fault on all nodes. Dots: log lines (orange: warnings). Blue: election and leave messages. Hover for details.</p>"
    )?;
    write!(out, "<svg class=\"head\" width=\"{width}\" height=\"24\">")?;
    for node in 0..nodes {
        write!(
            out,
            "<text x=\"{}\" y=\"16\" font-weight=\"600\">n{node}</text>",
            x(node) - 6.0
        )?;
    }
    write!(out, "</svg><br><svg width=\"{width}\" height=\"{height}\">")?;
    for second in (0..=end / 1_000_000).step_by(10) {
        let at = y(second * 1_000_000);
        write!(
            out,
            "<line class=\"grid\" x1=\"{LEFT_MARGIN}\" x2=\"{width}\" y1=\"{at}\" y2=\"{at}\"/>"
        )?;
        write!(out, "<text x=\"8\" y=\"{}\">{second} s</text>", at + 4.0)?;
    }
    draw_faults(out, trace, width)?;
    draw_periods(out, trace, nodes, end)?;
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
                "<line class=\"sent\" x1=\"{}\" y1=\"{}\" x2=\"{}\" y2=\"{}\"><title>{} n{from} to n{to}, {:.3} s</title></line>",
                x(*from),
                y(*at),
                x(*to),
                y(*arrives),
                label,
                *at as f64 / 1e6
            )?;
        }
    }
    draw_log_lines(out, trace, width)?;
    write!(out, "</svg></html>")
}

fn bar(out: &mut String, bar: &Bar<'_>) -> fmt::Result {
    let height = (y(bar.until) - y(bar.at)).max(1.5);
    write!(
        out,
        "<rect x=\"{}\" y=\"{}\" width=\"{}\" height=\"{height:.1}\" {}><title>{} ({:.3} to {:.3} s)</title></rect>",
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

/// Draws the periods in which agents ran, leases were held and containers ran.
fn draw_periods(out: &mut String, trace: &Trace, nodes: usize, end: u64) -> fmt::Result {
    let mut agents: BTreeMap<usize, (u64, bool)> = (0..nodes).map(|n| (n, (0, false))).collect();
    let mut leases: BTreeMap<usize, (u64, u64)> = BTreeMap::new();
    let mut running: BTreeMap<(usize, String), (u64, String, usize)> = BTreeMap::new();
    let line = |out: &mut String, node: usize, from: u64, until: u64, is_running: bool| {
        let (class, x) = (if is_running { "life" } else { "off" }, x(node));
        write!(
            out,
            "<line class=\"{class}\" x1=\"{x}\" x2=\"{x}\" y1=\"{}\" y2=\"{}\"/>",
            y(from),
            y(until)
        )
    };
    let lease = |out: &mut String, node: usize, from: u64, until: u64, term: u64| {
        let tooltip = format!("n{node} holds the lease, term {term}");
        let style = format!("fill=\"{}\"", colour(&format!("term {term}"), 45));
        bar(
            out,
            &Bar {
                at: from,
                until,
                x: x(node) - 16.0,
                width: 10.0,
                style: &style,
                tooltip: &tooltip,
            },
        )
    };
    let container = |out: &mut String,
                     node: usize,
                     name: &str,
                     until: u64,
                     (from, image, lane): (u64, String, usize)| {
        let tooltip = format!("{name}: {image}");
        let style = format!("fill=\"{}\"", colour(&image, 62));
        let x = x(node) + 10.0 + lane as f64 * CONTAINER_WIDTH;
        bar(
            out,
            &Bar {
                at: from,
                until,
                x,
                width: CONTAINER_WIDTH - 1.5,
                style: &style,
                tooltip: &tooltip,
            },
        )
    };
    for (at, mark) in &trace.marks {
        match mark {
            TimelineEvent::AgentRunning(node, is_running) => {
                if let Some((from, was_running)) = agents.insert(*node, (*at, *is_running)) {
                    line(out, *node, from, *at, was_running)?;
                }
            }
            TimelineEvent::Lease(node, term) => {
                if let Some((from, term)) = leases.remove(node) {
                    lease(out, *node, from, *at, term)?;
                }
                if let Some(term) = term {
                    leases.insert(*node, (*at, *term));
                }
            }
            TimelineEvent::Container {
                node,
                task,
                image,
                running: is_running,
            } => {
                let key = (*node, task.clone());
                if let Some(began) = running.remove(&key) {
                    container(out, *node, task, *at, began)?;
                }
                if *is_running {
                    let taken: Vec<usize> = running
                        .iter()
                        .filter(|((n, _), _)| n == node)
                        .map(|(_, (_, _, lane))| *lane)
                        .collect();
                    let lane = (0..).find(|lane| !taken.contains(lane)).unwrap_or(0);
                    running.insert(key, (*at, image.clone(), lane));
                }
            }
            TimelineEvent::Sent { .. } | TimelineEvent::Fault { .. } => {}
        }
    }
    for (node, (from, is_running)) in agents {
        line(out, node, from, end, is_running)?;
    }
    for (node, (from, term)) in leases {
        lease(out, node, from, end, term)?;
    }
    for ((node, task), began) in running {
        container(out, node, &task, end, began)?;
    }
    Ok(())
}

fn draw_log_lines(out: &mut String, trace: &Trace, width: f64) -> fmt::Result {
    for line in &trace.lines {
        let (at, secs, text) = (y(line.at), line.at as f64 / 1e6, escaped(&line.text));
        match line.node {
            Some(node) => {
                let class = if line.text.starts_with("warning") {
                    "dot warn"
                } else {
                    "dot"
                };
                write!(
                    out,
                    "<circle class=\"{class}\" cx=\"{}\" cy=\"{at}\" r=\"2.6\"><title>{secs:.3} s n{node}: {text}</title></circle>",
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
                    "<line class=\"{class}\" x1=\"{LEFT_MARGIN}\" x2=\"{width}\" y1=\"{at}\" y2=\"{at}\"><title>{secs:.3} s {text}</title></line>\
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
