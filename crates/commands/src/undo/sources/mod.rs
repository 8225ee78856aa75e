//! Where earlier versions of keys come from: a repository, a snapshot file, or the store's own history. Each is a
//! row of snapshots, the newest first, so that all else is the same for the three.
//!
//! `file` opens a snapshot as people keep it, and `kept` has the histories that were read from a store.

mod file;
mod kept;

use std::error::Error;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Command};
use kelson_backup::changes::{Catalog, RecoveryPointError};
use kelson_backup::{Keys, Repository, RestorePlan, RestoreTarget, Until};
use kelson_storage::Position;
use tokio::runtime::Runtime;

use crate::backup;
use crate::common::progress::report_io;
use crate::restore::History;
use crate::restore::live::Live;
pub(crate) use file::open as open_file;
pub(crate) use kept::Kept;

/// Adds the flags that name a source, and an object in it.
pub(crate) fn flags(command: Command, from_help: &'static str) -> Command {
    let namespace = Arg::new("namespace").long("namespace").short('n').value_name("NAME");
    let prefix = Arg::new("etcd-prefix").long("etcd-prefix").value_name("PREFIX");
    let work_dir = Arg::new("work-dir").long("work-dir").value_name("DIR");
    let command = command.arg(namespace.help("the namespace of the object")).arg(prefix.help(
        "kube-apiserver's --etcd-prefix; needed only if the store contains \
            several prefixes",
    ));
    backup::origin_flags(command)
        .mut_arg("from", |from| from.value_name("SOURCE").help(from_help))
        .arg(work_dir.help("directory for temporary snapshots [default: $TMPDIR]"))
}

/// The snapshots that were not read yet.
pub(crate) enum Source {
    File(Option<PathBuf>),
    Repository(Box<Backups>),
    Store(Kept),
}

/// Each snapshot is a full backup with the changes until the next one.
pub(crate) struct Backups {
    repository: Repository,
    catalog: Catalog,
    target: RestoreTarget,
    next: Option<Until>,
    is_first: bool,
    work_dir: PathBuf,
}

/// Fails if the key file cannot decrypt the backups that it encrypts.
fn check_secret_key(matches: &ArgMatches) -> Result<(), Box<dyn Error>> {
    let keys = backup::setting(matches, "backup-key-file").map(|path| Keys::read(&path));
    if keys.transpose()?.is_some_and(|keys| keys.is_public()) {
        return Err("they need their secret key in --backup-key-file".into());
    }
    Ok(())
}

pub(crate) fn work_dir(matches: &ArgMatches) -> PathBuf {
    matches.get_one::<String>("work-dir").map_or_else(std::env::temp_dir, PathBuf::from)
}

impl Source {
    /// Opens the source of `kelson undo`. Without `--from`, that is the member's repository if it can
    /// be read, and otherwise the store's history, which the next compaction would remove.
    pub(super) fn chosen(
        until: Until,
        live: &Live<'_>,
        matches: &ArgMatches,
        runtime: &Runtime,
    ) -> Result<Self, Box<dyn Error>> {
        if let Some(from) = backup::setting(matches, "from") {
            let open = || Self::named(&from, until, Some(live), matches, runtime);
            if matches.contains_id("from") {
                return open();
            }
            let cause = match check_secret_key(matches).and_then(|()| open()) {
                Ok(Self::File(_)) => format!("{from} is not a directory"),
                Ok(source) => return Ok(source),
                Err(error) => error.to_string(),
            };
            eprintln!("Reading the store's history, because the backups cannot be read: {cause}");
        }
        Ok(Self::Store(Kept::save(live, &work_dir(matches))?))
    }

    /// Opens what `--from` names. A repository begins at `until`, after it has saved what `live` has.
    pub(crate) fn named(
        from: &str,
        until: Until,
        live: Option<&Live<'_>>,
        matches: &ArgMatches,
        runtime: &Runtime,
    ) -> Result<Self, Box<dyn Error>> {
        if !from.starts_with("s3://") && !Path::new(from).is_dir() {
            return Ok(Self::File(Some(from.into())));
        }
        if Path::new(from).join("member").is_dir() {
            return Err(format!(
                "{from} is a data directory: name a snapshot, or etcd's file member/snap/db"
            )
            .into());
        }
        let repository = backup::open_repository(from, matches, runtime)?;
        let target = backup::origin(matches);
        let catalog = match live {
            Some(live) => {
                let other_way = (until == Until::Latest)
                    .then_some("To read the store's history instead, add --from=''");
                backup::wait_until_saved(&repository, matches, other_way, &live.header()?)?
            }
            None => backup::catalog(&repository)?,
        };
        let work_dir = work_dir(matches);
        let next = Some(until);
        Ok(Self::Repository(Box::new(Backups {
            repository,
            catalog,
            target,
            next,
            is_first: true,
            work_dir,
        })))
    }

    /// For people.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::File(_) => "the snapshot",
            Self::Repository(_) => "the backups",
            Self::Store(_) => "the store's history",
        }
    }

    /// The next older snapshot.
    pub(crate) fn next(&mut self, work_dir: &Path) -> Result<Option<History>, Box<dyn Error>> {
        match self {
            Self::File(path) => path.take().map(|path| open_file(&path, work_dir)).transpose(),
            Self::Repository(backups) => report_io(|| backups.next()),
            Self::Store(kept) => kept.next(),
        }
    }
}

impl Backups {
    fn next(&mut self) -> Result<Option<History>, Box<dyn Error>> {
        let Some(until) = self.next.take() else { return Ok(None) };
        let is_first = std::mem::take(&mut self.is_first);
        let mut plan =
            match RestorePlan::choose(&self.repository, &self.catalog, &self.target, until) {
                // The changes begin here, or have a gap.
                Err(RecoveryPointError::Unknown(_)) if !is_first => return Ok(None),
                plan => plan?,
            };
        let history = backup::open_point(&self.repository, &mut plan, &self.work_dir)?;
        self.target.history = Some(plan.point.history.clone());
        let before = plan.point.base.revision - 1;
        self.next = (history.first > 1).then_some(Until::Position(Position::at(before)));
        Ok(Some(history))
    }
}
