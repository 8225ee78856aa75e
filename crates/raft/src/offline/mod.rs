//! Work on the files of a member that does not run.

pub(crate) mod advice;
pub(crate) mod check;
pub(crate) mod dump;
pub(crate) mod export;
pub(crate) mod gather;
pub(crate) mod open;
pub(crate) mod readdress;
pub(crate) mod recover;
pub(crate) mod replay;
pub(crate) mod restore;
pub(crate) mod roster;
pub(crate) mod salvage;
pub(crate) mod seed;
pub(crate) mod survey;
pub(crate) mod takeover;
