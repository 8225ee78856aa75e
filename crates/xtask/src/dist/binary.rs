//! Builds the binary as one static file, which runs on any Linux and in an empty image.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::crates::{Crates, Toolchain, source_directories};
use crate::binaries::{cargo, root, run_command};
use crate::peers::capture;

/// The platform for which the binary is built.
pub(super) struct Target {
    /// As rustc names it.
    pub(super) triple: String,
    /// As Go, Debian and images name it.
    pub(super) architecture: &'static str,
}

/// A built binary, and what packages say about it.
pub(super) struct Binary {
    pub(super) bytes: Vec<u8>,
    pub(super) target: Target,
    pub(super) toolchain: Toolchain,
    pub(super) etcd_version: String,
    pub(super) kelson_version: String,
}

impl Target {
    /// The target with this name. Without a name, that of this machine, as a release takes it.
    pub(super) fn choose(wanted: Option<&str>) -> Result<Self, String> {
        match wanted {
            Some(triple) => Self::named(triple),
            None => Self::named(&of_compiler("host")?),
        }
    }

    fn named(triple: &str) -> Result<Self, String> {
        let architecture = match triple.split('-').next() {
            Some("x86_64") => "amd64",
            Some("aarch64") => "arm64",
            _ => return Err(format!("no packages for {triple}: only for x86_64 and aarch64")),
        };
        if !triple.contains("-linux-") {
            return Err(format!("no packages for {triple}: Kelson needs Linux"));
        }
        Ok(Self { triple: triple.to_string(), architecture })
    }

    fn is_native(&self) -> bool {
        self.triple.starts_with(std::env::consts::ARCH)
    }

    /// The command that runs this tool of the GNU toolchain for the target.
    pub(super) fn tool(&self, name: &str) -> String {
        if self.is_native() {
            name.to_owned()
        } else {
            format!("{}-{name}", self.triple.replace("-unknown", ""))
        }
    }

    /// The directory in which cargo puts the builds for the target.
    pub(super) fn build_directory(&self) -> PathBuf {
        let all = std::env::var_os("CARGO_TARGET_DIR");
        all.map_or_else(|| root().join("target"), Into::into).join(&self.triple)
    }
}

/// One field of `rustc -vV`.
fn of_compiler(field: &str) -> Result<String, String> {
    let fields = capture(Command::new("rustc").arg("-vV"))?;
    let value = fields.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(": "));
    value.map(str::to_owned).ok_or(format!("`rustc -vV` names no {field}"))
}

/// Builds the binary with the flags that all packages need, and returns its path.
pub(super) fn build(target: &Target, crates: &Crates, revision: &str) -> Result<PathBuf, String> {
    let mut flags = vec!["-Ctarget-feature=+crt-static".to_string()];
    // Messages name source files. Without these flags, they would contain paths of this machine.
    let mut sources = source_directories(crates);
    sources.insert(root());
    for directory in sources {
        flags.push(format!("--remap-path-prefix={}=", directory.display()));
    }
    let mut cargo = cargo();
    cargo.args([
        "build",
        "--locked",
        "--profile=dist",
        "--package=kelson",
        "--target",
        &target.triple,
    ]);
    let linker = format!("CARGO_TARGET_{}_LINKER", target.triple.to_uppercase().replace('-', "_"));
    if !target.is_native() && std::env::var_os(&linker).is_none() {
        cargo.env(linker, target.tool("gcc"));
    }
    cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    // With another value from the environment, the same commit would give other bytes.
    cargo.env("CARGO_INCREMENTAL", "0");
    // mimalloc contains the time at which it is compiled. Later commits reuse that build, so the time is fixed.
    cargo.env("SOURCE_DATE_EPOCH", "0");
    cargo.env("KELSON_GIT_SHA", revision);
    run_command(cargo.current_dir(root()))?;
    Ok(target.build_directory().join("dist/kelson"))
}

/// Refuses a file that is not a static binary for the target.
pub(super) fn demand_static(target: &Target, path: &Path) -> Result<(), String> {
    let bytes = std::fs::read(path).map_err(|e| format!("read {}: {e}", path.display()))?;
    check(&bytes, target).map_err(|reason| format!("{}: {reason}", path.display()))
}

