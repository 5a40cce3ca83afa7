//! Layout and rendering of `peer top`.
//!
//! The screen shows all sections stacked, or only the selected one. Colour never carries
//! information that the text lacks.

use super::model::{ClusterView, Row, RowHealth, Section};
use jiff::Timestamp;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Cell, Paragraph, Row as TableRow, Table};

/// Space between columns, in characters.
const COLUMN_GAP: u16 = 2;
/// Maximum width of every column except the last.
const MAX_COLUMN_WIDTH: u16 = 40;
/// Minimum width of the last column.
const MIN_LAST_COLUMN_WIDTH: u16 = 4;
const KEY_HELP: &str =
    " q quit   Tab section   Enter full screen   Esc back   ↑ ↓ PgUp PgDn scroll";

/// A navigation action triggered by a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Select the next section.
    Next,
    /// Select the previous section.
    Previous,
    /// Toggle full screen for the selected section.
    ToggleFullScreen,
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
pub struct UiState {
    selected: usize,
    full_screen: bool,
    /// Scroll offset of each section, in rows.
    scroll_offsets: [usize; 5],
    /// Number of rows that fit in the selected section when it was last drawn.
    page_rows: usize,
    colours: bool,
}

impl UiState {
    /// Enables or disables colours.
    pub fn with_colours(mut self, colours: bool) -> Self {
        self.colours = colours;
        self
    }

    /// Applies a navigation action.
    pub fn apply(&mut self, action: Action) {
        let section_count = self.scroll_offsets.len();
        match action {
            Action::Next => self.selected = (self.selected + 1) % section_count,
            Action::Previous => self.selected = (self.selected + section_count - 1) % section_count,
            Action::ToggleFullScreen => self.full_screen = !self.full_screen,
            Action::Back => self.full_screen = false,
            Action::Up => self.scroll(|offset, _| offset.saturating_sub(1)),
            Action::Down => self.scroll(|offset, _| offset.saturating_add(1)),
            Action::PageUp => self.scroll(|offset, page_rows| offset.saturating_sub(page_rows)),
            Action::PageDown => self.scroll(|offset, page_rows| offset.saturating_add(page_rows)),
            Action::Home => self.scroll(|_, _| 0),
        }
    }

    fn scroll(&mut self, new_offset: impl Fn(usize, usize) -> usize) {
        let page_rows = self.page_rows.max(1);
        if let Some(offset) = self.scroll_offsets.get_mut(self.selected) {
            *offset = new_offset(*offset, page_rows);
        }
    }

    fn style(&self, health: RowHealth) -> Style {
        match health {
            RowHealth::Inactive => Style::new().add_modifier(Modifier::DIM),
            _ if !self.colours => Style::new(),
            RowHealth::Healthy => Style::new().fg(Color::Green),
            RowHealth::InProgress => Style::new().fg(Color::Yellow),
            RowHealth::Failed => Style::new().fg(Color::Red),
        }
    }
}

/// Draws one frame, and clamps the scroll offsets in `state` to the content.
pub fn draw(frame: &mut Frame, view: &ClusterView, state: &mut UiState, now: Timestamp) {
    let (heading, warnings) = view.heading();
    let sections = view.sections(now);
    let header_height = u16::try_from(1 + warnings.len().min(3)).unwrap_or(4);
    let areas = Layout::vertical([
        Constraint::Length(header_height),
        Constraint::Min(0),
        Constraint::Length(1),
    ]);
    let [top, middle, bottom] = areas.areas(frame.area());
    let mut lines = vec![Line::from(Span::styled(
        format!(" {heading}"),
        Style::new().add_modifier(Modifier::BOLD),
    ))];
    let warning_style = state.style(RowHealth::Failed).add_modifier(Modifier::BOLD);
    lines.extend(
        warnings
            .iter()
            .map(|warning| Line::from(Span::styled(format!(" ! {warning}"), warning_style))),
    );
    frame.render_widget(Paragraph::new(lines), top);
    frame.render_widget(
        Paragraph::new(Span::styled(
            KEY_HELP,
            Style::new().add_modifier(Modifier::REVERSED),
        )),
        bottom,
    );
    if state.full_screen {
        if let Some(section) = sections.get(state.selected) {
            draw_section(frame, section, middle, state.selected, state);
        }
        return;
    }
    let areas = split(&sections, state.selected, middle);
    for (index, (section, area)) in sections.iter().zip(areas).enumerate() {
        draw_section(frame, section, area, index, state);
    }
}

/// Divides the area between the sections.
///
/// If they do not all fit, the tallest section shrinks first. The selected section keeps up to half
/// of the area until all others are reduced to their title.
fn split(sections: &[Section], selected: usize, area: Rect) -> Vec<Rect> {
    // Three extra lines: the title, the header and a blank separator.
    let mut heights: Vec<u16> = sections
        .iter()
        .map(|section| {
            u16::try_from(section.rows.len().max(1))
                .unwrap_or(u16::MAX)
                .saturating_add(3)
        })
        .collect();
    let total = |heights: &[u16]| heights.iter().map(|height| u32::from(*height)).sum::<u32>();
    while total(&heights) > u32::from(area.height) {
        let can_shrink = |(index, height): &(usize, &mut u16)| {
            **height
                > if *index == selected {
                    area.height / 2
                } else {
                    1
                }
        };
        let tallest = heights
            .iter_mut()
            .enumerate()
            .filter(can_shrink)
            .max_by_key(|(_, height)| **height);
        match tallest {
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
            let rect = Rect {
                x: area.x,
                y,
                width: area.width,
                height,
            };
            y += height;
            rect
        })
        .collect()
}

