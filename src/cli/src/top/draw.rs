//! Layout and rendering of `peer top`.
//!
//! The screen shows all sections stacked, or only the selected one. Colour never carries
//! information that the text lacks.

use super::model::{Mood, Part, Picture, Row};
use jiff::Timestamp;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Cell, Paragraph, Row as TableRow, Table};

/// Space between columns, in characters.
const GAP: u16 = 2;
/// Maximum width of every column except the last.
const MAX_COLUMN: u16 = 40;
/// Minimum width of the last column.
const MIN_LAST: u16 = 4;
const KEYS: &str = " q quit   Tab section   Enter full screen   Esc back   ↑ ↓ PgUp PgDn scroll";

/// A navigation action triggered by a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Press {
    /// Select the next section.
    Next,
    /// Select the previous section.
    Previous,
    /// Toggle full screen for the selected section.
    Whole,
    /// Leave full screen.
    Back,
    /// Scroll up one row.
    Up,
    /// Scroll down one row.
    Down,
    /// Scroll up one page.
    PageUp,
    /// Scroll down one page.
    PageDown,
    /// Scroll to the first row.
    Home,
}

/// The selection and scroll positions.
#[derive(Default)]
pub struct State {
    chosen: usize,
    whole: bool,
    /// Scroll offset of each section, in rows.
    scrolled: [usize; 5],
    /// Number of rows that fit in the selected section when it was last drawn.
    page: usize,
    colours: bool,
}

impl State {
    /// Enables or disables colours.
    pub fn with_colours(mut self, colours: bool) -> Self {
        self.colours = colours;
        self
    }

    /// Applies a navigation action.
    pub fn press(&mut self, key: Press) {
        let parts = self.scrolled.len();
        match key {
            Press::Next => self.chosen = (self.chosen + 1) % parts,
            Press::Previous => self.chosen = (self.chosen + parts - 1) % parts,
            Press::Whole => self.whole = !self.whole,
            Press::Back => self.whole = false,
            Press::Up => self.scroll(|at, _| at.saturating_sub(1)),
            Press::Down => self.scroll(|at, _| at.saturating_add(1)),
            Press::PageUp => self.scroll(|at, page| at.saturating_sub(page)),
            Press::PageDown => self.scroll(|at, page| at.saturating_add(page)),
            Press::Home => self.scroll(|_, _| 0),
        }
    }

    fn scroll(&mut self, to: impl Fn(usize, usize) -> usize) {
        let page = self.page.max(1);
        if let Some(at) = self.scrolled.get_mut(self.chosen) {
            *at = to(*at, page);
        }
    }

    fn style(&self, mood: Mood) -> Style {
        match mood {
            Mood::Past => Style::new().add_modifier(Modifier::DIM),
            _ if !self.colours => Style::new(),
            Mood::Good => Style::new().fg(Color::Green),
            Mood::Moving => Style::new().fg(Color::Yellow),
            Mood::Bad => Style::new().fg(Color::Red),
        }
    }
}

/// Draws one frame, and clamps the scroll offsets in `state` to the content.
pub fn draw(frame: &mut Frame, picture: &Picture, state: &mut State, now: Timestamp) {
    let (heading, troubles) = picture.heading();
    let parts = picture.parts(now);
    let head = u16::try_from(1 + troubles.len().min(3)).unwrap_or(4);
    let areas = Layout::vertical([Constraint::Length(head), Constraint::Min(0), Constraint::Length(1)]);
    let [top, middle, bottom] = areas.areas(frame.area());
    let mut lines = vec![Line::from(Span::styled(format!(" {heading}"), Style::new().add_modifier(Modifier::BOLD)))];
    let bad = state.style(Mood::Bad).add_modifier(Modifier::BOLD);
    lines.extend(troubles.iter().map(|trouble| Line::from(Span::styled(format!(" ! {trouble}"), bad))));
    frame.render_widget(Paragraph::new(lines), top);
    frame.render_widget(Paragraph::new(Span::styled(KEYS, Style::new().add_modifier(Modifier::REVERSED))), bottom);
    if state.whole {
        if let Some(part) = parts.get(state.chosen) {
            draw_part(frame, part, middle, state.chosen, state);
        }
        return;
    }
    let areas = split(&parts, state.chosen, middle);
    for (index, (part, area)) in parts.iter().zip(areas).enumerate() {
        draw_part(frame, part, area, index, state);
    }
}

