//! The files with changes. Their names tell what they have: `TIME-after-N-until-M-CHAIN.changes` has
//! the revisions after N until M. Files with the same chain continue each other.

use std::io::Read;
use std::path::Path;

use super::block::{Block, Blocks};
use crate::error::BackupError;
use crate::place::Place;
use crate::utc::UtcTime;

const ENDING: &str = ".changes";
/// Hexadecimal digits in the name of a chain.
const CHAIN_LEN: usize = 16;

/// What the name of a file tells.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeFile {
    /// When its first block was made.
    pub time: UtcTime,
    /// The revision before the first one.
    pub after: i64,
    /// The last revision.
    pub last: i64,
    /// Files of one chain continue each other, without a gap and in one history.
    pub chain: String,
}

impl ChangeFile {
    /// The name of the file in its place.
    pub fn name(&self) -> String {
        let Self { time, after, last, chain } = self;
        format!("{}-after-{after}-until-{last}-{chain}{ENDING}", time.in_file_name())
    }

    /// `None`: the file is foreign.
    fn parse(name: &str) -> Option<Self> {
        let (time, rest) = name.strip_suffix(ENDING)?.split_once("-after-")?;
        let (after, rest) = rest.split_once("-until-")?;
        let (last, chain) = rest.split_once('-')?;
        let is_chain =
            chain.len() == CHAIN_LEN && chain.bytes().all(|byte| byte.is_ascii_hexdigit());
        let (after, last) = (after.parse().ok()?, last.parse().ok()?);
        let file = Self { time: UtcTime::parse(time)?, after, last, chain: chain.to_owned() };
        (is_chain && file.name() == name).then_some(file)
    }

    /// Reads its blocks. Further ones follow if the leader has continued the file since it was listed, and
    /// has so given it another name.
    pub fn blocks(&self, place: &Place) -> Result<Blocks<Box<dyn Read + Send>>, BackupError> {
        let mut file = self.clone();
        loop {
            let missing = match place.read(&file.name()) {
                Err(missing @ BackupError::Damaged { .. }) => missing,
                read => return Ok(Blocks::new(Path::new(&file.name()), read?)),
            };
            let continues = |other: &Self| {
                other.last > file.last && *other == Self { last: other.last, ..file.clone() }
            };
            file = files(place)?.into_iter().rfind(continues).ok_or(missing)?;
        }
    }

    /// Reads the first block.
    pub fn first_block(&self, place: &Place) -> Result<Block, BackupError> {
        let empty = || BackupError::damaged(Path::new(&self.name()), "it is empty");
        self.blocks(place)?.next().unwrap_or_else(|| Err(empty()))
    }
}

/// All files with changes in a place, by ascending revisions.
pub fn files(place: &Place) -> Result<Vec<ChangeFile>, BackupError> {
    let names = place.names()?;
    let mut files: Vec<_> = names.iter().filter_map(|(name, _)| ChangeFile::parse(name)).collect();
    files.sort_by(|left, right| {
        let key = |file: &ChangeFile| (file.after, file.last, file.time);
        key(left).cmp(&key(right)).then_with(|| left.chain.cmp(&right.chain))
    });
    Ok(files)
}

/// A new name for a chain.
pub fn new_chain() -> Result<String, getrandom::Error> {
    Ok(format!("{:016x}", getrandom::u64()?))
}

#[cfg(test)]
mod tests {
    use super::super::block::tests::block;
    use super::*;

    #[test]
    fn a_file_is_found_after_the_leader_has_continued_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let place = Place::Folder(dir.path().to_owned());
        let chain = new_chain().expect("random numbers");
        let listed = ChangeFile { time: UtcTime::now(), after: 1, last: 5, chain };
        let write = |file: ChangeFile| {
            let content = block(file.after, file.last, "k").pack().expect("packs");
            place.write(&file.name(), &content).expect("writes");
        };
        write(ChangeFile { after: 5, last: 9, ..listed.clone() });
        write(ChangeFile { last: 8, chain: new_chain().expect("numbers"), ..listed.clone() });
        let missing = listed.first_block(&place).expect_err("none continues it");
        assert!(missing.to_string().ends_with("it is missing"), "{missing}");
        write(ChangeFile { last: 7, ..listed.clone() });
        assert_eq!(listed.first_block(&place).expect("it is continued").last, 7);
    }

    #[test]
    fn a_name_tells_what_is_in_the_file() {
        let chain = new_chain().expect("random numbers");
        let time = UtcTime::parse("2026-12-24T18:30:05Z").expect("a time");
        let file = ChangeFile { time, after: 12, last: 34, chain: chain.clone() };
        let name = file.name();
        assert_eq!(name, format!("2026-12-24T18-30-05Z-after-12-until-34-{chain}.changes"));
        assert_eq!(ChangeFile::parse(&name), Some(file));
        let foreign = ["x.changes", "2026-12-24T18-30-05Z-after-12-until-34-x.changes"];
        for name in foreign.into_iter().chain([&name[1..], &name[..name.len() - 1]]) {
            assert_eq!(ChangeFile::parse(name), None, "{name}");
        }
    }
}
