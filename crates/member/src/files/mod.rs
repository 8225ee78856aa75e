//! Works on the files of a member that is not running: `gather` collects the facts, `open` performs
//! the steps that need no other member, and `advice` formats the message of a refusal.

pub(crate) mod advice;
pub(crate) mod gather;
pub(crate) mod open;
