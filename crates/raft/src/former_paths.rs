//! Items that have another name now, for programs that use the old one.

pub use crate::core::epoch::epoch_of as history_of;
pub use crate::core::error::TakeoverError as AdoptError;
pub use crate::offline::restore::restore_decompressed as restore_unpacked;
pub use crate::offline::takeover::{
    PreparedTakeover as EtcdImport, prepare_takeover as import_etcd,
};
pub use crate::snapshot::blocking_throttle::BlockingThrottle as Pace;
