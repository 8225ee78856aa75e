//! The offline tools: the implementation of the commands that work on the files of a stopped
//! member.

pub(crate) mod check;
pub(crate) mod dump;
pub(crate) mod migrate;
pub(crate) mod readdress;
pub(crate) mod recover;
pub(crate) mod replace;
pub(crate) mod replay;
pub(crate) mod restore;
pub(crate) mod salvage;
pub(crate) mod survey;
