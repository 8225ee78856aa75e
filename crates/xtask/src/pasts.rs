//! `cargo xtask pasts [--bin PATH] [RELEASE...]`: swaps clusters of etcd that have a past, and prints a
//! table with a row for each release. `tests/src/pasts/mod.rs` has the steps.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::peers::{self, capture};
use crate::programs;
use crate::releases::{build, folder, listed};

/// Debian 12 has this release, which Go's module proxy does not.
const DEBIANS: &str = "v3.4.23";

pub(crate) fn command(server: &Path, named: &[String]) -> Result<Command, String> {
    let built = programs::build(&["--bin=pasts"])?;
    let mut command = Command::new(built.with_file_name("pasts"));
    command.env("KELSON_BIN", server);
    peers::ensure()?;
    let (dir, usual) = (folder()?, usual()?);
    let program = |version: &str| match version {
        DEBIANS => unpack(&dir.join(version)),
        _ => build(&dir.join(version), version),
    };
    for version in if named.is_empty() { &usual[..] } else { named } {
        if let Some(before) = usual.iter().rfind(|other| numbers(other) < numbers(version)) {
            command.arg(format!("--before={}", program(before)?.display()));
        }
        command.arg(program(version)?);
    }
    Ok(command)
}

/// The releases of Debian 12 and 13, the newest of each known series, and one that is not known.
pub(crate) fn usual() -> Result<Vec<String>, String> {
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
