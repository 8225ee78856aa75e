//! The two kinds of NOSPACE alarm. Clients see both as etcd's NOSPACE.
//!
//! Under etcd's kind, applying refuses every write. Under the kind [`NOSPACE_WITH_RESERVE`], applying refuses
//! nothing: each member refuses writes before it proposes them, and so can accept some. Every version stores an alarm
//! of a type that it does not know, so members of different versions still apply the log with the same results.

use kelson_api::etcdserverpb::{AlarmMember, AlarmType};

/// The stored type of a NOSPACE alarm under which the members may accept writes from a reserve.
pub const NOSPACE_WITH_RESERVE: i32 = 1001;

/// Converts a stored alarm to the alarm that clients and etcd's files get.
#[must_use]
pub fn public_alarm(stored: AlarmMember) -> AlarmMember {
    match stored.alarm {
        NOSPACE_WITH_RESERVE => AlarmMember { alarm: AlarmType::Nospace as i32, ..stored },
        _ => stored,
    }
}
