//! The tests that run the binary `kelson` and read what it prints.

mod bench;
mod config_exit_codes;
mod ctl;
mod gateway;
mod http_endpoints;
mod import;
mod log;
mod offline_tools;
mod process;
mod startup_lines;
