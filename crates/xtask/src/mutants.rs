//! `cargo xtask mutants`: copies the source to target/sabotage/source, applies the patches in
//! jepsen/mutants to the copy, and builds the server and the simulation there, for `jepsen
//! mutants`. Each patch is a mutant that breaks one promise if an environment variable selects it.
//! `--check` only verifies that the patches fit the source.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use kelson_testkit::tree::files_below;

use crate::binaries::{cargo, root, run_command};
use crate::guarantees::{MUTANTS, mutants};

const PATCHES: &str = "jepsen/mutants";
/// The code that selects the mutant of a process.
const SELECTOR: &str = "jepsen/mutants/mutant.rs";
/// The patch that is no mutant: it connects the binaries with [`SELECTOR`].
const SWITCH: &str = "switch";
/// Where the copy has [`SELECTOR`].
const SWITCH_SOURCE: &str = "crates/storage/src/mutant.rs";

pub(crate) fn check() -> Result<(), String> {
    let patches = patches()?;
    let mut wrong = differences(&patches)?;
    if let Err(error) = patched(&patches) {
        wrong.push(error);
    }
    if !wrong.is_empty() {
        return Err(format!("mutants, see docs/internals/TESTING.md:\n{}", wrong.join("\n")));
    }
    println!("{} patches apply", patches.len());
    Ok(())
}

pub(crate) fn build() -> Result<(), String> {
    let patched = patched(&patches()?)?;
    let dir = root().join("target/sabotage");
    let source = dir.join("source");
    update(&source, patched.path()).map_err(|e| format!("copy to {}: {e}", source.display()))?;
    let target = dir.join("build");
    let mut build = cargo();
    build.args(["build", "--workspace", "--bins", "--tests"]);
    run_command(build.current_dir(source).env("CARGO_TARGET_DIR", &target))?;
    for binary in ["kelson", "kelson-sim"] {
        let new = dir.join(format!("{binary}.new"));
        let path = dir.join(binary);
        // The old binary may be running, so it is replaced and not overwritten.
        let copied =
            fs::copy(target.join("debug").join(binary), &new).and_then(|_| fs::rename(&new, &path));
        copied.map_err(|error| format!("copy {binary} to {}: {error}", dir.display()))?;
        println!("{}", path.display());
    }
    Ok(())
}

/// A patch: its name and its text.
type Patch = (String, String);

/// The patches in the order in which they are applied, that of their names.
fn patches() -> Result<Vec<Patch>, String> {
    let dir = root().join(PATCHES);
    let failed = |error: io::Error| format!("{PATCHES}: {error}");
    let mut patches = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if let Some(name) = name.strip_suffix(".patch") {
            let text = fs::read_to_string(&path);
            patches.push((name.to_owned(), text.map_err(|error| format!("{name}: {error}"))?));
        }
    }
    patches.sort();
    Ok(patches)
}

/// Compares the patches with the table of mutants.
fn differences(patches: &[Patch]) -> Result<Vec<String>, String> {
    let listed = mutants()?;
    let mut wrong = Vec::new();
    for (name, text) in patches.iter().filter(|(name, _)| name != SWITCH) {
        if !text.contains(&format!("mutant::is(\"{name}\")")) {
            wrong.push(format!("{name}.patch: it never asks for mutant::is(\"{name}\")"));
        }
        if !listed.contains_key(name) {
            wrong.push(format!("{name}.patch: {MUTANTS} has no row for it"));
        }
    }
    let lost = listed.keys().filter(|name| patches.iter().all(|(patch, _)| patch != *name));
    wrong.extend(lost.map(|name| format!("{name}: {PATCHES} has no patch for it")));
    Ok(wrong)
}

