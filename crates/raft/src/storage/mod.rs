//! openraft's log and state machine, built on the storage crate. The callers that wait for an
//! applied command and the status of the member are here too, because applying entries serves
//! both.

pub(crate) mod last_request;
mod leaders;
pub(crate) mod log_store;
#[cfg(test)]
mod log_suite;
pub(crate) mod state_machine;
pub(crate) mod status;
pub(crate) mod waiters;
