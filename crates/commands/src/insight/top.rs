//! `kelson top`: the tables of the status page, live on a terminal and once otherwise.

use std::io::{self, IsTerminal};
use std::pin::pin;
use std::time::Duration;

use clap::ArgMatches;
use crossterm::event::{Event, EventStream, KeyCode, KeyModifiers};
use futures::{StreamExt, stream};
use kelson_client::Client;
use kelson_report::model::Report;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::Stylize;
use ratatui::widgets::Paragraph;

use super::{fetch, print, text, wants_json};
use crate::ctl::Failure;
use crate::ctl::settings::Settings;
use crate::tools::out;

const REFRESH: Duration = Duration::from_secs(2);
const KEYS: &str = "0 all  1 overview  2 fill  3 load  4 events  arrows scroll  q quit";

pub(super) async fn top(matches: &ArgMatches) -> Result<(), Failure> {
    let settings = Settings::read(matches).await?;
    let client = settings.client(None).await?;
    let (report, _) =
        fetch(&settings, &client, &settings.options.endpoints.join(","), false).await?;
    let view = text(matches, "view");
    let rows = matches.get_one("rows").copied().unwrap_or(0);
    if wants_json(matches) {
        out(&print::json(&report));
    } else if matches.get_one("once") == Some(&true) || !io::stdout().is_terminal() {
        out(print::report(&report, view, rows).trim_start());
    } else {
        let ended = live(&settings, &client, report, view, rows).await;
        ratatui::restore();
        ended.map_err(Failure::error)?;
    }
    Ok(())
}

async fn live(
    settings: &Settings,
    client: &Client,
    mut report: Report,
    mut view: &str,
    rows: usize,
) -> io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    let mut events = EventStream::new();
    let mut reports = pin!(stream::repeat(()).then(async |()| {
        tokio::time::sleep(REFRESH).await;
        fetch(settings, client, &settings.options.endpoints.join(","), false)
            .await
            .map(|(report, _)| report)
    }));
    let mut trouble = String::new();
    let mut down = 0_u16;
    let mut right = 0_u16;
    loop {
        terminal.draw(|frame| {
            let [head, body] =
                Layout::vertical([Constraint::Length(1), Constraint::Fill(1)]).areas(frame.area());
            frame.render_widget(Paragraph::new(format!("{trouble}{KEYS}")).reversed(), head);
            let text = print::report(&report, view, rows);
            down = down.min((text.lines().count() as u16).saturating_sub(body.height));
            frame.render_widget(Paragraph::new(text).scroll((down, right)), body);
        })?;
        let event = tokio::select! {
            event = events.next() => event.ok_or(io::ErrorKind::UnexpectedEof)??,
            Some(fetched) = reports.next() => {
                match fetched {
                    Ok(new) => (report, trouble) = (new, String::new()),
                    Err(failure) => {
                        trouble = format!("OUT OF DATE: {}  ", failure.text);
                        // The client has printed a warning over the tables.
                        terminal.clear()?;
                    }
                }
                continue;
            }
        };
        let Event::Key(key) = event else { continue };
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return Ok(()),
            KeyCode::Char('c') if key.modifiers == KeyModifiers::CONTROL => return Ok(()),
            KeyCode::Char('0') => (view, down) = ("", 0),
            KeyCode::Char('1') => (view, down) = ("overview", 0),
            KeyCode::Char('2') => (view, down) = ("fill", 0),
            KeyCode::Char('3') => (view, down) = ("load", 0),
            KeyCode::Char('4') => (view, down) = ("events", 0),
            KeyCode::Down => down = down.saturating_add(5),
            KeyCode::Up => down = down.saturating_sub(5),
            KeyCode::Right => right = right.saturating_add(20),
            KeyCode::Left => right = right.saturating_sub(20),
            _ => {}
        }
    }
}
