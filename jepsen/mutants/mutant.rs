//! Selects one of the errors that the patches in `jepsen/mutants` put into a copy of the product.
//! In that copy, `cargo xtask mutants` adds this file to the storage crate, which all others use.

use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};

/// The environment variable that names the mutant of a process.
const VARIABLE: &str = "KELSON_SABOTAGE";

/// The table of the mutants, as seen from the place of this file in the copy.
const TABLE: &str = include_str!("../../../jepsen/mutants/README.md");

static CHOSEN: OnceLock<Result<Option<&'static str>, String>> = OnceLock::new();

/// Whether this process has this mutant.
#[must_use]
pub fn is(name: &str) -> bool {
    matches!(CHOSEN.get_or_init(choose), Ok(Some(chosen)) if *chosen == name)
}

/// The name of this process's mutant, if it has one.
///
/// # Errors
/// The environment names an unknown mutant.
pub fn check() -> Result<Option<&'static str>, String> {
    CHOSEN.get_or_init(choose).clone()
}

fn choose() -> Result<Option<&'static str>, String> {
    let Some(name) = std::env::var_os(VARIABLE).filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    let mut known = TABLE.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next());
    let unknown = || format!("{VARIABLE}={} is not in jepsen/mutants/README.md", name.display());
    known.find(|known| *known == name).map(Some).ok_or_else(unknown)
}

/// True or false, depending on the clock.
#[must_use]
pub fn coin() -> bool {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.is_ok_and(|since| since.subsec_micros() % 2 == 1)
}
