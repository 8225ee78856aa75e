//! How flags, variables and config files become settings, and what is refused.

mod files;
mod flags;
