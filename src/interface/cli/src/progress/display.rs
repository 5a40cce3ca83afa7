//! Progress display. On a terminal, the lines are redrawn in place. Otherwise each line is printed
//! whenever it changes.

use crate::console::Console;
use crate::error::CliError;
use crate::escape;

/// ANSI sequences that turn a terminal's line wrapping off and on.
const NO_WRAP: &str = "\x1b[?7l";
const WRAP: &str = "\x1b[?7h";
const BAR_WIDTH: u64 = 50;
/// Id of the line that shows the overall progress.
pub const OVERALL_LINE: &str = "overall progress";
/// Id of the line that shows the step of a canary release.
pub const CANARY_LINE: &str = "canary";
/// Id of the line that shows the state of the pre-start hook.
pub const HOOK_LINE: &str = "pre-start hook";
/// Id of the line that counts down the monitor period.
pub const VERIFY_LINE: &str = "verify";
/// Id of the line that shows the reason for a rollback.
pub const ROLLBACK_LINE: &str = "rollback";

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
    bar: Option<Bar>,
    /// True if the line has changed since the last draw.
    changed: bool,
}

/// A progress bar that is filled to `done` of `total`.
#[derive(Clone, Copy, PartialEq)]
pub struct Bar {
    pub done: u64,
    pub total: u64,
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

    /// Makes the next draw start below other output, instead of overwriting it.
    pub fn start_below(&mut self) {
        self.drawn = 0;
    }

    /// Sets a line's text.
    pub fn set(&mut self, id: &str, text: &str) {
        self.update(id, text, None);
    }

    /// Sets a line's text, and the progress bar that follows it on a terminal.
    pub fn set_with_bar(&mut self, id: &str, text: &str, bar: Bar) {
        self.update(id, text, Some(bar));
    }

    fn update(&mut self, id: &str, text: &str, bar: Option<Bar>) {
        self.reserve(id);
        let Some(line) = self.lines.iter_mut().find(|line| line.id == id) else {
            return;
        };

        if line.text != text || line.bar != bar {
            line.text = text.to_owned();
            line.bar = bar;
            line.changed = true;
        }
    }

    /// Joins the hook, overall, canary, verify and rollback lines into one, for commands that wait
    /// for several services.
    pub fn summary(&self) -> String {
        let mut parts = Vec::new();
        for line in &self.lines {
            let part = match line.id.as_str() {
                CANARY_LINE => format!("{CANARY_LINE} {}", line.text),
                HOOK_LINE => format!("{HOOK_LINE} {}", line.text),
                OVERALL_LINE | VERIFY_LINE | ROLLBACK_LINE => line.text.trim_end().to_owned(),
                _ => continue,
            };
            if !part.is_empty() {
                parts.push(part);
            }
        }

        parts.join("; ")
    }

    /// Prints the changes since the last call.
    pub fn draw(&mut self, console: &mut Console) -> Result<(), CliError> {
        if self.quiet || !self.lines.iter().any(|line| line.changed) {
            return Ok(());
        }

        let out = if console.is_terminal {
            self.redraw()
        } else {
            self.changed_lines()
        };
        for line in &mut self.lines {
            line.changed = false;
        }
        console.print_raw(&out)
    }

    /// Returns the output that overwrites the previous drawing on a terminal with all lines.
    fn redraw(&mut self) -> String {
        // Move the cursor up to the first line.
        let mut out = String::new();
        if self.drawn > 0 {
            out.push_str(&format!("\x1b[{}A", self.drawn));
        }

        // Disable line wrapping. A wrapped line takes two rows, so the next redraw would not move
        // the cursor up far enough.
        out.push_str(NO_WRAP);
        for line in &self.lines {
            out.push_str(&format!("\r\x1b[2K{}\n", escape::one_line(&line.render())));
        }
        out.push_str(WRAP);

        self.drawn = self.lines.len();
        out
    }

    fn changed_lines(&self) -> String {
        self.lines
            .iter()
            .filter(|line| line.changed)
            .map(|line| escape::one_line(&format!("{}: {}", line.id, line.text.trim_end())) + "\n")
            .collect()
    }
}

impl Line {
    fn render(&self) -> String {
        let Some(Bar { done, total }) = self.bar else {
            return format!("{}: {} ", self.id, self.text);
        };

        let filled = (done * BAR_WIDTH / total.max(1)).min(BAR_WIDTH);
        let bar = "=".repeat(usize::try_from(filled).unwrap_or_default());
        let rest = " ".repeat(usize::try_from(BAR_WIDTH - filled).unwrap_or_default());
        format!("{}: {} [{bar}>{rest}] ", self.id, self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::console;

    #[test]
    fn control_characters_in_a_line_are_escaped() {
        for is_terminal in [false, true] {
            let (mut console, out, _) = crate::testing::console(is_terminal);
            let mut display = ProgressDisplay::new(false);
            display.set("1/1", "x\x1b[31m\nforged");
            display.draw(&mut console).unwrap();

            let text = out.text();
            assert!(text.contains(r"x\u001b[31m\nforged"), "{text:?}");
        }
    }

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
            display.set("overall progress", "0 out of 2 tasks");
            display.reserve("1/2");
            display.draw(&mut console).unwrap();
            display.draw(&mut console).unwrap();
            display.set("overall progress", "1 out of 2 tasks");
            display.set_with_bar("1/2", "running  ", Bar { done: 9, total: 9 });
            display.draw(&mut console).unwrap();
            assert_eq!(out.text(), expected);
        }
    }
}
