//! The data that the benchmarks share: keys, values and batches like those of kube-apiserver.
//!
//! Each module uses only those above it in this list:
//!
//! - `state`: a store with these data.

pub mod state;
