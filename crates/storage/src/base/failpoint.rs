//! Failpoints: named places in the code where a test can crash or delay the process. They use the
//! names and the terms of etcd's failpoints (gofail), so that etcd's robustness suite can control
//! them. They exist only with the cargo feature `failpoints`; without it these functions are empty.
//! All crates use this module; the HTTP endpoint is in `kelson_server`. docs/internals/TESTING.md describes
//! each failpoint.

/// Marks a failpoint: ends the process or sleeps on this thread, if a test has armed it.
#[cfg(not(feature = "failpoints"))]
#[inline(always)]
pub fn hit(_name: &'static str) {}

/// As [`hit`], for code that must not block its thread: the caller has to sleep for the returned
/// time.
#[cfg(not(feature = "failpoints"))]
#[inline(always)]
pub fn delay(_name: &'static str) -> Option<std::time::Duration> {
    None
}

/// As [`hit`], for the saving of log records: [`save_sleeps`] returns true during the sleep.
#[cfg(not(feature = "failpoints"))]
#[inline(always)]
pub fn hit_in_save(_name: &'static str) {}

/// Whether a save of log records is sleeping, see [`hit_in_save`]. Reads wait until it ends.
#[cfg(not(feature = "failpoints"))]
#[inline(always)]
#[must_use]
pub fn save_sleeps() -> bool {
    false
}

#[cfg(feature = "failpoints")]
pub use armed::*;

#[cfg(feature = "failpoints")]
mod armed {
    use std::collections::BTreeMap;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use parking_lot::Mutex;

    /// The names of the listed failpoints, sorted.
    pub const NAMES: [&str; 24] = [
        "afterCommit",
        "afterStartDBTxn",
        "afterWritebackBuf",
        "beforeApplyOneConfChange",
        "beforeApplyOneEntryNormal",
        "beforeCheckpointInLeaseRenew",
        "beforeCommit",
        "beforeSendWatchResponse",
        "beforeStartDBTxn",
        "beforeWritebackBuf",
        "commitAfterPreCommitHook",
        "commitBeforePreCommitHook",
        "compactAfterCommitBatch",
        "compactAfterCommitScheduledCompact",
        "compactAfterSetFinishedCompact",
        "compactBeforeCommitBatch",
        "compactBeforeCommitScheduledCompact",
        "compactBeforeSetFinishedCompact",
        "defragBeforeCopy",
        "defragBeforeRename",
        "raftAfterSave",
        "raftBeforeFollowerSend",
        "raftBeforeLeaderSend",
        "raftBeforeSave",
    ];

    /// Failpoints around the installation of a snapshot. They can be armed but are not listed.
    /// etcd's suite expects a listed one to be hit after a member has missed a second or two of
    /// writes, but here such a member still catches up from the log.
    pub const UNLISTED: [&str; 6] = [
        "applyBeforeOpenSnapshot",
        "raftAfterApplySnap",
        "raftAfterSaveSnap",
        "raftAfterWALRelease",
        "raftBeforeApplySnap",
        "raftBeforeSaveSnap",
    ];

    /// Why a failpoint cannot be controlled. The texts begin like those of gofail.
    #[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
    pub enum FailpointError {
        /// There is no failpoint with this name.
        #[error("failpoint: failpoint does not exist: {0:?}")]
        Missing(String),
        /// The failpoint is not armed.
        #[error("failpoint: failpoint is disabled")]
        Disabled,
        /// The term is invalid.
        #[error("failpoint: {0:?} is none of panic, sleep(ms), sleep(\"1s\"), off, N*term")]
        Term(String),
    }

    #[derive(Clone, Debug)]
    struct Armed {
        /// The term as it was written.
        text: String,
        /// How many more times it may act; `None` = no limit.
        left: Option<u32>,
        action: Action,
        /// How often it has acted.
        count: u64,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Action {
        Panic,
        Sleep(Duration),
    }

    static ARMED: Mutex<BTreeMap<&'static str, Armed>> = Mutex::new(BTreeMap::new());
    /// Number of log saves that are sleeping.
    static SLEEPING_SAVES: AtomicUsize = AtomicUsize::new(0);

    /// Marks a failpoint: ends the process or sleeps on this thread, if a test has armed it.
    pub fn hit(name: &'static str) {
        if let Some(time) = delay(name) {
            crate::base::blocking::blocking(|| std::thread::sleep(time));
        }
    }

    /// As [`hit`], for the saving of log records: [`save_sleeps`] returns true during the sleep.
    pub fn hit_in_save(name: &'static str) {
        if let Some(time) = delay(name) {
            SLEEPING_SAVES.fetch_add(1, Ordering::SeqCst);
            std::thread::sleep(time);
            SLEEPING_SAVES.fetch_sub(1, Ordering::SeqCst);
        }
    }

    /// Whether a save of log records is sleeping, see [`hit_in_save`]. Reads wait until it ends, as
    /// in etcd, where one loop saves records and answers reads. etcd's suite lets a client write
    /// again after a failure only once a read has succeeded. If reads did not wait, every client
    /// would leave several writes unanswered during one sleep, and the suite's search for a valid
    /// order could take minutes.
    #[must_use]
    pub fn save_sleeps() -> bool {
        SLEEPING_SAVES.load(Ordering::SeqCst) > 0
    }

    /// As [`hit`], for code that must not block its thread: the caller has to sleep for the
    /// returned time.
    pub fn delay(name: &'static str) -> Option<Duration> {
        debug_assert!(NAMES.contains(&name) || UNLISTED.contains(&name), "{name}");
        let mut all = ARMED.lock();
        let armed = all.get_mut(name)?;
        match &mut armed.left {
            Some(0) => return None,
            Some(left) => *left -= 1,
            None => {}
        }
        armed.count += 1;
        match armed.action {
            // Like a crash: no destructor runs and nothing is flushed.
            Action::Panic => {
                eprintln!("kelson: failpoint {name}: panic");
                std::process::abort();
            }
            Action::Sleep(time) => Some(time),
        }
    }

    /// Arms a failpoint. The term is `panic`, `sleep(20)` (milliseconds), `sleep("1s")` or `off`.
    /// The prefix `3*` limits it to the first three times.
    ///
    /// # Errors
    /// The failpoint does not exist, or the term is invalid.
    pub fn arm(name: &str, term: &str) -> Result<(), FailpointError> {
        let name = known(name)?;
        let text = term.trim();
        let (left, action) = match text.split_once('*') {
            None => (None, text),
            Some((count, action)) => {
                let count = count.parse().map_err(|_| refused(text))?;
                (Some(count), action)
            }
        };
        let armed = parse(action).ok_or_else(|| refused(text))?;
        let mut all = ARMED.lock();
        match armed {
            None => all.remove(name),
            Some(action) => {
                all.insert(name, Armed { text: text.to_owned(), left, action, count: 0 })
            }
        };
        Ok(())
    }

    /// Arms the failpoints listed in `GOFAIL_FAILPOINTS`: `name=term;name=term`.
    ///
    /// # Errors
    /// As [`arm`].
    pub fn arm_all(text: &str) -> Result<(), FailpointError> {
        for part in text.split(';').filter(|part| !part.trim().is_empty()) {
            let (name, term) = part.split_once('=').ok_or_else(|| refused(part))?;
            arm(name.trim(), term)?;
        }
        Ok(())
    }

    /// Disarms a failpoint.
    ///
    /// # Errors
    /// The failpoint does not exist, or it is not armed.
    pub fn disarm(name: &str) -> Result<(), FailpointError> {
        let name = known(name)?;
        let was = ARMED.lock().remove(name);
        was.map(drop).ok_or(FailpointError::Disabled)
    }

    /// The term of an armed failpoint, empty if it is not armed, and how often it has acted since.
    ///
    /// # Errors
    /// The failpoint does not exist.
    pub fn status(name: &str) -> Result<(String, u64), FailpointError> {
        let name = known(name)?;
        let all = ARMED.lock();
        Ok(all.get(name).map_or_else(Default::default, |armed| (armed.text.clone(), armed.count)))
    }

    fn known(name: &str) -> Result<&'static str, FailpointError> {
        let found = NAMES.iter().chain(&UNLISTED).find(|known| **known == name);
        found.copied().ok_or_else(|| FailpointError::Missing(name.to_owned()))
    }

    fn refused(text: &str) -> FailpointError {
        FailpointError::Term(text.to_owned())
    }

    /// `None`: the action is invalid; `Some(None)`: off.
    #[allow(clippy::option_option, reason = "both have a name here")]
    fn parse(action: &str) -> Option<Option<Action>> {
        if action == "off" {
            return Some(None);
        }
        if action == "panic" || action.starts_with("panic(") {
            return Some(Some(Action::Panic));
        }
        let time = action.strip_prefix("sleep(")?.strip_suffix(')')?;
        let quoted = time.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        let millis = match quoted {
            None => time.parse::<u64>().ok()?,
            Some(text) => match text.strip_suffix("ms") {
                Some(millis) => millis.parse().ok()?,
                None => text.strip_suffix('s')?.parse::<u64>().ok()?.checked_mul(1000)?,
            },
        };
        Some(Some(Action::Sleep(Duration::from_millis(millis))))
    }
}
