//! Opens a snapshot file, also one that is compressed, as nightly jobs and Kelson's backups leave it.

use std::error::Error;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;

use flate2::bufread::MultiGzDecoder;
use kelson_etcd_files::{Database, DigestCheck, DigestChecker, check_digest};

use crate::common::interrupt::Scratch;
use crate::common::room::Room;
use crate::restore::History;

const GZIP: &[u8] = &[0x1f, 0x8b];
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];
const AGE: &[u8] = b"age-encryption.org/";

/// A decompressed copy has no name any more, so nothing is left behind. The digest of an uncompressed file is checked
/// while its rows are read for the first time.
pub(crate) fn open(path: &Path, work_dir: &Path) -> Result<History, Box<dyn Error>> {
    let shown = path.display();
    let unread = |error| format!("cannot read {shown}: {error}");
    let mut file = BufReader::new(File::open(path).map_err(unread)?);
    let mut decoder: Box<dyn Read> = match file.fill_buf().map_err(unread)? {
        head if head.starts_with(GZIP) => Box::new(MultiGzDecoder::new(file)),
        head if head.starts_with(ZSTD) => Box::new(zstd::Decoder::with_buffer(file)?),
        head if head.starts_with(AGE) => {
            return Err(format!(
                "{shown} is encrypted: name its repository and add --backup-key-file, or run `age -d` first"
            )
            .into());
        }
        _ => {
            let history = History::of(Database::open(path)?)?;
            let path = path.to_owned();
            let check =
                move || require_sound(check_digest(&path).map_err(|it| it.to_string())?, &path);
            return Ok(history.checked_by(std::thread::Builder::new().spawn(check)?));
        }
    };
    let scratch =
        Scratch::within(work_dir).map_err(|error| format!("{}: {error}", work_dir.display()))?;
    let plain = scratch.path().join("snapshot.db");
    let copied = copy(&mut decoder, &plain, &mut Room::new(work_dir));
    let digest = copied.map_err(|error| {
        format!("cannot decompress {shown} into {}: {error}", work_dir.display())
    })?;
    let database = Database::open(&plain)?;
    require_sound(digest, path)?;
    History::of(database)
}

fn copy(from: &mut dyn Read, to: &Path, room: &mut Room) -> io::Result<DigestCheck> {
    let mut file = File::create(to)?;
    let mut digest = DigestChecker::default();
    let mut buffer = vec![0; 1 << 16];
    while let read @ 1.. = from.read(&mut buffer)? {
        room.take(read as u64)?;
        digest.add(&buffer[..read]);
        file.write_all(&buffer[..read])?;
    }
    Ok(digest.finish())
}

fn require_sound(digest: DigestCheck, name: &Path) -> Result<(), String> {
    match digest {
        DigestCheck::Differs { .. } => {
            Err(format!("{} is damaged: its SHA-256 differs", name.display()))
        }
        DigestCheck::Fits | DigestCheck::Missing => Ok(()),
    }
}
