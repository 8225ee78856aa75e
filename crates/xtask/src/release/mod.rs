//! `cargo xtask release [STEP...]`: checks the commit, and makes the files of a release in
//! target/dist.

mod smoke;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::binaries::{VERSION, cargo, root, run_command};
use crate::dist::{self, Request, git, read};
use crate::faults;
use crate::tiers::steps::{self, Step};
use crate::tiers::{ci, nightly, pre_commit};

const TARGETS: [&str; 2] = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"];
const DENY: &str = "0.19.0";

pub(crate) fn run(args: &[String]) -> Result<(), String> {
    let all: [Step; 9] = [
        ("commit", &|| dist::demand_commit().and_then(|()| notes().map(drop))),
        ("libraries", &libraries),
        ("tests", &|| pre_commit::run(&[]).and_then(|()| ci::run(&[]))),
        ("nightly", &|| nightly::run(nightly::Args::default())),
        ("soak", &soak),
        ("packages", &packages),
        ("smoke", &|| smoke::packages(&folder(&root()))),
        ("again", &again),
        ("install", &smoke::install),
    ];
    steps::run(&steps::chosen(&all, args)?, |has_passed, _| has_passed)
}

fn folder(checkout: &Path) -> PathBuf {
    checkout.join("target/dist")
}

fn notes() -> Result<String, String> {
    let changelog = read(&root().join("docs/CHANGELOG.md"))?;
    let changes = section(&changelog, VERSION).ok_or(format!("the changelog lacks {VERSION}"))?;
    Ok(format!("# Kelson {VERSION}\n\nLinks lead to pages in docs/ of the source.\n{changes}"))
}

fn section<'a>(changelog: &'a str, version: &str) -> Option<&'a str> {
    changelog.split("\n## ").find_map(|section| {
        let (title, text) = section.split_once('\n')?;
        (title.split(' ').next() == Some(version)).then_some(text)
    })
}

fn soak() -> Result<(), String> {
    faults::run(&["--hours=3", "--members=3"].map(str::to_owned))?;
    faults::run(&["--hours=1", "--members=5"].map(str::to_owned))
}

/// The rules of deny.toml, the oldest Rust, and the documentation of the crates.
fn libraries() -> Result<(), String> {
    let tools = root().join("target/tools").join(format!("deny-{DENY}"));
    let deny = tools.join("bin/cargo-deny");
    if !deny.exists() {
        let install = ["install", "--locked", "--debug", "cargo-deny", "--version", DENY, "--root"];
        run_command(cargo().args(install).arg(&tools))?;
    }
    let rules = ["--manifest-path=crates/cli/Cargo.toml", "check"];
    run_command(Command::new(deny).args(rules).current_dir(root()))?;
    let oldest = env!("CARGO_PKG_RUST_VERSION");
    run_command(Command::new("rustup").args([
        "toolchain",
        "install",
        oldest,
        "--profile=minimal",
        "--no-self-update",
    ]))?;
    run_command(
        cargo()
            .args([&format!("+{oldest}"), "check", "--locked", "--package=kelson"])
            .current_dir(root()),
    )?;
    let doc = ["doc", "--locked", "--workspace", "--no-deps"];
    run_command(cargo().args(doc).env("RUSTDOCFLAGS", "-D warnings").current_dir(root()))
}

fn packages() -> Result<(), String> {
    let folder = folder(&root());
    let failed = |error| format!("{}: {error}", folder.display());
    if folder.exists() {
        remove_packages(&folder).map_err(failed)?;
    }
    run_command(Command::new("rustup").args(["target", "add"]).args(TARGETS))?;
    TARGETS.into_iter().try_for_each(|target| dist::run(Request::all_for(target)))?;
    fs::write(folder.join("NOTES.md"), notes()?).map_err(failed)?;
    dist::write_checksums(&folder)
}

/// Cargo keeps the macros of the profile `dist` in this folder. Without them, it would build the tested
/// binary again.
fn remove_packages(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && entry.file_name() != ".cargo-lock" {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Makes the packages in a clone of this commit, and compares the bytes.
fn again() -> Result<(), String> {
    let sums = |checkout: &Path| read(&folder(checkout).join("SHA256SUMS"));
    let ours = sums(&root())?;
    let clone = tempfile::tempdir().map_err(|error| format!("a folder for the clone: {error}"))?;
    git(&["clone", "--quiet", ".", &clone.path().to_string_lossy()])?;
    let mut build = cargo();
    build.args(["xtask", "release", "packages"]).env_remove("CARGO_TARGET_DIR");
    run_command(build.current_dir(clone.path()))?;
    let theirs = sums(clone.path())?;
    if ours != theirs {
        return Err(format!(
            "the builds differ:\n{ours}\nand in {}:\n{theirs}",
            clone.keep().display()
        ));
    }
    println!("both builds have these files:\n{ours}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_packages_are_removed_and_the_build_stays() {
        let dir = tempfile::tempdir().expect("a folder");
        fs::create_dir(dir.path().join("deps")).expect("made");
        let paths = ["old.deb", ".cargo-lock", "deps/macro.so"].map(|name| dir.path().join(name));
        paths.iter().for_each(|path| fs::write(path, "").expect("written"));
        remove_packages(dir.path()).expect("removed");
        assert_eq!(paths.map(|path| path.exists()), [false, true, true]);
        fs::write(dir.path().join("new.deb"), "").expect("written");
        dist::write_checksums(dir.path()).expect("written");
        let sums = read(&dir.path().join("SHA256SUMS")).expect("the list");
        assert_eq!(Vec::from_iter(sums.split_whitespace().skip(1)), ["new.deb"]);
    }

    #[test]
    fn the_notes_are_those_of_one_version() {
        let changelog =
            "# Changelog\n\n## 0.2.10\n\n- c\n\n## 0.2.1 (soon)\n\n- b\n\n## 0.1.0\n\n- a\n";
        assert_eq!(
            (section(changelog, "0.2.1"), section(changelog, "0.2")),
            (Some("\n- b\n"), None)
        );
        assert!(notes().expect("this version has a section").contains("\n- "));
    }
}
