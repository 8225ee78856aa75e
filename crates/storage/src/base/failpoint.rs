//! Failpoints: named places in the code where a test can crash or delay the process. They use the
//! names and the terms of etcd's failpoints (gofail), so that etcd's robustness suite can control
//! them. They exist only with the cargo feature `failpoints`; without it these functions are empty.
//! All crates use this module; the HTTP endpoint is in `kelson_server`. docs/internals/TESTING.md
//! describes each failpoint.

/// Marks a failpoint: ends the process or sleeps on this thread, if a test has armed it.
#[cfg(not(feature = "failpoints"))]
#[inline(always)]
pub fn hit(_name: &'static str) {}

/// Like [`hit`], but for code that must not block its thread. Instead of sleeping, this function
/// returns the duration for which the caller must sleep.
#[cfg(not(feature = "failpoints"))]
#[inline(always)]
pub fn delay(_name: &'static str) -> Option<std::time::Duration> {
    None
}

/// Like [`hit`], but for failpoints in the code that writes log records. [`save_sleeps`] returns
/// true while such a failpoint sleeps.
#[cfg(not(feature = "failpoints"))]
#[inline(always)]
pub fn hit_in_save(_name: &'static str) {}

/// Returns true while a write of log records sleeps in [`hit_in_save`]. Reads wait until the sleep
/// ends.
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

    /// The sorted names of the failpoints that are advertised to etcd's robustness suite.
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

    /// Failpoints around the installation of a snapshot. These failpoints can be armed, but are not
    /// advertised. etcd's robustness suite expects an advertised snapshot failpoint to be hit after
    /// a member has missed a second or two of writes. In Kelson, such a member catches up from the
    /// log instead.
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
        /// The term, which is gofail's name for the action of a failpoint, cannot be parsed.
        #[error("failpoint: {0:?} is none of panic, sleep(ms), sleep(\"1s\"), off, N*term")]
        Term(String),
    }

    #[derive(Clone, Debug)]
    struct Armed {
        /// The gofail term exactly as the test supplied it.
        text: String,
        /// The number of times that the failpoint may still trigger, or `None` if there is no
        /// limit.
        left: Option<u32>,
        action: Action,
        /// The number of times that the failpoint has triggered since it was armed.
        count: u64,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Action {
        Panic,
        Sleep(Duration),
    }

    static ARMED: Mutex<BTreeMap<&'static str, Armed>> = Mutex::new(BTreeMap::new());
    /// The number of log writes that are currently sleeping in a failpoint.
    static SLEEPING_SAVES: AtomicUsize = AtomicUsize::new(0);

    /// Marks a failpoint: ends the process or sleeps on this thread, if a test has armed it.
    pub fn hit(name: &'static str) {
        if let Some(time) = delay(name) {
            crate::base::blocking::blocking(|| std::thread::sleep(time));
        }
    }

    /// Like [`hit`], but for failpoints in the code that writes log records. [`save_sleeps`]
    /// returns true while such a failpoint sleeps.
    pub fn hit_in_save(name: &'static str) {
        if let Some(time) = delay(name) {
            SLEEPING_SAVES.fetch_add(1, Ordering::SeqCst);
            std::thread::sleep(time);
            SLEEPING_SAVES.fetch_sub(1, Ordering::SeqCst);
        }
    }

    /// Returns true while a write of log records sleeps in [`hit_in_save`]. Reads wait until the
    /// sleep ends, as they do in etcd, where a single loop both writes records and answers reads.
    ///
    /// After a failed write, etcd's robustness suite lets a client write again only once a read has
    /// succeeded. If reads did not wait for the sleep, every client would leave several writes
    /// unanswered during one sleep, and the suite's linearizability check could take minutes.
    #[must_use]
    pub fn save_sleeps() -> bool {
        SLEEPING_SAVES.load(Ordering::SeqCst) > 0
    }

    /// Like [`hit`], but for code that must not block its thread. Instead of sleeping, this
    /// function returns the duration for which the caller must sleep.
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
            // Abort to simulate a crash: no destructor runs and nothing is flushed.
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
    /// Returns the same errors as [`arm`].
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

    /// Returns the term with which a failpoint is armed, and the number of times it has triggered
    /// since it was armed. The term is empty if the failpoint is not armed.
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

    /// Parses the action of a term. Returns `None` if the action is invalid, and `Some(None)` if
    /// the action is `off`.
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