/// Returns a directory with all files that the patches change, after all patches.
fn patched(patches: &[Patch]) -> Result<tempfile::TempDir, String> {
    let failed = |error: io::Error| format!("copy the source to patch it: {error}");
    let dir = tempfile::tempdir().map_err(failed)?;
    let changed = patches.iter().flat_map(|(_, text)| text.lines());
    let changed: BTreeSet<&str> = changed.filter_map(|line| line.strip_prefix("--- a/")).collect();
    // A file that is missing here makes its patches fail, which names them.
    for path in changed.into_iter().filter(|path| root().join(path).is_file()) {
        copy(&root().join(path), &dir.path().join(path)).map_err(failed)?;
    }
    copy(&root().join(SELECTOR), &dir.path().join(SWITCH_SOURCE)).map_err(failed)?;
    let mut wrong = Vec::new();
    for (name, text) in patches {
        let mut git = Command::new("git");
        // In a subdirectory of a repository, git would skip the files silently.
        git.env("GIT_CEILING_DIRECTORIES", dir.path().parent().unwrap_or(dir.path()));
        git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").current_dir(dir.path());
        // With `--recount`, the line counts of a patch may be wrong after an edit by hand.
        git.args(["apply", "--recount"]).stdin(Stdio::piped()).stderr(Stdio::piped());
        let output = git.spawn().and_then(|mut git| {
            // If this write fails, git has already ended, and its own error says why.
            git.stdin.take().map(|mut input| input.write_all(text.as_bytes()));
            git.wait_with_output()
        });
        let output = output.map_err(|error| format!("run git: {error}"))?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr);
            wrong.push(format!("{name}.patch does not apply:\n{}", reason.trim_end()));
        }
    }
    if wrong.is_empty() { Ok(dir) } else { Err(wrong.join("\n")) }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to.parent().unwrap_or(to))?;
    fs::copy(from, to).map(drop)
}

/// Makes `to` a copy of the source with the files in `patched`. Files that stay the same keep their
/// time, so that cargo does not build them again.
fn update(to: &Path, patched: &Path) -> io::Result<()> {
    let mut list = Command::new("git");
    list.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let output = list.current_dir(root()).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    let listed = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut files: BTreeSet<PathBuf> = listed.split_terminator('\0').map(PathBuf::from).collect();
    files.insert(SWITCH_SOURCE.into());
    // A file that was deleted but not committed is still in the list.
    files.retain(|path| patched.join(path).is_file() || root().join(path).is_file());
    for path in &files {
        let changed = patched.join(path);
        let from = if changed.is_file() { changed } else { root().join(path) };
        let to = to.join(path);
        if fs::read(&to).ok() != Some(fs::read(&from)?) {
            copy(&from, &to)?;
        }
    }
    let is_gone = |path: &PathBuf| path.strip_prefix(to).is_ok_and(|path| !files.contains(path));
    files_below(to).into_iter().filter(is_gone).try_for_each(fs::remove_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Changes the line before `resolver`. The numbers are wrong, as after an edit by hand.
    fn patch(name: &str, file: &str, line: &str) -> Patch {
        let change = format!("@@ -9,9 +9,9 @@\n-{line}\n+other\n resolver = \"3\"\n");
        (name.to_owned(), format!("--- a/{file}\n+++ b/{file}\n{change}"))
    }

    #[test]
    fn each_patch_that_does_not_apply_is_named() {
        let patches = [
            patch("fits", "Cargo.toml", "[workspace]"),
            patch("outdated", "Cargo.toml", "no such line"),
            patch("stray", "no/such/file", "[workspace]"),
        ];
        let changed = patched(&patches[..1]).expect("it applies");
        let text = fs::read_to_string(changed.path().join("Cargo.toml")).expect("the copy");
        assert!(text.starts_with("other\n"), "{text}");
        let error = patched(&patches).expect_err("two do not apply");
        assert!(error.contains("outdated.patch") && error.contains("stray.patch"), "{error}");
        assert!(!error.contains("fits.patch"), "{error}");
    }

    #[test]
    fn a_mutant_needs_a_patch_and_a_row() {
        let mut patches = patches().expect("the patches");
        assert_eq!(differences(&patches).expect("the table"), Vec::<String>::new());
        let (removed, _) = patches.remove(0);
        patches.push(patch("stranger", "Cargo.toml", "[workspace]"));
        let wrong = differences(&patches).expect("the table").join("\n");
        assert!(wrong.contains(&format!("{removed}: jepsen/mutants has no patch")), "{wrong}");
        assert!(wrong.contains("stranger.patch: it never asks"), "{wrong}");
        assert!(wrong.contains("stranger.patch: jepsen/mutants/README.md has no row"), "{wrong}");
    }
}
