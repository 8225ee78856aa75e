//! The building blocks of all other modules: data types, rows, options, errors, timeouts,
//! histograms and failpoints.

pub(crate) mod access;
pub(crate) mod address;
pub(crate) mod blocking;
pub(crate) mod compressed;
pub(crate) mod crc;
pub(crate) mod error;
pub mod failpoint;
pub(crate) mod foreign;
pub(crate) mod handle;
pub(crate) mod options;
pub(crate) mod pipeline;
pub(crate) mod preallocation;
pub(crate) mod row;
pub(crate) mod sync_delay;
pub(crate) mod timeout;
pub(crate) mod times;
pub(crate) mod types;
