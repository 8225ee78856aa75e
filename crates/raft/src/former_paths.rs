//! Items that have another name now, for programs that use the old one.

pub use crate::core::error::TakeoverError as AdoptError;
pub use crate::offline::takeover::{
    PreparedTakeover as EtcdImport, prepare_takeover as import_etcd,
};
