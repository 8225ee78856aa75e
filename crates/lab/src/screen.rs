//! Input and output of the lab's own terminal: a live view with keys, or plain lines if there is no
//! terminal. It turns keys and lines into commands; the main loop runs them.

use std::collections::VecDeque;
use std::io::{BufRead, IsTerminal};

use crossterm::event::{Event, EventStream, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use crossterm::style::Print;
use crossterm::terminal::{EnterAlternateScreen, LeaveAlternateScreen};
use futures::StreamExt;
use ratatui::layout::{Constraint, Layout, Position, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Row as TableRow, Table, TableState, Wrap};
use ratatui::{DefaultTerminal, Frame};
use tokio::sync::mpsc;

use super::command::{LabCommand, MemberAction, MemberSelector};
use super::control::CommandResult;
use super::view::{LabView, MemberView, TableColumn};

/// Keys and lines that may wait for the main loop.
const INPUTS_LEN: usize = 32;
/// Spaces between two columns.
const GAP: u16 = 2;
/// Width of the marker before the selected member.
const MARK: u16 = 2;

const KEYS: &str = "1-9 select  k kill  s stop  r (re)start  p pause/resume  i isolate  h heal  \
                    a add  x remove  l lines to copy  q quit";

/// Input from the terminal or from standard input.
pub(crate) enum Input {
    /// A key press, or a change of the terminal's size.
    Event(Event),
    /// A line of standard input.
    Line(String),
}

/// The lab's user interface: a live view, or plain lines.
#[derive(Default)]
pub(crate) struct UserInterface {
    screen: Option<Screen>,
}

struct Screen {
    terminal: DefaultTerminal,
    state: ScreenState,
}

/// The parts of the live view besides the table of members.
struct ScreenState {
    selected: usize,
    events: VecDeque<String>,
    message: CommandResult,
    /// A text is shown instead of the live view, until a key is pressed.
    has_page: bool,
    /// The member that is removed if the user presses `x` again.
    pending_removal: Option<u16>,
}

impl UserInterface {
    /// Starts the live view if there is a terminal and `plain` is not set, and starts to read
    /// input. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// A message for the user: the terminal cannot be used.
    pub(crate) fn open(&mut self, plain: bool) -> Result<mpsc::Receiver<Input>, String> {
        let (sender, inputs) = mpsc::channel(INPUTS_LEN);
        if plain || !std::io::stdout().is_terminal() || !std::io::stdin().is_terminal() {
            read_lines(sender);
            return Ok(inputs);
        }
        let terminal =
            ratatui::try_init().map_err(|error| format!("cannot use the terminal: {error}"))?;
        let state = ScreenState {
            selected: 0,
            events: VecDeque::new(),
            message: Ok(String::new()),
            has_page: false,
            pending_removal: None,
        };
        self.screen = Some(Screen { terminal, state });
        tokio::spawn(async move {
            let mut events = EventStream::new();
            while let Some(Ok(event)) = events.next().await {
                if sender.send(Input::Event(event)).await.is_err() {
                    return;
                }
            }
        });
        Ok(inputs)
    }

    /// Ends the live view and restores the terminal.
    pub(crate) fn close(&mut self) {
        let Some(Screen { mut terminal, state }) = self.screen.take() else { return };
        let shown = terminal.show_cursor();
        if ratatui::try_restore().and(shown).is_err() {
            // The terminal is gone. Its destructor would try to print an error there and panic.
            std::mem::forget(terminal);
        }
        if let Err(text) = state.message {
            crate::output::print_error(&text);
        }
    }

    /// Whether the live view is active.
    pub(crate) fn is_screen(&self) -> bool {
        self.screen.is_some()
    }

    /// Draws the live view if it is active. Returns false if the terminal is gone.
    pub(crate) fn draw(&mut self, view: &LabView) -> bool {
        match &mut self.screen {
            Some(Screen { terminal, state }) if !state.has_page => {
                terminal.draw(|frame| state.draw(frame, view)).is_ok()
            }
            _ => true,
        }
    }

    /// Shows the reply to a command that was entered here.
    pub(crate) fn tell(&mut self, result: CommandResult) {
        match (&mut self.screen, result) {
            (Some(screen), result) => screen.state.message = result,
            (None, Ok(text)) => crate::output::print_text(&text),
            (None, Err(text)) => crate::output::print_text(&format!("error: {text}")),
        }
    }

    /// Shows a longer text that was requested here.
    pub(crate) fn show(&mut self, text: String) {
        match &mut self.screen {
            Some(screen) => screen.open_page(&text),
            None => crate::output::print_text(&text),
        }
    }

    /// Shows an event. The live view keeps the latest `max`.
    pub(crate) fn event(&mut self, line: String, max: usize) {
        match &mut self.screen {
            Some(Screen { state, .. }) => {
                if state.events.len() == max {
                    state.events.pop_front();
                }
                state.events.push_back(line);
            }
            None => crate::output::print_text(&line),
        }
    }

    /// Adds the reply to a command to the events. Without a live view this does nothing, because
    /// the reply itself is printed.
    pub(crate) fn log_reply(&mut self, line: String, max: usize) {
        if self.screen.is_some() {
            self.event(line, max);
        }
    }

    /// Turns input into a command; `None` if it is not one.
    pub(crate) fn take(
        &mut self,
        input: Input,
        view: &LabView,
    ) -> Option<Result<LabCommand, String>> {
        match (input, &mut self.screen) {
            (Input::Line(line), _) if line.trim().is_empty() => None,
            (Input::Line(line), _) => Some(LabCommand::parse(&line)),
            (Input::Event(Event::Key(key)), Some(screen)) if key.kind == KeyEventKind::Press => {
                if screen.state.has_page {
                    screen.close_page();
                    return None;
                }
                screen.state.key(key, view).map(Ok)
            }
            (Input::Event(_), _) => None,
        }
    }
}

/// Reads standard input line by line on its own thread. The lab continues after the end of the
/// input.
fn read_lines(sender: mpsc::Sender<Input>) {
    // A background process that reads the terminal would be stopped, and the whole lab with it.
    let in_background = rustix::termios::tcgetpgrp(std::io::stdin())
        .is_ok_and(|group| group != rustix::process::getpgrp());
    if in_background {
        return;
    }
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines() {
            let Ok(line) = line else { return };
            if sender.blocking_send(Input::Line(line)).is_err() {
                return;
            }
        }
    });
}

