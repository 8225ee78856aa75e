//! Determines whether etcd or Kelson wrote last in a data directory that contains the files of
//! both, as it does during a rollback window.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use kelson_storage::hooks::{RECORD_FILE, has_etcd_log, has_placeholder, is_there, refuse_etcd};
use kelson_storage::{Access, DataDir, OpenError};

/// Each record that Kelson writes to etcd's log begins with this field, which etcd ignores.
pub(crate) const KELSON_FIELD: [u8; 3] = [0xc0, 0x3e, 0x01];

const FRAME_BYTES: usize = 8;
/// A frame, and enough of its record to tell who has written it.
const HEAD_BYTES: usize = FRAME_BYTES + KELSON_FIELD.len();

/// The advice where nothing tells whether etcd has run.
const ADVICE: &str = "put the missing files back; or, only if etcd has not run here since Kelson has, move \
                      `member/snap`, `member/rollback-window` and etcd's log out of the data directory, which \
                      gives up the rollback";

/// What a member keeps about its rollback window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WindowRecord {
    /// The last entry of etcd's log at the takeover.
    pub(crate) opened_at: u64,
    /// The time of the takeover, for people. Unit: milliseconds since 1970.
    pub(crate) etcd_seen_ms: u64,
    /// The inode of `member`. A copy of the directory has another, and does not own a log outside.
    pub(crate) inode: u64,
    /// The directory of etcd's log, relative to `member` unless it comes from `--wal-dir`.
    pub(crate) log_dir: PathBuf,
}

impl WindowRecord {
    /// `None` if the file is missing or damaged. That proves nothing about the window.
    pub(crate) fn read(member_dir: &Path) -> Result<Option<Self>, OpenError> {
        let path = member_dir.join(RECORD_FILE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| OpenError::unread("read", &path, error))?,
        };
        Ok(Self::decode(&bytes))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut lines = bytes.splitn(4, |byte| *byte == b'\n');
        let mut field = |name: &str| lines.next()?.strip_prefix(name.as_bytes());
        let number = |text: &[u8]| str::from_utf8(text).ok()?.parse().ok();
        Some(Self {
            opened_at: number(field("opened-at ")?)?,
            etcd_seen_ms: number(field("etcd-seen-ms ")?)?,
            inode: number(field("inode ")?)?,
            log_dir: OsStr::from_bytes(field("log ")?.strip_suffix(b"\n")?).into(),
        })
    }

    /// The bytes of its file.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self { opened_at, etcd_seen_ms, inode, log_dir } = self;
        let numbers =
            format!("opened-at {opened_at}\netcd-seen-ms {etcd_seen_ms}\ninode {inode}\nlog ");
        [numbers.as_bytes(), log_dir.as_os_str().as_bytes(), b"\n"].concat()
    }
}

/// Locks the directory of a stopped member for a tool that writes to it.
///
/// # Errors
/// It has no member, is in use, or etcd has run there since Kelson has.
pub fn open_member(data_dir: &Path) -> Result<DataDir, OpenError> {
    let dir = inspect_member(data_dir, Access::Write)?;
    dir.claim()?;
    Ok(dir)
}

/// As [`open_member`], but changes nothing.
///
/// # Errors
/// As for [`open_member`].
pub fn inspect_member(data_dir: &Path, access: Access) -> Result<DataDir, OpenError> {
    let member_dir = data_dir.join("member");
    if !has_current_member(&member_dir)? {
        refuse_etcd(&member_dir)?;
    }
    DataDir::inspect(data_dir, access)
}

/// Whether Kelson has a member here, and etcd's log does not show that etcd has run since. A start asks
/// more: see `EtcdFiles`.
pub(crate) fn has_current_member(member_dir: &Path) -> Result<bool, OpenError> {
    if !is_there(&member_dir.join("identity"))? {
        return Ok(false);
    }
    if has_placeholder(member_dir)? {
        return Ok(true);
    }
    let record = WindowRecord::read(member_dir)?;
    let log_dir = member_dir.join(record.map_or("wal".into(), |record| record.log_dir));
    Ok(!has_etcd_log(&log_dir)? || !has_etcd_written(&log_dir)?)
}

