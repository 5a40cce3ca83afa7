//! Terminal handling for `peer top`.
//!
//! The terminal is restored on every exit path: a key, a signal, an error or a panic.

use super::draw::{self, Action, UiState};
use super::model::ClusterView;
use crate::error::{CliError, colours_enabled};
use jiff::Timestamp;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use std::time::Duration;
use tokio::sync::mpsc;

/// How often the input thread checks whether the receiver was dropped.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Input from the terminal.
pub enum Input {
    /// The user pressed `q` or Ctrl-C.
    Quit,
    /// The terminal was resized.
    Resized,
    /// The user pressed a navigation key.
    Pressed(Action),
}

/// The terminal in raw mode with the alternate screen. Dropping this restores it.
pub struct Screen {
    /// `None` after the terminal has been restored.
    terminal: Option<DefaultTerminal>,
    inputs: mpsc::Receiver<Input>,
    colours: bool,
}

impl Screen {
    /// Enters raw mode and the alternate screen, and starts the input thread.
    pub fn enter() -> Result<Self, CliError> {
        // This also installs a panic hook that restores the terminal before the panic is printed.
        let terminal = ratatui::try_init().map_err(draw_error)?;
        let (sender, inputs) = mpsc::channel(16);
        std::thread::spawn(move || read_inputs(&sender));
        Ok(Self {
            terminal: Some(terminal),
            inputs,
            colours: colours_enabled(),
        })
    }

    /// Waits for the next input. Returns `None` if the terminal was closed.
    pub async fn next_input(&mut self) -> Option<Input> {
        self.inputs.recv().await
    }

    /// Draws one frame. Does nothing after [`Screen::restore`].
    pub fn draw(
        &mut self,
        view: &ClusterView,
        state: &mut UiState,
        now: Timestamp,
    ) -> Result<(), CliError> {
        let Some(terminal) = &mut self.terminal else {
            return Ok(());
        };
        *state = std::mem::take(state).with_colours(self.colours);
        terminal
            .draw(|frame| draw::draw(frame, view, state, now))
            .map(|_| ())
            .map_err(draw_error)
    }

    /// Restores the terminal. Further calls do nothing.
    pub fn restore(&mut self) {
        if self.terminal.take().is_some() {
            ratatui::restore();
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The panic hook has already restored the terminal. Restoring it again would move the
        // cursor back over the panic message.
        if !std::thread::panicking() {
            self.restore();
        }
    }
}

fn draw_error(error: std::io::Error) -> CliError {
    CliError::new(format!("cannot draw on the terminal: {error}"))
}

fn read_inputs(inputs: &mpsc::Sender<Input>) {
    while !inputs.is_closed() {
        let read = event::poll(POLL_INTERVAL)
            .and_then(|available| available.then(event::read).transpose());
        let input = match read {
            Ok(None) => continue,
            Ok(Some(Event::Key(key))) if key.kind != KeyEventKind::Release => map_key(key),
            Ok(Some(Event::Resize(_, _))) => Some(Input::Resized),
            Ok(Some(_)) => None,
            // The terminal was closed. Dropping the sender notifies the receiver.
            Err(_) => return,
        };
        if let Some(input) = input
            && inputs.blocking_send(input).is_err()
        {
            return;
        }
    }
}

fn map_key(key: KeyEvent) -> Option<Input> {
    let action = match key.code {
        // In raw mode, Ctrl-C arrives as a key press instead of a signal.
        KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => {
            return Some(Input::Quit);
        }
        KeyCode::Char('q') => return Some(Input::Quit),
        KeyCode::Tab | KeyCode::Right => Action::Next,
        KeyCode::BackTab | KeyCode::Left => Action::Previous,
        KeyCode::Enter | KeyCode::Char(' ') => Action::ToggleFullScreen,
        KeyCode::Esc => Action::Back,
        KeyCode::Up | KeyCode::Char('k') => Action::Up,
        KeyCode::Down | KeyCode::Char('j') => Action::Down,
        KeyCode::PageUp => Action::PageUp,
        KeyCode::PageDown => Action::PageDown,
        KeyCode::Home => Action::Home,
        _ => return None,
    };
    Some(Input::Pressed(action))
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_api_types::ClusterStatus;
    use std::process::Command;
    use std::time::Instant;

    const CHILD_ENV: &str = "PEER_TEST_PANICS_IN_A_TERMINAL";

    /// Runs this test again inside tmux, where it panics while the terminal is in raw mode.
    #[test]
    fn panic_restores_terminal_and_message_is_visible() {
        if std::env::var_os(CHILD_ENV).is_some() {
            let mut screen = Screen::enter().unwrap();
            let view = ClusterView::new(
                ClusterStatus::default(),
                Vec::new(),
                Vec::new(),
                Vec::new(),
                &[],
            );
            screen
                .draw(&view, &mut UiState::default(), Timestamp::UNIX_EPOCH)
                .unwrap();
            panic!("test panic in raw mode");
        }
        Command::new("tmux")
            .arg("-V")
            .output()
            .expect("this test needs `tmux` in PATH");
        let dir = tempfile::tempdir().unwrap();
        let tmux = |args: &[&str]| {
            let mut command = Command::new("tmux");
            let output = command
                .args(["-u", "-S"])
                .arg(dir.path().join("tmux"))
                .args(args)
                .env("TERM", "xterm")
                .output();
            let output = output.unwrap();
            assert!(
                output.status.success(),
                "tmux {args:?}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
            String::from_utf8(output.stdout).unwrap()
        };
        let working_dir = dir.path().display().to_string();
        tmux(&[
            "-f",
            "/dev/null",
            "new-session",
            "-c",
            &working_dir,
            "-d",
            "-x",
            "150",
            "-y",
            "30",
            "env PS1='$ ' sh",
        ]);
        let test_name = "top::screen::tests::panic_restores_terminal_and_message_is_visible";
        let program = std::env::current_exe().unwrap().display().to_string();
        let line = format!(
            "stty -a > before; {CHILD_ENV}=1 {program} --exact {test_name} --nocapture --test-threads 1; stty -a > after; cmp before after && echo sa''me"
        );
        tmux(&["send-keys", "-l", &line]);
        tmux(&["send-keys", "Enter"]);
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut text = String::new();
        while !text.lines().any(|line| line == "same") {
            assert!(
                Instant::now() < deadline,
                "the terminal settings were not restored; the screen shows:\n{text}"
            );
            std::thread::sleep(Duration::from_millis(50));
            text = tmux(&["capture-pane", "-p"]);
        }
        let flags = tmux(&["display-message", "-p", "#{alternate_on} #{cursor_flag}"]);
        tmux(&["kill-server"]);
        assert_eq!(
            flags.trim(),
            "0 1",
            "the main screen and the cursor must be restored"
        );
        assert!(
            text.contains("test panic in raw mode") && text.contains("1 failed"),
            "{text}"
        );
    }
}
