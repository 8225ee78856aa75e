//! Simulations that check what Kelson promises after crashes and faults.
//!
//! - Crash points: record every file system call of one member, rebuild the files that a kill or a
//!   power cut after each call would leave, start a member on them and check what it finds.
//! - Failed calls (`calls`): the same, but one system call returns an error instead of a crash.
//! - Simulated clusters (`cluster`): whole members on a simulated network, with disks and a clock
//!   that follow a seed.
//!
//! The crash points use the storage crate only through its public API and its system calls.
//!
//! Each module uses only those above it in this list:
//!
//! - `args`: the options that several commands share.
//! - `sys`: system calls.
//! - `crew`: runs work in several processes.
//! - `trace`: the recorded calls of a run.
//! - `traced`: reads the calls of a traced process.
//! - `record`: makes a trace.
//! - `disk`: what is durable after each call.
//! - `image`: the files after a crash.
//! - `cuts`: where a run is cut.
//! - `flaw`: plants errors in a trace.
//! - `model`: what the store must hold.
//! - `plan`: the operations of a seed.
//! - `member`: one member on real files.
//! - `run`: carries a plan out.
//! - `promise`: what the member has promised at each call.
//! - `recover`: starts a member on an image, and checks it.
//! - `worker`: a process that does this for many cuts.
//! - `enumerate`: all crash points of a run.
//! - `old_files`: files from an earlier moment.
//! - `calls`: failed calls.
//! - `cluster`: simulated clusters.

pub mod args;
pub mod calls;
pub mod cluster;
mod crew;
pub mod cuts;
pub mod disk;
pub mod enumerate;
pub mod flaw;
pub mod image;
pub mod member;
pub mod model;
pub mod old_files;
pub mod plan;
pub mod promise;
pub mod record;
pub mod recover;
pub mod run;
mod sys;
pub mod trace;
mod traced;
pub mod worker;