fn draw_section(
    frame: &mut Frame,
    section: &Section,
    area: Rect,
    index: usize,
    state: &mut UiState,
) {
    if area.height == 0 {
        return;
    }
    let selected = index == state.selected;
    let visible_rows =
        usize::from(
            area.height
                .saturating_sub(if state.full_screen { 2 } else { 3 }),
        );
    let max_offset = section.rows.len().saturating_sub(visible_rows);
    let first_row = state
        .scroll_offsets
        .get(index)
        .copied()
        .unwrap_or_default()
        .min(max_offset);
    if let Some(offset) = state.scroll_offsets.get_mut(index) {
        *offset = first_row;
    }
    if selected {
        state.page_rows = visible_rows;
    }
    let rows_in_view = section.rows.iter().skip(first_row).take(visible_rows);
    let hidden = section.rows.len().saturating_sub(visible_rows);
    let mark = if selected { ">" } else { " " };
    let title = match hidden {
        _ if visible_rows == 0 => format!("{mark}{}: {}", section.title, section.rows.len()),
        0 => format!("{mark}{}", section.title),
        _ => format!(
            "{mark}{} {} to {} of {}",
            section.title,
            first_row + 1,
            first_row + visible_rows.min(section.rows.len()),
            section.rows.len()
        ),
    };
    let weight = if selected {
        Modifier::BOLD | Modifier::UNDERLINED
    } else {
        Modifier::BOLD
    };
    let block = Block::new().title(Span::styled(title, Style::new().add_modifier(weight)));
    if visible_rows == 0 && !section.rows.is_empty() {
        frame.render_widget(block, area);
        return;
    }
    if section.rows.is_empty() {
        let text = Span::styled(
            format!("  {}", section.empty_text),
            Style::new().add_modifier(Modifier::DIM),
        );
        frame.render_widget(Paragraph::new(text).block(block), area);
        return;
    }
    let columns = columns(section, area.width);
    let cells = |texts: &mut dyn Iterator<Item = String>| {
        let indented = texts
            .enumerate()
            .map(|(n, text)| Cell::from(if n == 0 { format!("  {text}") } else { text }));
        TableRow::new(indented.collect::<Vec<_>>())
    };
    let rows = rows_in_view.map(|row| {
        let mut texts = columns
            .iter()
            .map(|(column, _)| row.cells.get(*column).cloned().unwrap_or_default());
        cells(&mut texts).style(state.style(row.health))
    });
    let header = cells(
        &mut columns
            .iter()
            .map(|(column, _)| section.header[*column].to_owned()),
    );
    let widths = columns.iter().map(|(_, width)| *width);
    let table = Table::new(rows, widths)
        .header(header.style(Style::new().add_modifier(Modifier::DIM)))
        .column_spacing(COLUMN_GAP)
        .block(block);
    frame.render_widget(table, area);
}

/// Returns the index and width of each column to show. A column is as wide as its content, and the
/// last one takes the remaining space.
fn columns(section: &Section, available_width: u16) -> Vec<(usize, Constraint)> {
    let width = |(column, name): (usize, &&str)| {
        let cell = |row: &Row| row.cells.get(column).map_or(0, |cell| cell.chars().count());
        let widest = section
            .rows
            .iter()
            .map(cell)
            .chain([name.chars().count()])
            .max()
            .unwrap_or(0);
        let indent = if column == 0 { 2 } else { 0 };
        (
            column,
            u16::try_from(widest + indent)
                .unwrap_or(MAX_COLUMN_WIDTH)
                .min(MAX_COLUMN_WIDTH),
        )
    };
    let mut columns: Vec<(usize, u16)> = section.header.iter().enumerate().map(width).collect();
    for optional_column in section.optional_columns {
        // The last column may be truncated, because other commands show its full text.
        let all_but_last = columns
            .iter()
            .rev()
            .skip(1)
            .map(|(_, width)| u32::from(width + COLUMN_GAP))
            .sum::<u32>();
        if all_but_last + u32::from(MIN_LAST_COLUMN_WIDTH) <= u32::from(available_width) {
            break;
        }
        columns.retain(|(column, _)| section.header[*column] != *optional_column);
    }
    let last = columns.len().saturating_sub(1);
    let columns = columns.into_iter().enumerate();
    columns
        .map(|(n, (column, width))| {
            (
                column,
                if n == last {
                    Constraint::Min(MIN_LAST_COLUMN_WIDTH)
                } else {
                    Constraint::Length(width)
                },
            )
        })
        .collect()
}
