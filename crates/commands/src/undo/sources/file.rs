//! Opens a snapshot file, also one that is compressed, as nightly jobs and Kelson's backups leave it.

use std::error::Error;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;

use flate2::bufread::MultiGzDecoder;
use kelson_etcd_files::{Database, DigestCheck, check_digest};

use crate::common::interrupt::Scratch;
use crate::common::room::Room;

const GZIP: &[u8] = &[0x1f, 0x8b];
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];
const AGE: &[u8] = b"age-encryption.org/";

/// A decompressed copy has no name any more, so nothing is left behind.
pub(crate) fn open(path: &Path, work_dir: &Path) -> Result<Database, Box<dyn Error>> {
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
        _ => return checked(path, path),
    };
    let scratch =
        Scratch::within(work_dir).map_err(|error| format!("{}: {error}", work_dir.display()))?;
    let plain = scratch.path().join("snapshot.db");
    let copied = copy(&mut decoder, &plain, &mut Room::new(work_dir));
    copied.map_err(|error| {
        format!("cannot decompress {shown} into {}: {error}", work_dir.display())
    })?;
    checked(&plain, path)
}

fn copy(from: &mut dyn Read, to: &Path, room: &mut Room) -> io::Result<()> {
    let mut file = File::create(to)?;
    let mut buffer = vec![0; 1 << 16];
    while let read @ 1.. = from.read(&mut buffer)? {
        room.take(read as u64)?;
        file.write_all(&buffer[..read])?;
    }
    Ok(())
}

fn checked(file: &Path, name: &Path) -> Result<Database, Box<dyn Error>> {
    let database = Database::open(file)?;
    match check_digest(file)? {
        DigestCheck::Differs { .. } => {
            Err(format!("{} is damaged: its SHA-256 differs", name.display()).into())
        }
        DigestCheck::Fits | DigestCheck::Missing => Ok(database),
    }
}
