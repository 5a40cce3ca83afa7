//! Progress display. On a terminal, the lines are redrawn in place. Otherwise each line is printed
//! whenever it changes.

use crate::console::Console;
use crate::error::CliError;

const NO_WRAP: &str = "\x1b[?7l";
const WRAP: &str = "\x1b[?7h";
const BAR_WIDTH: u64 = 50;
/// Id of the line that shows the overall progress.
pub const OVERALL_LINE: &str = "overall progress";
/// Id of the line that shows the step of a canary release.
pub const CANARY_LINE: &str = "canary";

/// An ordered set of progress lines. Each line has an id, which is printed as its prefix.
pub struct ProgressDisplay {
    quiet: bool,
    lines: Vec<Line>,
    /// Number of lines already drawn on the terminal.
    drawn: usize,
}

struct Line {
    id: String,
    text: String,
    bar: Option<(u64, u64)>,
    changed: bool,
}

impl ProgressDisplay {
    /// Creates an empty display. A `quiet` display tracks lines but prints nothing.
    pub fn new(quiet: bool) -> Self {
        Self {
            quiet,
            lines: Vec::new(),
            drawn: 0,
        }
    }

    /// Adds an empty line if `id` is new. Lines are shown in the order in which they were added.
    pub fn reserve(&mut self, id: &str) {
        if !self.lines.iter().any(|line| line.id == id) {
            self.lines.push(Line {
                id: id.to_owned(),
                text: String::new(),
                bar: None,
                changed: false,
            });
        }
    }

    /// Sets a line's text. `bar` is an optional progress bar, as (done, total).
    pub fn set(&mut self, id: &str, text: &str, bar: Option<(u64, u64)>) {
        self.reserve(id);
        if let Some(line) = self
            .lines
            .iter_mut()
            .find(|line| line.id == id && (line.text != text || line.bar != bar))
        {
            (line.text, line.bar, line.changed) = (text.to_owned(), bar, true);
        }
    }

    /// Joins the overall, canary, verify and rollback lines into one, for commands that wait for
    /// several services.
    pub fn summary(&self) -> String {
        let is_summary_line = |line: &&Line| {
            matches!(
                line.id.as_str(),
                OVERALL_LINE | CANARY_LINE | "verify" | "rollback"
            )
        };
        let text = |line: &Line| match line.id.as_str() {
            CANARY_LINE => format!("{CANARY_LINE} {}", line.text),
            _ => line.text.trim_end().to_owned(),
        };
        let texts = self
            .lines
            .iter()
            .filter(is_summary_line)
            .map(text)
            .filter(|text| !text.is_empty());
        texts.collect::<Vec<_>>().join("; ")
    }

    /// Prints the changes since the last call.
    pub fn draw(&mut self, console: &mut Console) -> Result<(), CliError> {
        if self.quiet || !self.lines.iter().any(|line| line.changed) {
            return Ok(());
        }
        let mut out = String::new();
        if console.is_terminal {
            if self.drawn > 0 {
                out.push_str(&format!("\x1b[{}A", self.drawn));
            }
            // Disable line wrapping. A wrapped line takes two rows, so the next redraw would not
            // move the cursor up far enough.
            out.push_str(NO_WRAP);
            self.lines
                .iter()
                .for_each(|line| out.push_str(&format!("\r\x1b[2K{}\n", line.render())));
            out.push_str(WRAP);
            self.drawn = self.lines.len();
        } else {
            let changed = self.lines.iter().filter(|line| line.changed);
            changed
                .for_each(|line| out.push_str(&format!("{}: {}\n", line.id, line.text.trim_end())));
        }
        self.lines.iter_mut().for_each(|line| line.changed = false);
        console.print(&out)
    }
}

impl Line {
    fn render(&self) -> String {
        let Some((done, total)) = self.bar else {
            return format!("{}: {} ", self.id, self.text);
        };
        let filled = (done * BAR_WIDTH / total.max(1)).min(BAR_WIDTH);
        let count = |n: u64| usize::try_from(n).unwrap_or_default();
        let (bar, rest) = (
            "=".repeat(count(filled)),
            " ".repeat(count(BAR_WIDTH - filled)),
        );
        format!("{}: {} [{bar}>{rest}] ", self.id, self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::console;

    #[test]
    fn terminal_is_redrawn_and_file_gets_only_changes() {
        for (terminal, expected) in [
            (
                false,
                "overall progress: 0 out of 2 tasks\noverall progress: 1 out of 2 tasks\n1/2: running\n",
            ),
            (
                true,
                "\x1b[?7l\r\x1b[2Koverall progress: 0 out of 2 tasks \n\r\x1b[2K1/2:  \n\x1b[?7h\
                 \x1b[2A\x1b[?7l\r\x1b[2Koverall progress: 1 out of 2 tasks \n\
                 \r\x1b[2K1/2: running   [==================================================>] \n\x1b[?7h",
            ),
        ] {
            let (mut console, out, _) = console(terminal);
            let mut display = ProgressDisplay::new(false);
            display.set("overall progress", "0 out of 2 tasks", None);
            display.reserve("1/2");
            display.draw(&mut console).unwrap();
            display.draw(&mut console).unwrap();
            display.set("overall progress", "1 out of 2 tasks", None);
            display.set("1/2", "running  ", Some((9, 9)));
            display.draw(&mut console).unwrap();
            assert_eq!(out.text(), expected);
        }
    }
}
