//! The names of change files. A name describes the file's contents, so a listing is enough to
//! determine what can be restored. `TIME-after-N-until-M-entries-I-J-seconds-S-HISTORY.changes`
//! holds the positions after (N, I) up to (M, J) of a timeline, and the position for each of the S
//! seconds from TIME on.
//!
//! Files of format version 1 are named `TIME-after-N-until-M-CHAIN.changes`. Files with the same
//! chain continue each other, and the record of a backup names the chain that follows the backup.

use std::cmp::Reverse;
use std::io::{self, Read};
use std::path::Path;

use kelson_storage::Position;

use super::block::{Block, Blocks, TimeIndexEntry};
use crate::backend::{Backend, ENCRYPTED};
use crate::error::BackupError;
use crate::repository::NO_KEY;
use crate::utc::UtcTime;

const ENDING: &str = ".changes";

/// What the name of a file tells.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeFile {
    /// Its first time.
    pub time: UtcTime,
    /// The position before it.
    pub from: Position,
    /// The position at its end.
    pub to: Position,
    /// How many seconds it covers; `None` if format version 1 has written it.
    pub seconds: Option<u64>,
    /// Its timeline, or its chain if format version 1 has written it.
    pub line: String,
}

impl ChangeFile {
    /// The name of the file in its repository.
    pub(crate) fn name(&self) -> String {
        let Self { time, from, to, seconds, line } = self;
        let more = seconds
            .map(|seconds| format!("entries-{}-{}-seconds-{seconds}-", from.entry, to.entry));
        let time = time.in_file_name();
        let more = more.unwrap_or_default();
        format!("{time}-after-{}-until-{}-{more}{line}{ENDING}", from.revision, to.revision)
    }

    /// `None`: the file is foreign.
    fn parse(name: &str) -> Option<Self> {
        let name = name.strip_suffix(ENCRYPTED).unwrap_or(name);
        let (time, rest) = name.strip_suffix(ENDING)?.split_once("-after-")?;
        let (after, last, first, end, seconds, line) = match Vec::from_iter(rest.split('-'))[..] {
            [after, "until", last, chain] if chain.len() == 16 => {
                (after, last, "0", "0", None, chain)
            }
            [after, "until", last, "entries", first, end, "seconds", seconds, timeline] => {
                (after, last, first, end, Some(seconds.parse::<u32>().ok()?.into()), timeline)
            }
            _ => return None,
        };
        let from = Position { revision: after.parse().ok()?, entry: first.parse().ok()? };
        let to = Position { revision: last.parse().ok()?, entry: end.parse().ok()? };
        let file = Self { time: UtcTime::parse(time)?, from, to, seconds, line: line.to_owned() };
        let is_line = line.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_line && file.name() == name).then_some(file)
    }

    /// Whether it has each change of leases, users and roles at its position.
    pub(super) fn is_exact(&self) -> bool {
        self.seconds.is_some()
    }

    /// The last second that it covers, if it covers any.
    pub(super) fn until(&self) -> Option<UtcTime> {
        UtcTime::from_seconds(self.time.seconds() + self.seconds?.checked_sub(1)?)
    }

    /// The last time that its name tells.
    pub(crate) fn last_time(&self) -> UtcTime {
        self.until().unwrap_or(self.time)
    }

    /// Whether it has all that another file has.
    fn includes(&self, other: &Self) -> bool {
        self.line == other.line
            && (self.from <= other.from && other.to <= self.to)
            && match self.is_exact() {
                true => {
                    self.time <= other.time
                        && other.last_time() <= self.last_time()
                        && other.seconds <= self.seconds
                }
                false => (self.time, self.from) == (other.time, other.from),
            }
    }

    /// Reads its blocks. There are more if the leader has joined it with other files since it was listed.
    pub(crate) fn blocks(
        &self,
        backend: &Backend,
    ) -> Result<Blocks<Box<dyn Read + Send>>, BackupError> {
        let mut file = self.clone();
        loop {
            let missing = match backend.read(&file.name()) {
                Err(missing @ BackupError::Damaged { .. }) => missing,
                read => return Ok(Blocks::new(Path::new(&file.name()), read?)),
            };
            let listed = backend.stored_names()?;
            let joined = files(listed.iter().map(|(name, _)| name))
                .into_iter()
                .rfind(|it| it.includes(&file));
            file = match joined {
                Some(joined) if joined != file => joined,
                Some(_) if backend.keys().is_none() => {
                    let no_key = io::Error::new(io::ErrorKind::InvalidData, NO_KEY);
                    return Err(BackupError::io("read", Path::new(&file.name()))(no_key));
                }
                _ => return Err(missing),
            };
        }
    }

    /// Reads all its time index entries.
    pub(super) fn time_index(&self, backend: &Backend) -> Result<Vec<TimeIndexEntry>, BackupError> {
        let mut entries = Vec::new();
        for block in self.blocks(backend)? {
            entries.extend(block?.marks);
        }
        Ok(entries)
    }

    /// Reads the first block.
    pub(crate) fn first_block(&self, backend: &Backend) -> Result<Block, BackupError> {
        let empty = || BackupError::damaged(Path::new(&self.name()), "it is empty");
        self.blocks(backend)?.next().unwrap_or_else(|| Err(empty()))
    }
}

