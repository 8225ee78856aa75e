//! The two kinds of NOSPACE alarm. Clients see both as etcd's NOSPACE.
//!
//! Under the ordinary NOSPACE alarm, every write is refused when it is applied. Under
//! [`NOSPACE_WITH_RESERVE`], no write is refused at that stage: each member instead refuses writes
//! before it proposes them, and so can accept some. Every version stores alarms of unknown types,
//! so members of different versions still apply the log with the same results.

use kelson_api::etcdserverpb::{AlarmMember, AlarmType};

/// The stored type of the NOSPACE alarm that still allows some writes, which use reserved space.
/// The ordinary NOSPACE alarm refuses all writes.
pub const NOSPACE_WITH_RESERVE: i32 = 1001;

/// Converts a stored alarm to the form for clients and for etcd's files, in which both kinds of
/// NOSPACE alarm have the same type.
#[must_use]
pub fn public_alarm(stored: AlarmMember) -> AlarmMember {
    match stored.alarm {
        NOSPACE_WITH_RESERVE => AlarmMember { alarm: AlarmType::Nospace as i32, ..stored },
        _ => stored,
    }
}