/// Divides the area between the sections.
///
/// If they do not all fit, the tallest section shrinks first. The selected section keeps up to half
/// of the area until all others are reduced to their title.
fn split(parts: &[Part], chosen: usize, area: Rect) -> Vec<Rect> {
    // Three extra lines: the title, the header and a blank separator.
    let mut heights: Vec<u16> =
        parts.iter().map(|part| u16::try_from(part.rows.len().max(1)).unwrap_or(u16::MAX).saturating_add(3)).collect();
    let total = |heights: &[u16]| heights.iter().map(|height| u32::from(*height)).sum::<u32>();
    while total(&heights) > u32::from(area.height) {
        let gives_way =
            |(index, height): &(usize, &mut u16)| **height > if *index == chosen { area.height / 2 } else { 1 };
        let longest = heights.iter_mut().enumerate().filter(gives_way).max_by_key(|(_, height)| **height);
        match longest {
            Some((_, height)) => *height -= 1,
            None => match heights.iter_mut().max().filter(|height| **height > 0) {
                Some(height) => *height -= 1,
                None => break,
            },
        }
    }
    let mut y = area.y;
    heights
        .into_iter()
        .map(|height| {
            let part = Rect { x: area.x, y, width: area.width, height };
            y += height;
            part
        })
        .collect()
}

fn draw_part(frame: &mut Frame, part: &Part, area: Rect, index: usize, state: &mut State) {
    if area.height == 0 {
        return;
    }
    let chosen = index == state.chosen;
    let fitting = usize::from(area.height.saturating_sub(if state.whole { 2 } else { 3 }));
    let last = part.rows.len().saturating_sub(fitting);
    let from = state.scrolled.get(index).copied().unwrap_or_default().min(last);
    if let Some(at) = state.scrolled.get_mut(index) {
        *at = from;
    }
    if chosen {
        state.page = fitting;
    }
    let shown = part.rows.iter().skip(from).take(fitting);
    let hidden = part.rows.len().saturating_sub(fitting);
    let mark = if chosen { ">" } else { " " };
    let title = match hidden {
        _ if fitting == 0 => format!("{mark}{}: {}", part.title, part.rows.len()),
        0 => format!("{mark}{}", part.title),
        _ => format!(
            "{mark}{} {} to {} of {}",
            part.title,
            from + 1,
            from + fitting.min(part.rows.len()),
            part.rows.len()
        ),
    };
    let weight = if chosen { Modifier::BOLD | Modifier::UNDERLINED } else { Modifier::BOLD };
    let block = Block::new().title(Span::styled(title, Style::new().add_modifier(weight)));
    if fitting == 0 && !part.rows.is_empty() {
        frame.render_widget(block, area);
        return;
    }
    if part.rows.is_empty() {
        let text = Span::styled(format!("  {}", part.empty), Style::new().add_modifier(Modifier::DIM));
        frame.render_widget(Paragraph::new(text).block(block), area);
        return;
    }
    let columns = columns(part, area.width);
    let cells = |texts: &mut dyn Iterator<Item = String>| {
        let indented = texts.enumerate().map(|(n, text)| Cell::from(if n == 0 { format!("  {text}") } else { text }));
        TableRow::new(indented.collect::<Vec<_>>())
    };
    let rows = shown.map(|row| {
        let mut texts = columns.iter().map(|(column, _)| row.cells.get(*column).cloned().unwrap_or_default());
        cells(&mut texts).style(state.style(row.mood))
    });
    let header = cells(&mut columns.iter().map(|(column, _)| part.header[*column].to_owned()));
    let widths = columns.iter().map(|(_, width)| *width);
    let table = Table::new(rows, widths)
        .header(header.style(Style::new().add_modifier(Modifier::DIM)))
        .column_spacing(GAP)
        .block(block);
    frame.render_widget(table, area);
}

/// Returns the index and width of each column to show. A column is as wide as its content, and the
/// last one takes the remaining space.
fn columns(part: &Part, room: u16) -> Vec<(usize, Constraint)> {
    let width = |(column, name): (usize, &&str)| {
        let cell = |row: &Row| row.cells.get(column).map_or(0, |cell| cell.chars().count());
        let widest = part.rows.iter().map(cell).chain([name.chars().count()]).max().unwrap_or(0);
        let indent = if column == 0 { 2 } else { 0 };
        (column, u16::try_from(widest + indent).unwrap_or(MAX_COLUMN).min(MAX_COLUMN))
    };
    let mut columns: Vec<(usize, u16)> = part.header.iter().enumerate().map(width).collect();
    for spare in part.spare {
        // The last column may be truncated, because other commands show its full text.
        let all_but_last = columns.iter().rev().skip(1).map(|(_, width)| u32::from(width + GAP)).sum::<u32>();
        if all_but_last + u32::from(MIN_LAST) <= u32::from(room) {
            break;
        }
        columns.retain(|(column, _)| part.header[*column] != *spare);
    }
    let last = columns.len().saturating_sub(1);
    let columns = columns.into_iter().enumerate();
    columns
        .map(|(n, (column, width))| {
            (column, if n == last { Constraint::Min(MIN_LAST) } else { Constraint::Length(width) })
        })
        .collect()
}
