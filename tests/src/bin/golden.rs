//! Runs golden scripts against a binary. `cargo xtask golden` builds and starts it.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use kelson_tests::script::{self, Transport};

#[derive(Parser)]
struct Args {
    binary: PathBuf,
    /// Write the answers into the scripts; use it only with a real etcd
    #[arg(long)]
    bless: bool,
    #[arg(long)]
    tls: bool,
    /// Only the scripts with this in their path
    filters: Vec<String>,
}

fn main() -> ExitCode {
    let Args { binary, bless, tls, filters } = Args::parse();
    let transport = if tls { Transport::Tls } else { Transport::Plain };
    let mut paths = script::all();
    paths.retain(|path| {
        let name = path.display().to_string();
        filters.is_empty() || filters.iter().any(|filter| name.contains(filter))
    });
    let mut passed = 0;
    let mut failed = 0;
    let mut pairs = 0;
    for outcome in script::run_all(paths, &binary, transport) {
        pairs += outcome.pairs;
        match outcome.verdict {
            Ok(()) => passed += 1,
            Err(difference) => {
                failed += 1;
                println!("{difference}");
            }
        }
        if bless {
            std::fs::write(&outcome.path, outcome.text).expect("the script file is writable");
        }
    }
    println!("golden: {pairs} request/response pairs");
    println!("{passed} passed, {failed} failed");
    if failed == 0 || bless { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
