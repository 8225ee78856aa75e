//! Prints the table of pasts: `pasts [--before=]ETCD...`, with the programs from the oldest to the
//! newest. Each gets a row, unless it has `--before=`: then it is only the release from which the next
//! one is upgraded. `KELSON_BIN` selects the server, and `KELSON_PASTS` some columns, with commas.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Instant;

use kelson_tests::pasts::{self, Etcd, Outcome, Past};

/// Clusters that run at the same time. They mostly wait.
const SIDE_BY_SIDE: usize = 4;

fn main() -> ExitCode {
    let chosen = std::env::var("KELSON_PASTS").ok();
    let is_chosen = |name| chosen.as_ref().is_none_or(|all| all.split(',').any(|one| one == name));
    let columns: Vec<_> = Past::ALL.into_iter().filter(|(_, name)| is_chosen(*name)).collect();
    let (mut rows, mut before) = (Vec::new(), None);
    for argument in std::env::args().skip(1) {
        let program = argument.strip_prefix("--before=");
        let etcd = Etcd::at(program.unwrap_or(&argument).as_ref());
        let before = before.replace(etcd.clone());
        rows.extend(program.is_none().then_some((etcd, before)));
    }
    if rows.is_empty() || columns.is_empty() {
        let names = Past::ALL.map(|(_, name)| name).join(",");
        eprintln!("usage: [KELSON_PASTS={names}] pasts [--before=]ETCD...");
        return ExitCode::FAILURE;
    }
    let cells = rows.iter().flat_map(|row| columns.iter().map(move |column| (row, column)));
    let cells =
        cells.filter(|((_, before), (past, _))| *past != Past::Upgraded || before.is_some());
    let (waiting, done) = (Mutex::new(cells), Mutex::new(BTreeMap::new()));
    let next = || waiting.lock().expect("no panic").next();
    let work = || {
        while let Some(((etcd, before), (past, name))) = next() {
            let (cell, begun) = (format!("{} {name}", etcd.version), Instant::now());
            let outcome = std::thread::scope(|scope| {
                let thread = std::thread::Builder::new().name(cell.clone());
                let swap = || pasts::swap(etcd, *past, before.as_ref());
                thread.spawn_scoped(scope, swap).expect("a thread").join()
            });
            let (word, reason) = match outcome {
                Ok(Outcome::Swapped) => ("swapped", String::new()),
                Ok(Outcome::Refused(reason)) => ("refused", reason),
                Err(_) => ("FAILED", String::new()),
            };
            println!("{cell}: {word} after {} s {reason}", begun.elapsed().as_secs());
            done.lock().expect("no panic").insert(cell, word);
        }
    };
    std::thread::scope(|scope| (0..SIDE_BY_SIDE).for_each(|_| drop(scope.spawn(work))));
    let done = done.into_inner().expect("no panic");
    let line = |first: &str, rest: Vec<&str>| {
        println!(
            "| {first:13} |{}",
            String::from_iter(rest.iter().map(|cell| format!(" {cell:8} |")))
        );
    };
    line("etcd", columns.iter().map(|(_, name)| *name).collect());
    line("---", vec!["---"; columns.len()]);
    for (etcd, _) in &rows {
        let word = |name| done.get(&format!("{} {name}", etcd.version)).copied().unwrap_or("-");
        line(&etcd.version, columns.iter().map(|(_, name)| word(name)).collect());
    }
    if done.values().any(|word| *word == "FAILED") { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
