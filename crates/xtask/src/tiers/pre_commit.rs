//! `cargo xtask test [WORD...]`: the tests before each commit. They need only Rust and a C
//! compiler, and build what they test. A word selects a step, the tests of a crate, or those whose
//! name contains it.

use std::process::Command;

use super::nextest;
use super::steps::{self, Step};
use crate::binaries::{self, cargo, run_command};
use crate::{codegen, guarantees, layers, mutants};

/// What needs no build.
fn checks() -> [Step<'static>; 5] {
    [
        ("fmt", &format),
        ("codegen", &|| codegen::run(true)),
        ("guarantees", &|| guarantees::run(true)),
        ("layers", &layers::run),
        ("mutants", &mutants::check),
    ]
}

pub(crate) fn run(args: &[String]) -> Result<(), String> {
    let run = |steps: &[Step]| steps::run(steps, |has_passed, _| has_passed);
    if args.is_empty() {
        // A build leaves CPUs idle while one crate waits for another.
        return std::thread::scope(|threads| {
            let built = threads.spawn(move || run(&[("build", &build)]));
            let checked = run(&checks());
            if !built.is_finished() {
                // Otherwise, cargo's output would appear below the heading of the last check.
                println!("\n== build (still running)");
            }
            checked.and(built.join().map_err(|_| "the build has panicked")?)?;
            run(&[("tests", &|| tests(&[]))])
        });
    }
    let checks = [&checks()[..], &[("build", &build)]].concat();
    let is_step = |word: &String| word == "tests" || checks.iter().any(|(name, _)| name == word);
    let (mut names, patterns): (Vec<_>, Vec<_>) = args.iter().cloned().partition(is_step);
    if !patterns.is_empty() {
        names.push("tests".to_owned());
    }
    let tests: Step = ("tests", &|| tests(&patterns));
    run(&steps::chosen(&[&checks[..], &[tests]].concat(), &names)?)
}

fn tests(patterns: &[String]) -> Result<(), String> {
    let mut command = nextest::command("pre-commit", &binaries::build_all()?)?;
    for pattern in patterns {
        // nextest refuses a filter for a package that does not exist.
        let is_crate = binaries::root().join("crates").join(pattern).is_dir() || pattern == "sim";
        command.arg("--filterset").arg(match pattern.as_str() {
            "cli" => "package(=kelson)".to_owned(),
            _ if is_crate => format!("package(~{pattern})"),
            _ => format!("test(~{pattern})"),
        });
    }
    run_command(&mut command)
}

fn format() -> Result<(), String> {
    require("fmt", "rustfmt")?;
    run_command(cargo().args(["fmt", "--all", "--check"]))
        .map_err(|_| "the code has another format: run `cargo fmt --all`".to_owned())
}

fn build() -> Result<(), String> {
    require("clippy", "clippy")?;
    binaries::build_all().map(drop)
}

/// Installs a component of Rust if cargo does not have its command.
fn require(command: &str, component: &str) -> Result<(), String> {
    let found = cargo().args([command, "--version"]).output();
    if found.is_ok_and(|output| output.status.success()) {
        return Ok(());
    }
    run_command(Command::new("rustup").args(["component", "add", component]))
        .map_err(|error| format!("`cargo {command}` is missing: install {component} ({error})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_cargo_test_takes_each_crate_of_the_product() {
        let all = binaries::metadata(&["--no-deps"]).expect("metadata");
        let defaults = format!("{:?}", all.workspace_default_members);
        for entry in binaries::root().join("crates").read_dir().expect("the crates").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_product = !["testkit", "workspace-hack", "xtask"].contains(&&name[..]);
            assert_eq!(defaults.contains(&format!("/crates/{name}#")), is_product, "{name}");
        }
    }
}
