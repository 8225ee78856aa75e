//! `cargo xtask releases [--bin PATH] [VERSION...]`: runs the tests of mixed clusters beside each release of
//! etcd from the last two years that Go's module proxy lists, or beside the named ones.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use crate::peers::{self, capture};
use crate::programs::{cargo, root, run_command};

const MODULE: &str = "go.etcd.io/etcd/server/v3";
const AGE_MAX: Duration = Duration::from_secs(2 * 366 * 24 * 3600);

/// The tests in which etcd takes what a Kelson leader sends. They run with any release, whatever their
/// names say.
const TESTS: [&str; 5] = [
    "etcd_3_5_is_swapped_and_comes_back",
    "etcd_3_5_applies_what_kelson_applies",
    "leases_are_renewed_and_expire_under_both_kinds",
    "each_kind_catches_up_from_a_snapshot_of_the_other",
    "an_etcd_joins_and_kelson_leaves_while_kelson_leads",
];

/// Checks the name of a release.
pub(crate) fn version(text: &str) -> Result<String, String> {
    if text.starts_with("v3.") { Ok(text.to_owned()) } else { Err("write it as v3.X.Y".to_owned()) }
}

pub(crate) fn run(server: &Path, named: &[String]) -> Result<(), String> {
    peers::ensure()?;
    let dir = folder()?;
    let versions = if named.is_empty() { recent(&dir)? } else { named.to_vec() };
    let (mut failed, mut unbuilt) = (Vec::new(), Vec::new());
    for version in &versions {
        println!("etcd {version}");
        let outcome = build(&dir.join(version), version).map(|etcd| {
            let mut test = cargo();
            test.args(["test", "--quiet", "--workspace", "--test", "etcd", "--"]);
            test.args(TESTS).env("KELSON_BIN", server).env("KELSON_MIXED_ETCD", etcd);
            run_command(test.current_dir(root()))
        });
        let (list, error) = match outcome {
            Ok(Ok(())) => continue,
            Ok(Err(error)) => (&mut failed, error),
            Err(error) => (&mut unbuilt, error),
        };
        eprintln!("{error}");
        list.push(version.as_str());
    }
    let tested = versions.len() - unbuilt.len();
    println!("{} of {tested} tested releases pass", tested - failed.len());
    let lists = [("failed", failed), ("not tested, because Go cannot build them", unbuilt)];
    let lists = lists.iter().filter(|(_, list)| !list.is_empty());
    let lines: Vec<_> = lists.map(|(what, list)| format!("{what}: {}", list.join(" "))).collect();
    if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
}

/// Where the releases are built.
pub(crate) fn folder() -> Result<PathBuf, String> {
    let dir = root().join("target/releases");
    fs::create_dir_all(&dir).map_err(|e| format!("make {}: {e}", dir.display()))?;
    Ok(dir)
}

fn go(dir: &Path, words: &[&str]) -> Result<String, String> {
    capture(Command::new("nice").arg("go").args(words).current_dir(dir))
}

/// All releases but the previews, oldest first.
pub(crate) fn listed(dir: &Path) -> Result<Vec<String>, String> {
    let listed = go(dir, &["list", "-m", "-versions", MODULE])?;
    let versions = listed.split_whitespace().skip(1).filter(|version| !version.contains('-'));
    Ok(versions.map(str::to_owned).collect())
}

fn recent(dir: &Path) -> Result<Vec<String>, String> {
    let listed = listed(dir)?;
    let mut versions = Vec::new();
    for version in &listed {
        let time =
            go(dir, &["list", "-m", "-f", "{{.Time.Unix}}", &format!("{MODULE}@{version}")])?;
        let seconds =
            time.trim().parse().map_err(|_| format!("{version} has the time {time:?}"))?;
        if SystemTime::UNIX_EPOCH + Duration::from_secs(seconds) + AGE_MAX > SystemTime::now() {
            versions.push(version.to_owned());
        }
    }
    if versions.is_empty() { Err(format!("no recent release in {listed:?}")) } else { Ok(versions) }
}

/// Builds a release with the dependencies that it names, unless it is there.
pub(crate) fn build(dir: &Path, version: &str) -> Result<PathBuf, String> {
    let etcd = dir.join("etcd");
    let wanted = format!("etcd Version: {}\n", version.trim_start_matches('v'));
    let is_built =
        || capture(Command::new(&etcd).arg("--version")).is_ok_and(|said| said.contains(&wanted));
    if !is_built() {
        fs::create_dir_all(dir).map_err(|e| format!("make {}: {e}", dir.display()))?;
        let listed = format!("{MODULE}@{version}");
        let path = go(dir, &["list", "-m", "-f", "{{.GoMod}}", &listed])?;
        let own = fs::read_to_string(path.trim()).map_err(|e| format!("read {path}: {e}"))?;
        // The replacements at its end name folders of etcd's repository.
        let needs =
            own.split("\nreplace").next().unwrap_or_default().replacen(MODULE, "release", 1);
        // So a preview may name older versions of these modules than it was built with.
        // The client of API v2 in etcd 3.5 has version numbers of its own.
        let is_sibling =
            |word: &&str| word.starts_with("go.etcd.io/etcd/") && word.ends_with("/v3");
        let siblings = needs.split_whitespace().filter(is_sibling);
        let own = siblings.chain([MODULE]).map(|module| format!("require {module} {version}\n"));
        fs::write(dir.join("go.mod"), format!("{needs}\n{}", String::from_iter(own)))
            .map_err(|e| format!("write in {}: {e}", dir.display()))?;
        let flags = ["-mod=mod", "-buildvcs=false", "-trimpath", "-ldflags=-s -w", "-o=etcd"];
        // Few packages are the same in two releases. They compile faster without inlining.
        go(dir, &[&["build", "-gcflags=all=-l -dwarf=false"], &flags[..], &[MODULE]].concat())?;
        if !is_built() {
            return Err(format!("{} does not say that it is {version}", etcd.display()));
        }
    }
    Ok(etcd)
}
