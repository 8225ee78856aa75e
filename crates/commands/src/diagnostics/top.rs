//! `kelson top`: prints the tables of the status page. They are refreshed continuously on a
//! terminal, and printed once otherwise.

use std::cell::Cell;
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
use serde::Serialize;
use tokio::time::Instant;

use super::writers::{self, Written, most_written};
use super::{fetch, print, text, wants_json};
use crate::common::failure::{Failure, FailureKind};
use crate::common::print::out;
use crate::etcdctl::settings::Settings;

const REFRESH: Duration = Duration::from_secs(2);
/// The other tables do not wait longer for a cluster without a leader.
const LEADER_WITHIN: Duration = Duration::from_secs(1);
const KEYS: &str = "0 all  1 overview  2 fill  3 load  4 events  5 writes  arrows scroll  q quit";

/// What is shown.
#[derive(Serialize)]
struct Screen {
    #[serde(flatten)]
    report: Option<Report>,
    most_written: Vec<Written>,
}

impl Screen {
    /// The most written keys need only etcd's API, so that view works without a report.
    async fn fetch(
        settings: &Settings,
        client: &Client,
        view: &str,
        rows: usize,
    ) -> Result<Self, Failure> {
        let endpoints = settings.options.endpoints.join(",");
        if view == "writes" {
            let written = most_written(client, settings.deadline(), rows).await;
            let written =
                written.map_err(|error| Failure::error(format!("{endpoints}: {error}")))?;
            return Ok(Self { report: None, most_written: written });
        }
        let report = fetch(settings, client, &endpoints, false).await.map_err(|failure| {
            match failure.kind {
                FailureKind::NotKelson => Failure::error(format!(
                    "{}. `kelson top writes` also works with etcd",
                    failure.text
                )),
                _ => failure,
            }
        })?;
        // The report tells why they are missing: there is no leader, or the user may not read all keys.
        let written = match shows_writes(view) {
            true => most_written(client, Some(Instant::now() + LEADER_WITHIN), rows)
                .await
                .unwrap_or_default(),
            false => Vec::new(),
        };
        Ok(Self { report: Some(report), most_written: written })
    }

    fn text(&self, view: &str, rows: usize) -> String {
        let report = self.report.as_ref().map(|report| print::report(report, view, rows));
        let written =
            shows_writes(view).then(|| print::table(&writers::table(&self.most_written), rows));
        report.into_iter().chain(written).collect()
    }
}

fn shows_writes(view: &str) -> bool {
    matches!(view, "" | "load" | "writes")
}

pub(super) async fn top(matches: &ArgMatches) -> Result<(), Failure> {
    let settings = Settings::read(matches).await?;
    let client = settings.client(None).await?;
    let view = text(matches, "view");
    let rows = matches.get_one("rows").copied().unwrap_or(0);
    let screen = Screen::fetch(&settings, &client, view, rows).await?;
    if wants_json(matches) {
        out(&print::json(&screen));
    } else if matches.get_one("once") == Some(&true) || !io::stdout().is_terminal() {
        out(screen.text(view, rows).trim_start());
    } else {
        let ended = live(&settings, &client, screen, view, rows).await;
        ratatui::restore();
        ended.map_err(Failure::error)?;
    }
    Ok(())
}

async fn live(
    settings: &Settings,
    client: &Client,
    mut screen: Screen,
    mut view: &str,
    rows: usize,
) -> io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    let mut events = EventStream::new();
    let shown = Cell::new(view);
    let mut screens = pin!(stream::repeat(()).then(async |()| {
        tokio::time::sleep(REFRESH).await;
        Screen::fetch(settings, client, shown.get(), rows).await
    }));
    let mut trouble = String::new();
    let mut down = 0_u16;
    let mut right = 0_u16;
    loop {
        shown.set(view);
        terminal.draw(|frame| {
            let [head, body] =
                Layout::vertical([Constraint::Length(1), Constraint::Fill(1)]).areas(frame.area());
            frame.render_widget(Paragraph::new(format!("{trouble}{KEYS}")).reversed(), head);
            let text = screen.text(view, rows);
            down = down.min((text.lines().count() as u16).saturating_sub(body.height));
            frame.render_widget(Paragraph::new(text).scroll((down, right)), body);
        })?;
        let event = tokio::select! {
            event = events.next() => event.ok_or(io::ErrorKind::UnexpectedEof)??,
            Some(fetched) = screens.next() => {
                match fetched {
                    Ok(new) => (screen, trouble) = (new, String::new()),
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
            KeyCode::Char('5') => (view, down) = ("writes", 0),
            KeyCode::Down => down = down.saturating_add(5),
            KeyCode::Up => down = down.saturating_sub(5),
            KeyCode::Right => right = right.saturating_add(20),
            KeyCode::Left => right = right.saturating_sub(20),
            _ => {}
        }
    }
}
