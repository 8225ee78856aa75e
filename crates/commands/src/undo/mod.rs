//! `kelson undo`: lists the recent deletions of objects of Kubernetes, or undoes a deletion or a change.
//!
//! `args` defines the flags, and `chapters` reads a source from its end. `list` shows its deletions. `names` finds the
//! keys of the named objects, `point` their deletions or their recovery point, and `interval` the revisions of an interval.
//! `sources` provides the earlier versions of keys, also for `kelson history`.

mod args;
mod chapters;
mod interval;
mod list;
mod names;
mod point;
pub(crate) mod sources;

use std::error::Error;
use std::ops::RangeInclusive;
use std::process::ExitCode;

use clap::ArgMatches;
use kelson_backup::{Until, UtcTime};
use kelson_storage::Position;
use tokio::runtime::Runtime;

use crate::backup;
use crate::common::interrupt::end_on_signals;
use crate::restore::listing::Nearby;
use crate::restore::live::Live;
use crate::restore::{self, Deletions, Index, Policy, Request, Selection};
pub use args::ABOUT;
use chapters::Chapters;
use interval::Interval;
use names::Names;
use point::Found;
use sources::Source;

/// Runs `kelson undo`. The first argument is its name.
pub fn run(arguments: &[String]) -> ExitCode {
    let words = arguments.iter().skip(1).map(String::as_str);
    let matches = args::command().get_matches_from(std::iter::once("kelson undo").chain(words));
    match carry_out(&matches) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn carry_out(matches: &ArgMatches) -> Result<(), Box<dyn Error>> {
    end_on_signals()?;
    let runtime = Runtime::new()?;
    let names = Names::read(matches)?;
    let interval = matches
        .get_one("since")
        .map(|since| Interval { since: *since, until: matches.get_one("until").copied() });
    let mut live = Live::connect(matches, &runtime)?;
    let revision = matches.get_one("to-revision").map(|it| Until::Position(Position::at(*it)));
    let time = matches.get_one("to-time").map(|it| Until::Time(*it));
    let until = revision.or(time).unwrap_or(Until::Latest);
    let work_dir = sources::work_dir(matches);
    // The list goes back to its point.
    let newest = if names.is_empty() { Until::Latest } else { until.clone() };
    let source = Source::chosen(newest, &live, matches, &runtime)?;
    let mut chapters = Chapters::new(source, matches, &work_dir);
    let flags = backup::repeated_flags(matches);
    let (found, revisions) = match interval {
        Some(interval) => {
            let (chapter, revisions) = interval.find(&live, &mut chapters, names.first_key())?;
            let keys = names.keys_in(&chapter)?;
            let keys = keys.map_err(|word| {
                format!("there is no resource {word:?} in {}", chapters.source.name())
            })?;
            (Found { chapter, keys, revision: None }, Some(revisions))
        }
        None if names.is_empty() => {
            return list::list(&live, &mut chapters, &until, matches, &flags);
        }
        None => (point::find(&live, &mut chapters, &names, &until, &flags)?, None),
    };
    let wanted = Wanted { names, found, revisions, source: chapters.source, flags };
    wanted.restore(&mut live, matches)
}

/// What the user has asked for, as it was found in the source.
struct Wanted {
    names: Names,
    found: Found,
    /// Those of the interval, if one was given.
    revisions: Option<RangeInclusive<i64>>,
    source: Source,
    flags: String,
}

impl Wanted {
    /// Also returns the first and the last revision at which a named deletion began.
    fn select<'a>(
        &self,
        deletions: &'a Deletions<'a>,
    ) -> Result<(Selection<'a>, Option<RangeInclusive<i64>>), String> {
        let Found { chapter, keys, revision } = &self.found;
        let mut selection = Selection::new(deletions);
        if let Some(revisions) = self.revisions.as_ref().filter(|_| keys.is_empty()) {
            selection.add_interval(revisions, self.names.namespace.as_deref())?;
            return match selection.is_empty() {
                true => {
                    Err("no deletion began in this interval: `kelson undo` lists the deletions"
                        .to_owned())
                }
                false => Ok((selection, None)),
            };
        }
        let (living, deleted): (Vec<_>, Vec<_>) = keys.iter().cloned().partition(|key| {
            revision.is_some()
                || self.revisions.is_none() && point::is_taken_at_end(chapter, key, &self.source)
        });
        let revisions = self.revisions.clone().unwrap_or(0..=chapter.index.last);
        let named =
            deleted.iter().map(|key| point::deletion_of(deletions, key, &revisions, &self.flags));
        let named = named.collect::<Result<Vec<_>, _>>()?;
        selection.add_named(&named, self.revisions.as_ref());
        selection.add_living(&living, true)?;
        let began = || named.iter().map(|it| it.began);
        let span = began().min().zip(began().max()).filter(|_| living.is_empty());
        Ok((selection, span.map(|(first, last)| first..=last)))
    }

    fn restore(&self, live: &mut Live<'_>, matches: &ArgMatches) -> Result<(), Box<dyn Error>> {
        let Self { found: Found { chapter, keys, revision }, flags, source, .. } = self;
        let all = Deletions::of(&chapter.index, &chapter.layout);
        let earlier = revision.filter(|it| *it < chapter.index.last);
        let at_point = earlier.map(|it| Index::read_until(&chapter.history, it)).transpose()?;
        let at_point = at_point.as_ref().map(|index| Deletions::of(index, &chapter.layout));
        let (selection, named) = self.select(at_point.as_ref().unwrap_or(&all))?;
        let revisions = self.revisions.as_ref().or(named.as_ref());
        let when = |revision| {
            let time = chapter.index.clock.time_of(revision);
            time.map(|time| format!("{time}, {}, ", backup::age(time, UtcTime::now())))
                .unwrap_or_default()
        };
        let point = revision.map(|it| format!(" --to-revision {it}")).unwrap_or_default();
        let choice = match revisions.map(|it| (*it.start(), *it.end())) {
            Some((since, until)) => {
                eprintln!(
                    "Selected deletions: {}revisions {since} to {until} of {}.",
                    when(since),
                    source.name()
                );
                format!(" --since {since} --until {until}")
            }
            None => {
                let revision = revision.unwrap_or(chapter.index.last);
                eprintln!(
                    "Recovery point: {}revision {revision} of {}.",
                    when(revision),
                    source.name()
                );
                point.clone()
            }
        };
        let command = format!("kelson undo{}{choice}{flags}", self.names.repeated());
        let request = Request {
            policy: Policy {
                reverts: true,
                compares: revision.is_some(),
                overwrites: matches.get_flag("overwrite"),
            },
            are_controllers_stopped: matches.get_flag("controllers-stopped"),
            is_dry: matches.get_flag("dry-run"),
            is_confirmed: matches.get_flag("yes"),
            has_history: false,
            speaks_of_keys: false,
            work_dir: &sources::work_dir(matches),
            flags,
            point: &point,
            command: &command,
        };
        // Only a name without an interval leaves the choice of the deletion to this command.
        let last_named = named.filter(|_| self.revisions.is_none()).map(|it| *it.end());
        let kept =
            if let Source::Store(kept) = source { last_named.map(|it| (kept, it)) } else { None };
        let key = keys.concat();
        let proceed = || match kept {
            Some((kept, began)) if chapter.is_before_gap && !kept.is_begun(&key, began) => {
                Err(format!(
                    "this deletion comes from a saved copy of the history, and a later deletion may \
                     have been compacted. If this is the right deletion, run: {command}"
                ))
            }
            Some((kept, began)) => kept.note_begun(&key, began),
            None => Ok(()),
        };
        let nearby = Nearby::find(live, &all, &selection, flags)?;
        restore::restore(live, &chapter.history, &selection, &nearby, &request, &proceed)?;
        Ok(kept.filter(|_| !request.is_dry).map_or(Ok(()), |(kept, _)| kept.note_ended(&key))?)
    }
}
