//! The files of a member that does not run: `gather` finds the facts, `open` takes the steps that need no other
//! member, and `advice` words a refusal.

pub(crate) mod advice;
pub(crate) mod gather;
pub(crate) mod open;