/// The sequence number and the index in the name of a file of etcd's log.
pub(crate) fn parse_log_name(name: &str) -> Option<(u64, u64)> {
    let (sequence, index) = name.strip_suffix(".wal")?.split_once('-')?;
    Some((u64::from_str_radix(sequence, 16).ok()?, u64::from_str_radix(index, 16).ok()?))
}

/// Whether etcd has promised anything that Kelson's files lack. Kelson begins a new file of etcd's log at each
/// start, so any record of etcd in the last file is newer.
pub(crate) fn has_etcd_written(log_dir: &Path) -> Result<bool, OpenError> {
    search_last_file(log_dir, |file| {
        let mut input = BufReader::with_capacity(1 << 18, file);
        let mut head = [0; HEAD_BYTES];
        loop {
            match input.read_exact(&mut head) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
                read => read?,
            }
            match record_len(&head) {
                Some(len) if head[FRAME_BYTES..] == KELSON_FIELD => {
                    input.seek_relative(len.cast_signed() - KELSON_FIELD.len() as i64)?;
                }
                _ => return Ok(is_etcds(&head)),
            }
        }
    })
}

/// For a damaged log, whose records cannot be followed: fails if anything in its last file looks like a
/// record of etcd.
pub(crate) fn check_etcd_has_not_written(log_dir: &Path) -> Result<(), OpenError> {
    let search = |mut file: File| {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(bytes.windows(HEAD_BYTES).step_by(FRAME_BYTES).any(is_etcds))
    };
    match search_last_file(log_dir, search)? {
        true => Err(unknown_writer(log_dir, "its last file is damaged")),
        false => Ok(()),
    }
}

/// The refusal of a member whose files may be older than etcd's.
pub(crate) fn unknown_writer(log_dir: &Path, why: &str) -> OpenError {
    let reason = format!("etcd's log cannot tell whether etcd has run: {why}");
    OpenError::Damaged { path: log_dir.to_owned(), reason, advice: ADVICE }
}

fn search_last_file(
    dir: &Path,
    search: impl FnOnce(File) -> io::Result<bool>,
) -> Result<bool, OpenError> {
    let scan = || {
        let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
        let names = names.collect::<io::Result<Vec<_>>>()?;
        let logs = names.iter().filter(|name| name.to_str().and_then(parse_log_name).is_some());
        let last = logs.max().ok_or_else(|| io::Error::other("it holds no log file"))?;
        search(File::open(dir.join(last))?)
    };
    scan().map_err(|error| OpenError::unread("read", dir, error))
}

/// The length after a frame, with the padding; `None` if these bytes are no frame.
fn record_len(head: &[u8]) -> Option<u64> {
    let frame = u64::from_le_bytes(*head.first_chunk()?);
    let len = frame & u64::from(u32::MAX);
    let padding = len.next_multiple_of(8) - len;
    let top = if padding == 0 { 0 } else { 0x80 | padding };
    (len > 0 && frame == top << 56 | len).then_some(len + padding)
}

/// etcd's records begin with their type and the tag of their checksum.
fn is_etcds(head: &[u8]) -> bool {
    record_len(head).is_some() && matches!(head[FRAME_BYTES..], [0x08, 1..=5, 0x10])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_has_these_bytes_and_no_part_of_them_is_one() {
        let bytes = b"opened-at 17\netcd-seen-ms 1799000000000\ninode 12\nlog /mnt/etcd log\n";
        let record = WindowRecord::decode(bytes).expect("decodes");
        assert_eq!((record.opened_at, record.log_dir.to_str()), (17, Some("/mnt/etcd log")));
        assert_eq!(record.encode(), bytes);
        assert!((0..bytes.len()).all(|len| WindowRecord::decode(&bytes[..len]).is_none()));
    }
}