impl Screen {
    /// Shows a text on the terminal's normal screen instead of the live view. There the terminal
    /// itself wraps long lines, so that they can be copied whole.
    fn open_page(&mut self, text: &str) {
        // In raw mode, a newline does not return the cursor to the first column.
        let text = format!("{text}\n(any key goes back)\n").replace('\n', "\r\n");
        let mut out = std::io::stdout();
        self.state.has_page = crossterm::execute!(out, LeaveAlternateScreen, Print(text)).is_ok();
    }

    fn close_page(&mut self) {
        self.state.has_page = false;
        // If the terminal is gone, the lab receives SIGHUP and ends.
        let _gone = crossterm::execute!(std::io::stdout(), EnterAlternateScreen);
        // A resize makes the next draw update the whole screen. `Terminal::clear` would also do
        // that, but it asks the terminal for the cursor position, and the thread that reads keys
        // would take the answer.
        let size = self.terminal.size().unwrap_or_default();
        let _gone = self.terminal.resize(Rect::from((Position::ORIGIN, size)));
    }
}

impl ScreenState {
    fn key(&mut self, key: KeyEvent, view: &LabView) -> Option<LabCommand> {
        let pending_removal = self.pending_removal.take();
        self.message = Ok(String::new());
        let is_quit = key.code == KeyCode::Char('q')
            || (key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL));
        if is_quit {
            return Some(LabCommand::Quit);
        }
        let count = view.members.len();
        let row = view.members.get(self.selected.min(count.saturating_sub(1)))?;
        let on = |action| Some(LabCommand::On(action, MemberSelector::Number(row.number)));
        match key.code {
            KeyCode::Up => self.selected = self.selected.saturating_sub(1),
            KeyCode::Down => self.selected = (self.selected + 1).min(count - 1),
            KeyCode::Char(digit @ '1'..='9') => {
                let number = digit.to_digit(10).and_then(|digit| u16::try_from(digit).ok());
                let found = view.members.iter().position(|row| Some(row.number) == number);
                self.selected = found.unwrap_or(self.selected);
            }
            KeyCode::Char('k') => return on(MemberAction::Kill),
            KeyCode::Char('s') => return on(MemberAction::Stop),
            KeyCode::Char('r') => return on(MemberAction::Restart),
            KeyCode::Char('p') if row.state.starts_with("paused") => {
                return on(MemberAction::Resume);
            }
            KeyCode::Char('p') => return on(MemberAction::Pause),
            KeyCode::Char('i') => return on(MemberAction::Isolate),
            KeyCode::Char('h') if row.isolated => {
                return Some(LabCommand::Heal(Some(MemberSelector::Number(row.number))));
            }
            KeyCode::Char('h') => return Some(LabCommand::Heal(None)),
            KeyCode::Char('a') => return Some(LabCommand::Add { learner: false }),
            KeyCode::Char('l') => return Some(LabCommand::Lines),
            KeyCode::Char('x') if pending_removal == Some(row.number) => {
                return on(MemberAction::Remove);
            }
            KeyCode::Char('x') => {
                self.pending_removal = Some(row.number);
                self.message = Ok(format!("x again removes {} and deletes its data", row.name));
            }
            _ => {}
        }
        None
    }

    fn draw(&mut self, frame: &mut Frame, view: &LabView) {
        let rows = u16::try_from(view.members.len()).unwrap_or(u16::MAX).saturating_add(1);
        let [head, table, _, events, message, keys] = Layout::vertical([
            Constraint::Length(2),
            Constraint::Length(rows),
            Constraint::Length(1),
            Constraint::Min(0),
            Constraint::Length(1),
            Constraint::Length(2),
        ])
        .areas(frame.area());
        let page = view.page.as_ref().map_or_else(String::new, |page| format!("{page}  "));
        let title = format!("kelson lab  {page}{}", view.dir);
        let head_lines = vec![Line::from(title).bold(), Line::from(view.summary())];
        frame.render_widget(Paragraph::new(head_lines), head);
        self.draw_members(frame, view, table);
        let skip = self.events.len().saturating_sub(usize::from(events.height));
        let lines: Vec<Line> =
            self.events.iter().skip(skip).map(|event| Line::from(event.as_str())).collect();
        frame.render_widget(Paragraph::new(lines).dim(), events);
        let result = match &self.message {
            Ok(text) => Line::from(text.as_str()).green(),
            Err(text) => Line::from(text.as_str()).red(),
        };
        frame.render_widget(Paragraph::new(result), message);
        frame.render_widget(Paragraph::new(KEYS).dim().wrap(Wrap { trim: true }), keys);
    }

    fn draw_members(&mut self, frame: &mut Frame, view: &LabView, area: Rect) {
        self.selected = self.selected.min(view.members.len().saturating_sub(1));
        let columns = fitting(view.columns(), usize::from(area.width.saturating_sub(MARK)));
        let cell = |column: &TableColumn, text: &str| {
            let width = column.width();
            if column.right { format!("{text:>width$}") } else { text.to_owned() }
        };
        let widths =
            columns.iter().map(|c| Constraint::Length(u16::try_from(c.width()).unwrap_or(0)));
        let head = TableRow::new(columns.iter().map(|column| cell(column, column.title)));
        let rows = view.members.iter().enumerate().map(|(index, member)| {
            let cells = columns.iter().map(|column| cell(column, &column.cells[index]));
            TableRow::new(cells.collect::<Vec<_>>()).style(style(member))
        });
        let table = Table::new(rows.collect::<Vec<_>>(), widths.collect::<Vec<_>>())
            .header(head.style(Style::new().add_modifier(Modifier::DIM)))
            .column_spacing(GAP)
            .highlight_symbol("> ");
        let mut state = TableState::default().with_selected(self.selected);
        frame.render_stateful_widget(table, area, &mut state);
    }
}

