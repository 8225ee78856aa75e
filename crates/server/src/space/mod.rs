//! The limits on the size of the store, and the NOSPACE alarm.
//!
//! - `quota` admits writes, and raises the alarm if a write does not fit.
//! - `disks` asks the voters for their free disk space, and `disk` keeps the alarm raised while a quorum has none.
//! - `reclaim` defragments the store, and clears the alarm when the store is below its quota again.
//! - `compact` implements automatic compaction, and `bootstrap` the defragmentation at the start.

pub(crate) mod bootstrap;
pub(crate) mod compact;
pub(crate) mod disk;
mod disks;
pub(crate) mod quota;
pub(crate) mod reclaim;

use std::sync::atomic::{AtomicBool, Ordering};

use tonic::metadata::MetadataMap;

use crate::app::App;

/// Header of a reply to the `Chain` RPC: the member defragments by itself, or waits for its turn.
const DEFRAGMENTING: &str = "kelson-defragmenting";

/// The state that the quota and the tasks of this module share.
#[derive(Default)]
pub(crate) struct SpaceState {
    alarm_causes: AlarmCauses,
    /// This member defragments by itself, or asks for its turn.
    is_defragmenting: AtomicBool,
}

/// Why this member has raised its NOSPACE alarm. An alarm without a cause was raised by a client.
#[derive(Default)]
struct AlarmCauses {
    /// The database has reached its quota, or its keys the memory limit.
    quota: AtomicBool,
    /// The disks of too many voters are full.
    disks: AtomicBool,
    /// It was not active before that, so it ends with that.
    only_disks: AtomicBool,
    survey: disks::DiskSurvey,
    /// The alarm stood when this member had caught up after its start. Nobody knows who raised it.
    earlier_start: AtomicBool,
}

impl SpaceState {
    /// Records whether this member's alarm is left from an earlier start. Call it after the member has
    /// published itself: until then, its log may lack an alarm that it has proposed.
    pub(crate) fn note_earlier_alarm(&self, app: &App) {
        self.alarm_causes.earlier_start.store(quota::is_raised(app), Ordering::Release);
    }

    /// Adds this feature's header to a reply to the `Chain` RPC.
    pub(crate) fn write_headers(&self, headers: &mut MetadataMap) {
        if self.is_defragmenting.load(Ordering::SeqCst) {
            headers.insert(DEFRAGMENTING, 1_u32.into());
        }
    }
}
