//! Additional files that a member keeps next to the record of its rollback window: how much of the
//! window's time has elapsed, and why the window was abandoned. A member can start without either
//! file.

use std::fs;
use std::path::Path;
use std::time::Duration;

use kelson_storage::OpenError;
use kelson_storage::hooks::replace_file;

pub(super) const TIME_FILE: &str = "rollback-time";
pub(super) const GIVEN_UP_FILE: &str = "rollback-given-up";

/// How long the member has run since it last knew of a running etcd. If that is unknown, the window ends late.
pub(super) fn read_time(member_dir: &Path) -> Duration {
    let text = fs::read_to_string(member_dir.join(TIME_FILE)).unwrap_or_default();
    let (millis, crc) = text.split_once('\n').unwrap_or_default();
    let millis = millis.parse().ok().filter(|_| crc == checksum(millis));
    Duration::from_millis(millis.unwrap_or(0))
}

pub(super) fn write_time(member_dir: &Path, time: Duration) -> Result<(), OpenError> {
    let millis = time.as_millis().to_string();
    replace_file(&member_dir.join(TIME_FILE), format!("{millis}\n{}", checksum(&millis)).as_bytes())
}

fn checksum(text: &str) -> String {
    format!("crc {:08x}\n", crc32c::crc32c(text.as_bytes()))
}

/// A window that its member has given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GivenUp {
    /// The last entry of etcd's log at the takeover.
    pub opened_at: u64,
    /// Why.
    pub reason: String,
}

impl GivenUp {
    /// What an earlier run has noted in the directory `member`. Blocking.
    #[must_use]
    pub fn read(member_dir: &Path) -> Option<Self> {
        let text = fs::read_to_string(member_dir.join(GIVEN_UP_FILE)).ok()?;
        let (opened_at, reason) = text.strip_prefix("opened-at ")?.split_once('\n')?;
        Some(Self { opened_at: opened_at.parse().ok()?, reason: reason.trim_end().to_owned() })
    }

    pub(super) fn write(&self, member_dir: &Path) -> Result<(), OpenError> {
        let text = format!("opened-at {}\n{}\n", self.opened_at, self.reason);
        replace_file(&member_dir.join(GIVEN_UP_FILE), text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notes_have_these_bytes_and_a_damaged_time_is_zero() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        write_time(dir, Duration::from_secs(60)).expect("writes");
        let text = fs::read_to_string(dir.join(TIME_FILE)).expect("reads");
        assert!(text.starts_with("60000\ncrc "), "{text}");
        assert_eq!(read_time(dir), Duration::from_secs(60));
        fs::write(dir.join(TIME_FILE), text.replacen('6', "7", 1)).expect("writes");
        assert_eq!(read_time(dir), Duration::ZERO);
        fs::write(dir.join(GIVEN_UP_FILE), "opened-at 17\nits disk is full\n").expect("writes");
        let given_up = GivenUp { opened_at: 17, reason: "its disk is full".to_owned() };
        assert_eq!(GivenUp::read(dir), Some(given_up));
    }
}