/// Hides the columns with the highest rank until the rest fits into `width`.
fn fitting(mut columns: Vec<TableColumn>, width: usize) -> Vec<TableColumn> {
    let gap = usize::from(GAP);
    while columns.iter().map(|column| column.width() + gap).sum::<usize>() > width + gap {
        let Some(last) = columns.iter().map(|column| column.rank).max().filter(|rank| *rank > 0)
        else {
            break;
        };
        columns.retain(|column| column.rank != last);
    }
    columns
}

fn style(member: &MemberView) -> Style {
    let style = Style::new();
    match member {
        MemberView { pid: None, .. } => style.fg(Color::Red),
        MemberView { isolated: true, .. } => style.fg(Color::Yellow),
        MemberView { answers: false, .. } => style.fg(Color::Yellow),
        MemberView { role: Some("leader"), .. } => {
            style.fg(Color::Green).add_modifier(Modifier::BOLD)
        }
        _ => style.fg(Color::Green),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    fn state() -> ScreenState {
        let events = VecDeque::from(["10:00:00 m1 leads".to_owned()]);
        let message = Ok("".into());
        ScreenState { selected: 0, events, message, has_page: false, pending_removal: None }
    }

    fn view() -> LabView {
        let row = |number: u16, role| MemberView {
            number,
            name: format!("m{number}"),
            pid: Some(100 + u32::from(number)),
            state: "running".into(),
            answers: true,
            role: Some(role),
            revision: Some(1_234_567),
            ..MemberView::default()
        };
        LabView { members: vec![row(1, "leader"), row(2, "follower")], ..LabView::default() }
    }

    fn drawn(state: &mut ScreenState, width: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, 12)).expect("a terminal");
        terminal.draw(|frame| state.draw(frame, &view())).expect("drawn");
        terminal.backend().to_string()
    }

    fn press(state: &mut ScreenState, code: KeyCode) -> Option<LabCommand> {
        state.key(KeyEvent::new(code, KeyModifiers::NONE), &view())
    }

    #[test]
    fn the_screen_shows_members_and_drops_columns_where_it_is_narrow() {
        let wide = drawn(&mut state(), 140);
        for part in ["> m1", "leader", "1234567", "RSS", "10:00:00 m1 leads", "k kill"] {
            assert!(wide.contains(part), "{part}\n{wide}");
        }
        let narrow = drawn(&mut state(), 60);
        assert!(narrow.contains("REVISION") && !narrow.contains("RSS"), "{narrow}");
    }

    #[test]
    fn keys_act_on_the_selected_member() {
        let mut state = state();
        let on = |action, number| Some(LabCommand::On(action, MemberSelector::Number(number)));
        assert_eq!(press(&mut state, KeyCode::Char('k')), on(MemberAction::Kill, 1));
        assert_eq!(press(&mut state, KeyCode::Char('2')), None);
        assert_eq!(press(&mut state, KeyCode::Char('p')), on(MemberAction::Pause, 2));
        assert_eq!(press(&mut state, KeyCode::Up), None);
        assert_eq!(press(&mut state, KeyCode::Char('i')), on(MemberAction::Isolate, 1));
        assert_eq!(press(&mut state, KeyCode::Char('9')), None);
        assert_eq!(press(&mut state, KeyCode::Char('r')), on(MemberAction::Restart, 1));
        assert_eq!(press(&mut state, KeyCode::Char('q')), Some(LabCommand::Quit));
    }

    #[test]
    fn removal_asks_twice() {
        let mut state = state();
        assert_eq!(press(&mut state, KeyCode::Char('x')), None);
        assert_eq!(press(&mut state, KeyCode::Down), None);
        assert_eq!(press(&mut state, KeyCode::Char('x')), None, "another key lets go");
        assert!(press(&mut state, KeyCode::Char('x')).is_some());
    }
}
