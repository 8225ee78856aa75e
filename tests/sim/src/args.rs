//! The options that several commands share.

use std::path::PathBuf;

/// How many processes work at the same time.
#[derive(clap::Args, Clone, Copy)]
pub struct Workers {
    /// Processes that work at the same time, 1 to 64
    #[arg(long, default_value_t = 2)]
    workers: usize,
}

impl Workers {
    /// The number, within its limits.
    pub fn count(self) -> usize {
        self.workers.clamp(1, 64)
    }
}

/// The default of `--keep`.
pub fn keep_dir() -> PathBuf {
    std::env::temp_dir().join("kelson-sim")
}
