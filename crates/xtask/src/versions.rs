//! The test matrix of etcd's releases. `cargo xtask releases` runs tests of mixed clusters with
//! each etcd release of the last two years. `cargo xtask migrations` migrates clusters of each
//! origin from the commonly used releases.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use crate::binaries::{cargo, root, run_command, with_clippy};
use crate::peers::{self, capture};

const MODULE: &str = "go.etcd.io/etcd/server/v3";
const AGE_MAX: Duration = Duration::from_secs(2 * 366 * 24 * 3600);

/// Debian 12 has this release, which Go's module proxy does not.
const DEBIANS: &str = "v3.4.23";

/// The tests in which etcd takes what a Kelson leader sends. They run with any release, whatever their
/// names say.
const TESTS: [&str; 5] = [
    "etcd_3_5_is_migrated_and_comes_back",
    "etcd_3_5_applies_what_kelson_applies",
    "leases_are_renewed_and_expire_under_both_kinds",
    "each_kind_catches_up_from_a_snapshot_of_the_other",
    "an_etcd_joins_and_kelson_leaves_while_kelson_leads",
];

/// Checks the name of a release.
pub(crate) fn version(text: &str) -> Result<String, String> {
    if text.starts_with("v3.") { Ok(text.to_owned()) } else { Err("write it as v3.X.Y".to_owned()) }
}

/// Runs [`TESTS`] with the named releases, or with the recent ones.
pub(crate) fn mixed(server: &Path, named: &[String]) -> Result<(), String> {
    let versions = if named.is_empty() { recent(&folder()?)? } else { named.to_vec() };
    with_each(server, &versions, |test, _| Ok(test.args(TESTS)))
}

/// Runs the tests of `mixed::matrix` with the named releases, or with the usual ones.
pub(crate) fn migrations(server: &Path, named: &[String]) -> Result<(), String> {
    let usual = usual()?;
    let chosen = std::env::var("KELSON_MIGRATIONS").unwrap_or_default().replace('-', "_");
    with_each(server, if named.is_empty() { &usual } else { named }, |test, version| {
        match usual.iter().rfind(|other| numbers(other) < numbers(version)) {
            Some(before) => test.env("KELSON_EARLIER_ETCD", binary(before)?),
            None => test.arg("--skip=upgraded"),
        };
        // The clusters mostly wait.
        test.args(["--ignored", "--test-threads=4"]);
        Ok(test.args(chosen.split(',').map(|name| format!("mixed::matrix::{name}"))))
    })
}

fn with_each(
    server: &Path,
    versions: &[String],
    select: impl for<'a> Fn(&'a mut Command, &str) -> Result<&'a mut Command, String>,
) -> Result<(), String> {
    peers::ensure()?;
    let mut failed = Vec::new();
    let mut unbuilt = Vec::new();
    for version in versions {
        println!("etcd {version}");
        let outcome = binary(version).and_then(|etcd| {
            let mut test = with_clippy(cargo());
            test.args(["test", "--workspace", "--test", "etcd", "--"]).current_dir(root());
            test.env("KELSON_BIN", server).env("KELSON_MIXED_ETCD", etcd);
            Ok(run_command(select(&mut test, version)?))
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

/// Gets the binary of a release, unless it is there.
fn binary(version: &str) -> Result<PathBuf, String> {
    let dir = folder()?.join(version);
    if version == DEBIANS { unpack(&dir) } else { build(&dir, version) }
}

/// Where the releases are built.
fn folder() -> Result<PathBuf, String> {
    let dir = root().join("target/releases");
    fs::create_dir_all(&dir).map_err(|e| format!("make {}: {e}", dir.display()))?;
    Ok(dir)
}

fn go(dir: &Path, words: &[&str]) -> Result<String, String> {
    capture(Command::new("nice").arg("go").args(words).current_dir(dir))
}

/// All releases but the previews, oldest first.
fn listed(dir: &Path) -> Result<Vec<String>, String> {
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
fn build(dir: &Path, version: &str) -> Result<PathBuf, String> {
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
        // Under Go 1.27, some versions of x/net lack parts of HTTP/2 that gRPC needs, unless they have this tag.
        let tags = "-tags=http2legacy";
        let flags = ["-mod=mod", "-buildvcs=false", "-trimpath", "-ldflags=-s -w", tags, "-o=etcd"];
        // Few packages are the same in two releases. They compile faster without inlining.
        go(dir, &[&["build", "-gcflags=all=-l -dwarf=false"], &flags[..], &[MODULE]].concat())?;
        if !is_built() {
            return Err(format!("{} does not say that it is {version}", etcd.display()));
        }
    }
    Ok(etcd)
}

/// The releases of Debian 12 and 13, the newest of each known series, and one that is not known.
fn usual() -> Result<Vec<String>, String> {
    let all = listed(&folder()?)?;
    let mut usual = vec![DEBIANS.to_owned(), "v3.5.16".to_owned()];
    for series in ["v3.5.", "v3.6.", "v3.7."] {
        let newest = all.iter().rfind(|version| version.starts_with(series));
        usual.push(newest.ok_or(format!("Go lists no etcd {series}X"))?.clone());
    }
    usual.push("v3.8.0-alpha.0".to_owned());
    Ok(usual)
}

fn numbers(version: &str) -> Vec<u32> {
    version.split(['v', '.', '-']).filter_map(|part| part.parse().ok()).collect()
}

/// Unpacks Debian's package without installing it, unless it is there.
fn unpack(dir: &Path) -> Result<PathBuf, String> {
    let etcd = dir.join("etcd");
    if !etcd.exists() {
        fs::create_dir_all(dir).map_err(|e| format!("make {}: {e}", dir.display()))?;
        let temp = tempfile::tempdir_in(dir).map_err(|e| format!("in {}: {e}", dir.display()))?;
        let tool = |name: &str, words: &[&str]| {
            capture(Command::new(name).args(words).current_dir(temp.path()))
        };
        let wanted = format!("etcd-server={}-*", &DEBIANS[1..]);
        tool("apt-get", &["download", &wanted]).map_err(|error| {
            format!(
                "{error}\nonly Debian 12 has {DEBIANS}; elsewhere, put it at {}",
                etcd.display()
            )
        })?;
        let package = fs::read_dir(temp.path()).ok().and_then(|mut files| files.next()?.ok());
        let package = package.ok_or("apt-get has left no package")?.file_name();
        tool("dpkg-deb", &["-x", &package.to_string_lossy(), "files"])?;
        fs::rename(temp.path().join("files/usr/bin/etcd"), &etcd)
            .map_err(|e| format!("move to {}: {e}", etcd.display()))?;
    }
    Ok(etcd)
}