/// Reads the binary and finds out what packages say about it.
pub(super) fn read(target: Target, path: &Path) -> Result<Binary, String> {
    let bytes = std::fs::read(path).map_err(|e| format!("read {}: {e}", path.display()))?;
    let c_library = if target.triple.contains("musl") {
        "musl".to_string()
    } else {
        // A C library for another architecture may have another version.
        let version = capture(Command::new("getconf").arg("GNU_LIBC_VERSION")).unwrap_or_default();
        if target.is_native() && !version.is_empty() {
            version.trim().to_string()
        } else {
            "glibc".to_string()
        }
    };
    Ok(Binary {
        bytes,
        target,
        toolchain: Toolchain { c_library, rust: of_compiler("release")? },
        etcd_version: etcd_version()?,
        kelson_version: env!("CARGO_PKG_VERSION").to_string(),
    })
}

/// The etcd version that the server reports, from its source: a binary for another architecture
/// cannot be asked.
pub(super) fn etcd_version() -> Result<String, String> {
    let path = root().join("crates/config/src/version.rs");
    let source = std::fs::read_to_string(&path);
    etcd_version_in(&source.map_err(|e| format!("read {}: {e}", path.display()))?)
}

fn etcd_version_in(source: &str) -> Result<String, String> {
    let rest = source.split_once("pub const ETCD_VERSION: &str = \"").map(|(_, rest)| rest);
    rest.and_then(|rest| rest.split_once('"'))
        .map(|(version, _)| version.to_string())
        .ok_or_else(|| "crates/config/src/version.rs defines no ETCD_VERSION".to_string())
}

/// Refuses a binary that would not run in an empty image: one for another machine, or one that
/// needs a dynamic linker.
fn check(binary: &[u8], target: &Target) -> Result<(), String> {
    /// The type of the program header that names the dynamic linker (`PT_INTERP`).
    const INTERPRETER: u32 = 3;
    let number = |start: usize, length: usize| {
        let bytes = binary.get(start..start + length)?;
        Some(bytes.iter().rev().fold(0_usize, |sum, &byte| sum << 8 | usize::from(byte)))
    };
    let machine = if target.architecture == "amd64" { 62 } else { 183 };
    if !binary.starts_with(b"\x7fELF\x02\x01") || number(18, 2) != Some(machine) {
        return Err(format!("is not a binary for {}", target.triple));
    }
    let headers = || Some((number(32, 8)?, number(54, 2)?, number(56, 2)?));
    let (start, size, count) = headers().ok_or("has no program headers")?;
    let linked =
        (0..count).any(|index| number(start + index * size, 4) == Some(INTERPRETER as usize));
    if linked {
        return Err(
            "needs shared libraries. `cargo xtask dist` builds a binary without --bin".into()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_comes_from_the_source_of_the_server() {
        let version = etcd_version().expect("a version");
        assert!(version.starts_with("3.") && version.split('.').count() == 3, "{version}");
        assert!(etcd_version_in("pub const OTHER: &str = \"1\";").is_err());
    }

    #[test]
    fn a_binary_that_needs_libraries_is_refused() {
        let target = Target::named("x86_64-unknown-linux-gnu").expect("a known target");
        // This test itself is linked to the C library.
        let binary = std::fs::read(std::env::current_exe().expect("a path")).expect("this binary");
        if cfg!(all(target_arch = "x86_64", target_env = "gnu", not(target_feature = "crt-static")))
        {
            let error = check(&binary, &target).expect_err("a dynamic binary");
            assert!(error.contains("shared libraries"), "{error}");
        }
        let error = check(b"#!/bin/sh\n", &target).expect_err("a script");
        assert!(error.contains("not a binary"), "{error}");
    }

    #[test]
    fn other_machines_and_systems_are_refused() {
        assert!(Target::named("riscv64gc-unknown-linux-gnu").is_err());
        assert!(Target::named("aarch64-apple-darwin").is_err());
        let arm = Target::named("aarch64-unknown-linux-musl").expect("a known target");
        assert_eq!(arm.architecture, "arm64");
    }
}
