//! `kelson undo`: lists the recent deletions of objects of Kubernetes, or undoes a deletion or a change.
//!
//! `args` defines the flags, `chapters` reads a source from its end, `point` finds the object and its recovery point
//! there, and `list` the deletions.

mod args;
mod chapters;
mod list;
mod point;

use std::error::Error;
use std::process::ExitCode;

use clap::ArgMatches;
use kelson_backup::{Until, UtcTime};
use kelson_storage::Position;
use tokio::runtime::Runtime;

use crate::backup;
use crate::interrupt::end_on_signals;
use crate::live::Live;
use crate::objects::{self, Deletions, Request};
use crate::sources::{self, Kept, Source};
pub use args::ABOUT;
use chapters::Chapters;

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
    let words = matches.get_many::<String>("object").map(|words| Vec::from_iter(words.cloned()));
    let name = words.map(|words| point::Name::read(&words, matches)).transpose()?;
    let mut live = Live::connect(matches, &runtime)?;
    let revision = matches.get_one("to-revision").map(|it| Until::Position(Position::at(*it)));
    let time = matches.get_one("to-time").map(|it| Until::Time(*it));
    let until = revision.or(time).unwrap_or(Until::Latest);
    let work_dir = sources::work_dir(matches);
    let source = match backup::setting(matches, "from") {
        // The list goes back to its point.
        Some(from) if name.is_none() => {
            Source::named(&from, Until::Latest, Some(&live), matches, &runtime)?
        }
        Some(from) => Source::named(&from, until.clone(), Some(&live), matches, &runtime)?,
        None => Source::Store(Kept::save(&live, &work_dir)?),
    };
    let mut chapters = Chapters::new(source, matches, &work_dir);
    let flags = backup::repeated_flags(matches);
    let Some(name) = name else { return list::list(&live, &mut chapters, &until, matches, &flags) };
    let point::Found { chapter, key, revision, is_by_deletion } =
        point::find(&live, &mut chapters, &name, &until, &flags)?;
    let time = chapter.index.clock.time_of(revision + 1).filter(|_| is_by_deletion);
    let time = time.or(chapter.index.clock.time_of(revision));
    let time = time.map(|time| format!("{time}, {}, ", backup::age(time, UtcTime::now())));
    eprintln!(
        "Recovery point: {}revision {revision} of {}.",
        time.unwrap_or_default(),
        chapters.source.name()
    );
    let is_namespace = chapter.layout.parse(&key).is_some_and(|key| key.is_namespace());
    let request = Request {
        key: &key,
        is_prefix: false,
        revision,
        is_point_found: is_by_deletion || is_namespace && until == Until::Latest,
        reverts: !is_by_deletion,
        overwrites: matches.get_flag("overwrite"),
        are_controllers_stopped: matches.get_flag("controllers-stopped"),
        is_dry: matches.get_flag("dry-run"),
        speaks_of_keys: false,
        work_dir: &work_dir,
        flags: &flags,
    };
    let kept = if let Source::Store(kept) = &chapters.source { Some(kept) } else { None };
    let proceed = || match kept {
        Some(kept) if is_by_deletion && chapter.is_before_gap && !kept.is_begun(&key, revision) => {
            Err(format!(
                "this deletion is in a history that was kept earlier, and a later one may have been compacted since. If it \
             is the right one: kelson undo {}{flags} --to-revision {revision}",
                chapter.layout.words(&key, chapter.index.kind_of(&key))
            ))
        }
        Some(kept) => kept.note_begun(&key, revision),
        None => Ok(()),
    };
    let deletions = Deletions::of(&chapter.index, &chapter.layout);
    objects::restore(&mut live, &chapter.history, &deletions, &request, &proceed)?;
    Ok(kept.filter(|_| !request.is_dry).map_or(Ok(()), |kept| kept.note_ended(&key))?)
}
