//! Finds the binaries that tests start.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The binary under test: `KELSON_BIN`, or a debug build of the present source.
pub fn kelson_binary() -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let built = || BUILT.get_or_init(|| build("kelson", "kelson")).clone();
    std::env::var_os("KELSON_BIN").map_or_else(built, PathBuf::from)
}

/// The preloaded library that delays system calls of a member or makes them fail: the copy beside
/// `KELSON_BIN`, or a debug build of the present source.
pub fn shim() -> PathBuf {
    const FILE: &str = "libkelson_shim.so";
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let beside = std::env::var_os("KELSON_BIN").map(|bin| Path::new(&bin).with_file_name(FILE));
    let built = || BUILT.get_or_init(|| build("kelson-shim", FILE)).clone();
    beside.filter(|path| path.exists()).unwrap_or_else(built)
}

/// Builds a package, so that no test takes the binary of an earlier source.
fn build(package: &str, file: &str) -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or(root().join("target"), PathBuf::from);
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--package", package, "--target-dir"]).arg(&target).current_dir(root());
    let status = cargo.status().expect("cargo runs");
    assert!(status.success(), "{cargo:?} ended with {status}");
    root().join(target).join("debug").join(file)
}

/// The real etcd that `cargo xtask peers` builds.
pub fn etcd_binary() -> PathBuf {
    root().join("target/peers/bin/etcd")
}

/// The last release of Kelson, which `cargo xtask upgrade` builds.
pub fn last_release() -> PathBuf {
    let binary = root().join("target/old/eede7c41/target/debug/kelson");
    assert!(binary.exists(), "this test needs {}: run `cargo xtask upgrade`", binary.display());
    binary
}

/// Root of the checkout.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the root").to_path_buf()
}
