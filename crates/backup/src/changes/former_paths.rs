//! Items that have another name now, for programs that use the old one.

pub use super::block::{StateDigest as Seal, TimeIndexEntry as Mark};
pub use super::catalog::ListedTimeline as Listed;
pub use super::current_timeline::CurrentTimeline as Lineage;
pub use super::point::RecoveryPoint as Moment;
pub use super::points::{RecoveryPointError as MomentError, RecoveryPoints as Moments};
pub use super::ship::PinHandle as Hold;
pub use super::time_index::TimeIndex as Marks;
