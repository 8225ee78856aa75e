//! Raises the revision after a restore or a recovery, so that no client sees the same revision
//! twice. The restore or recovery tool leaves a [`PendingRaise`] in the data directory, and the
//! member proposes it as a command before it serves clients. A single log entry decides the new
//! revision, so the tools that run on the different members need not agree on a value.

use std::path::Path;
use std::time::SystemTime;
use std::{fs, io};

use kelson_api::Error;
use kelson_api::command::RaiseRevision;
use kelson_api::peer::StateFingerprint;

use super::reader::Reader;
use super::write::CommandWriter;
use crate::backend::dir::{replace_file, sync_dir};
use crate::base::error::OpenError;
use crate::base::types::{RAISE_MARK, REVISION_MAX, Reply};

/// The name of the marker file in the directory `member`.
const FILE: &str = "restored";

/// The amount by which the revision is raised if the clock cannot be used. No cluster creates this
/// many revisions between two saves to its backup repository.
const STEP: i64 = 1_000_000_000;

/// The clock supplies the raised revision. A clock value at or above this limit is treated as
/// wrong, because it would leave too few of the revisions that JavaScript and jq can represent
/// exactly. Unit: microseconds since 1970.
const CLOCK_MAX: i64 = 1 << 52;

/// The contents of the marker file of a restored or recovered member. Such a member must not serve
/// clients until its cluster has raised the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingRaise {
    /// The index of the last log entry that the restore or recovery tool has written.
    pub after: u64,
    /// The highest revision in the backup repository, or 0 if there is no repository.
    pub floor: i64,
}

impl PendingRaise {
    /// Reads the marker file in the directory `member`. This function blocks.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn read(member_dir: &Path) -> Result<Option<Self>, OpenError> {
        let path = member_dir.join(FILE);
        let parse = |text: String| {
            Self::parse(&text)
                .ok_or_else(|| io::Error::other("expected two numbers; restore this member again"))
        };
        match fs::read_to_string(&path).and_then(parse) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| OpenError::io("read", &path, error)),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (after, floor) = text.strip_suffix('\n')?.split_once(' ')?;
        let floor = floor.parse().ok().filter(|floor| (0..REVISION_MAX - STEP).contains(floor))?;
        Some(Self { after: after.parse().ok()?, floor })
    }

    /// Writes the marker file durably. This function blocks.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn write(self, member_dir: &Path) -> Result<(), OpenError> {
        replace_file(&member_dir.join(FILE), format!("{} {}\n", self.after, self.floor).as_bytes())
    }

    /// Removes the marker file durably. This function blocks.
    ///
    /// # Errors
    /// The file does not exist, or the directory cannot be written.
    pub fn remove(member_dir: &Path) -> Result<(), OpenError> {
        let path = member_dir.join(FILE);
        fs::remove_file(&path).map_err(|error| OpenError::io("remove", &path, error))?;
        sync_dir(member_dir)
    }

    /// Returns the command to propose, with `now` as its clock value.
    #[must_use]
    pub fn command(self, now: SystemTime) -> RaiseRevision {
        let micros = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
        RaiseRevision {
            after: self.after,
            floor: self.floor,
            clock: micros.try_into().unwrap_or(i64::MAX),
        }
    }

    /// Whether the state has already applied the raise of the revision that this marker file asks
    /// for.
    #[must_use]
    pub fn is_done(self, reader: &Reader) -> bool {
        self.is_fulfilled_by(reader.raised(), reader.revision())
    }

    fn is_fulfilled_by(self, raised: Option<Raised>, revision: i64) -> bool {
        raised.is_some_and(|raised| raised.index > self.after) && revision >= self.floor
    }
}

/// A raise of the revision that the state has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Raised {
    /// The index of the log entry of the raise.
    pub index: u64,
    /// The revision before the raise.
    pub from: i64,
    /// The revision after the raise.
    pub to: i64,
}

impl Raised {
    fn encode(self) -> Vec<u8> {
        [self.index.to_be_bytes(), self.from.to_be_bytes(), self.to.to_be_bytes()].concat()
    }

    fn decode(row: &[u8]) -> Option<Self> {
        let (&[index, from, to], []) = row.as_chunks() else { return None };
        Some(Self {
            index: u64::from_be_bytes(index),
            from: i64::from_be_bytes(from),
            to: i64::from_be_bytes(to),
        })
    }
}

impl Reader {
    /// The last raise of the revision after a restore or recovery, if there was one.
    pub fn raised(&self) -> Option<Raised> {
        Raised::decode(&self.storage_uuid(RAISE_MARK)?)
    }

    /// Returns a fingerprint of the state after the log entry at `index`, or `None` unless this
    /// member has recently applied that entry.
    pub fn fingerprint_at(&self, index: u64) -> Option<StateFingerprint> {
        let at = self.state.journal.lock().after_entry(index)?;
        let raised_from = match self.raised() {
            // The state records only the latest raise of the revision, so the last raise up to
            // `index` is unknown.
            Some(raised) if raised.index > index => return None,
            raised => raised.map_or(0, |raised| raised.from),
        };
        let tables = self.restored_at().and_then(|_| self.tables_digest(at));
        Some(StateFingerprint { revision: at.revision, raised_from, tables })
    }
}

/// Returns the revision to raise to. No cluster creates as much as one revision per microsecond, so
/// a correct clock in microseconds is above all earlier revisions, including revisions that are in
/// no backup repository.
fn target(known: i64, clock: i64) -> i64 {
    if known < clock && clock < CLOCK_MAX { clock } else { known.saturating_add(STEP) }
}

/// Applies a command that raises the revision. Each restored member may propose it, and only the
/// first proposal has an effect.
pub(super) fn raise(
    writer: &mut CommandWriter<'_>,
    request: &RaiseRevision,
) -> Result<Reply, Error> {
    let RaiseRevision { after, floor, clock } = *request;
    let from = writer.revision_before();
    let raised =
        writer.state.cluster.read().uuids.get(&RAISE_MARK).and_then(|row| Raised::decode(row));
    if !(PendingRaise { after, floor }).is_fulfilled_by(raised, from) {
        let to = target(from.max(floor), clock);
        if to > REVISION_MAX {
            return Err(Error::FutureRevision);
        }
        writer.jump_to(to);
        writer.set_mark(RAISE_MARK, &Raised { index: writer.delta.id.index, from, to }.encode());
    }
    Ok(Reply::Compact(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_counts_unless_it_is_behind_or_absurd() {
        let clock = 1_800_000_000_000_000;
        assert_eq!(target(1234, clock), clock);
        assert_eq!(target(clock, clock - 1), clock + STEP);
        assert_eq!(target(1234, 0), 1234 + STEP);
        assert_eq!(target(1234, 1 << 53), 1234 + STEP);
    }

    #[test]
    fn the_first_formats_are_read() {
        assert_eq!(PendingRaise::parse("3 1234\n"), Some(PendingRaise { after: 3, floor: 1234 }));
        for damaged in ["", "3\n", "3 12", "3 -1\n", "3 9223372036854775807\n", "x 1\n"] {
            assert_eq!(PendingRaise::parse(damaged), None, "{damaged:?}");
        }
        let row = b"\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\x01\0";
        let raised = Raised { index: 5, from: 9, to: 256 };
        assert_eq!((Raised::decode(row), raised.encode()), (Some(raised), row.to_vec()));
        assert!((0..row.len()).all(|len| Raised::decode(&row[..len]).is_none()));
    }
}