/// The files with changes among these names, by their first positions. One that includes others comes first.
pub(super) fn files<'a>(names: impl Iterator<Item = &'a String>) -> Vec<ChangeFile> {
    let mut files: Vec<_> = names.filter_map(|name| ChangeFile::parse(name)).collect();
    files.sort_by_key(|file| (file.from, file.time, Reverse((file.to, file.seconds))));
    files
}

/// The files of one line, without those that the one before includes.
pub(super) fn distinct<'a>(files: impl Iterator<Item = &'a ChangeFile>) -> Vec<ChangeFile> {
    let mut files: Vec<_> = files.cloned().collect();
    files.dedup_by(|file, before| before.includes(file));
    files
}

/// The last position that the files of one line lead to without a gap.
pub(super) fn reach<'a>(
    files: impl IntoIterator<Item = &'a ChangeFile>,
    from: Position,
) -> Position {
    let step = |reached: Position, file: &ChangeFile| {
        if file.from <= reached { reached.max(file.to) } else { reached }
    };
    files.into_iter().fold(from, step)
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::block::tests::block;
    use super::*;

    /// A file of format version 1.
    pub(crate) fn file(time: UtcTime, (after, last): (i64, i64), chain: &str) -> ChangeFile {
        let from = Position::at(after);
        let to = Position::at(last);
        ChangeFile { time, from, to, seconds: None, line: chain.to_owned() }
    }

    pub(crate) const X: &str = "00000000000000aa";
    pub(crate) const Y: &str = "00000000000000bb";

    #[test]
    fn a_file_is_found_after_the_leader_has_continued_it() {
        for seconds in [None, Some(1)] {
            let dir = tempfile::tempdir().expect("a directory");
            let backend = Backend::Folder(dir.path().to_owned());
            let time = UtcTime::now();
            let file = |revisions, line| ChangeFile { seconds, ..file(time, revisions, line) };
            let write = |file: ChangeFile| {
                let content = block(file.from.revision, file.to.revision, "k").compress();
                backend.write(&file.name(), &content.expect("packs")).expect("writes");
            };
            write(file((5, 9), X));
            write(file((1, 8), Y));
            let missing = file((1, 5), X).first_block(&backend).expect_err("none continues it");
            assert!(missing.to_string().ends_with("it is missing"), "{missing}");
            write(file((1, 7), X));
            assert_eq!(file((1, 5), X).first_block(&backend).expect("it is continued").last, 7);
        }
    }

    #[test]
    fn a_name_tells_what_is_in_the_file() {
        let old = file(UtcTime::parse("2026-12-24T18:30:05Z").expect("a time"), (12, 34), X);
        let to = Position { revision: 34, entry: 56 };
        let line = "0a1b2c3d".to_owned();
        let new = ChangeFile { to, seconds: Some(3), line, ..old.clone() };
        for (file, rest) in [(old, X), (new, "entries-0-56-seconds-3-0a1b2c3d")] {
            let name = file.name();
            assert_eq!(name, format!("2026-12-24T18-30-05Z-after-12-until-34-{rest}.changes"));
            assert_eq!(ChangeFile::parse(&name), Some(file));
            let foreign = ["x.changes", "2026-12-24T18-30-05Z-after-12-until-34-x.changes"];
            for name in foreign.into_iter().chain([&name[1..], &name[..name.len() - 1]]) {
                assert_eq!(ChangeFile::parse(name), None, "{name}");
            }
        }
    }
}
