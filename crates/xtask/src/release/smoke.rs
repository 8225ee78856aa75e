//! Smoke tests that start each package outside the checkout, and run a put and a get against it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kelson_testkit::member::Member;
use serde_json::Value;

use crate::binaries::{cargo, root, run_command};
use crate::dist::{git, read};
use crate::peers::capture;

/// Runs a command in the root `$0`, with the mounts that each container gets.
const ENTER: &str = r#"for it in dev proc; do mkdir -p "$0/$it" && mount --rbind /$it "$0/$it" || exit; done
exec chroot --userspec=65532:65532 "$0" "$@""#;

/// Tries the tarballs, Debian packages and images of a folder. An image runs under chroot, without root
/// rights. Binaries for another processor run under qemu-user.
pub(super) fn packages(folder: &Path) -> Result<(), String> {
    let sums = read(&folder.join("SHA256SUMS"))?;
    let mut tried = 0;
    for name in sums.lines().filter_map(|line| line.split_once("  ")).map(|(_, name)| name) {
        let file = folder.join(name);
        let dir = scratch()?;
        let dir = dir.path();
        let top = dir.join("unpacked");
        let binaries = if let Some(stem) = name.strip_suffix(".tar.gz") {
            unpack(&file, &top)?;
            top.join(stem)
        } else if name.ends_with(".deb") {
            run_command(Command::new("dpkg-deb").arg("--extract").arg(&file).arg(&top))?;
            top.join("usr/bin")
        } else if name.ends_with(".oci.tar") {
            unpack(&layer(&file, &dir.join("image"))?, &top)?;
            top.join("usr/local/bin")
        } else {
            continue;
        };
        let binaries = binaries.display();
        let top = top.display();
        let processor = if name.contains("arm64") { "aarch64" } else { "x86_64" };
        let (prefix, data) = if processor != std::env::consts::ARCH {
            (format!("qemu-{processor} '{binaries}'"), dir.join("data"))
        } else if name.ends_with(".oci.tar") {
            (
                format!("unshare --mount sh -c '{ENTER}' '{top}' /usr/local/bin"),
                "/var/lib/etcd/data".into(),
            )
        } else {
            (format!("'{binaries}'"), dir.join("data"))
        };
        let [server, client] = ["etcd", "kelson"].map(|name| script(dir, name, &prefix));
        serves(name, &server?, &client?, dir, data)?;
        tried += 1;
    }
    if tried == 0 { Err(format!("{} has no package", folder.display())) } else { Ok(()) }
}

/// Tries `cargo install --git`.
pub(super) fn install() -> Result<(), String> {
    let dir = scratch()?;
    let commit = git(&["rev-parse", "HEAD"])?;
    let url = format!("file://{}", root().display());
    let mut install = cargo();
    install.args(["install", "--locked", "--git", &url, "--rev", &commit, "kelson", "--root=."]);
    run_command(install.current_dir(dir.path()))?;
    let binary = dir.path().join("bin/kelson");
    serves("cargo install", &binary, &binary, dir.path(), dir.path().join("data"))
}

fn scratch() -> Result<tempfile::TempDir, String> {
    tempfile::tempdir().map_err(|error| format!("a folder for the smoke test: {error}"))
}

fn unpack(archive: &Path, into: &Path) -> Result<(), String> {
    fs::create_dir_all(into).map_err(|error| format!("make {}: {error}", into.display()))?;
    run_command(Command::new("tar").arg("-xpf").arg(archive).current_dir(into))
}

/// Unpacks an image, and returns the archive of its only layer.
fn layer(image: &Path, into: &Path) -> Result<PathBuf, String> {
    unpack(image, into)?;
    let manifest: Value =
        serde_json::from_str(&read(&into.join("manifest.json"))?).unwrap_or_default();
    let layer = manifest[0]["Layers"][0].as_str().ok_or("the image names no layer")?;
    Ok(into.join(layer))
}

/// Writes a script that becomes the binary `name` behind `prefix`.
fn script(dir: &Path, name: &str, prefix: &str) -> Result<PathBuf, String> {
    let path = dir.join(name);
    let written = fs::write(&path, format!("#!/bin/sh\nexec {prefix}/{name} \"$@\"\n"));
    written.map_err(|error| format!("write {}: {error}", path.display()))?;
    run_command(Command::new("chmod").arg("+x").arg(&path)).map(|()| path)
}

fn serves(
    name: &str,
    server: &Path,
    client: &Path,
    dir: &Path,
    data: PathBuf,
) -> Result<(), String> {
    let mut member = Member::in_dir(server, dir);
    member.data_dir = data;
    member.try_spawn().map_err(|error| format!("{name}: {error}"))?;
    let ask = |words: &[&str]| {
        capture(
            Command::new(client)
                .args(words)
                .arg("--endpoints")
                .arg(member.endpoint())
                .current_dir(dir),
        )
    };
    let said = ask(&["put", "greeting", "hello"])? + &ask(&["get", "greeting"])?;
    if said != "OK\ngreeting\nhello\n" {
        return Err(format!("{name} answers a put and a get with {said:?}"));
    }
    println!("{name} serves a put and a get");
    Ok(())
}
