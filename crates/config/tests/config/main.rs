//! Tests how flags, environment variables and config files are parsed into settings, and which
//! settings are refused.

mod files;
mod flags;
