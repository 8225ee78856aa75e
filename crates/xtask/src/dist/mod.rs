//! `cargo xtask dist`: builds all packages that an operator installs. docs/INSTALL.md describes the
//! installation.
//!
//! One build of the binary serves all packages. They go to `target/dist/`, and the same commit
//! gives the same bytes with the same compiler.

mod archive;
mod authorities;
mod binary;
mod crates;
mod deb;
mod debug_info;
mod image;
mod manual;
mod size;
mod tarball;

use std::path::{Path, PathBuf};
use std::process::Command;

use binary::{Binary, Target};
use sha2::{Digest, Sha256};

use self::authorities::Authorities;
use self::debug_info::Split;
use crate::binaries::{VERSION, root};
use crate::peers::capture;

/// The names under which the binary is installed: it is also etcd's server and both of its tools.
const BINARIES: [&str; 4] = ["etcd", "etcdctl", "etcdutl", "kelson"];

/// What all packages contain.
struct Release {
    binary: Binary,
    /// Where the binary is, to ask it for its help texts.
    path: PathBuf,
    /// The commit, shortened.
    revision: String,
    /// The time of the commit in seconds since 1970. All files in the packages have it.
    time: u64,
    /// The same time as in `2026-12-31T23:59:59Z`.
    date: String,
    /// The same time as in letters and Debian's changelogs.
    long_date: String,
    license: String,
    /// The licenses of the libraries in the binary.
    libraries: String,
    authorities: Result<Authorities, String>,
}

impl Release {
    /// The name of an artifact without its ending, as etcd names its releases.
    fn name(&self) -> String {
        let Binary { etcd_version, target, .. } = &self.binary;
        format!("etcd-v{etcd_version}-linux-{}", target.architecture)
    }

    /// A file of `crates/cli/dist`, with the versions filled in.
    fn template(&self, name: &str) -> Result<String, String> {
        let text = read(&root().join("crates/cli/dist").join(name))?;
        Ok(text
            .replace("@ETCD_VERSION@", &self.binary.etcd_version)
            .replace("@KELSON_VERSION@", &self.binary.kelson_version)
            .replace("@ARCHITECTURE@", self.binary.target.architecture)
            .replace("@DATE@", &self.long_date))
    }
}

/// The arguments of the command: what to build, and from which binary.
#[derive(clap::Args)]
pub(crate) struct Request {
    /// tar: kelson, etcd, etcdctl and etcdutl as static binaries. deb: a package for Debian and Ubuntu. image: a
    /// container image. sbom: the crates that the binary consists of (CycloneDX). debug: the debug information of
    /// the binary
    #[arg(value_parser = ARTIFACTS, default_values = ARTIFACTS)]
    artifacts: Vec<String>,
    /// Build for this target, such as aarch64-unknown-linux-gnu
    #[arg(long, value_name = "TRIPLE")]
    target: Option<String>,
    /// Package this static binary instead of building one
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
}

const ARTIFACTS: [&str; 5] = ["tar", "deb", "image", "sbom", "debug"];

impl Default for Request {
    fn default() -> Self {
        Self { artifacts: ARTIFACTS.map(str::to_owned).to_vec(), target: None, bin: None }
    }
}

impl Request {
    /// All packages, for this target.
    pub(crate) fn all_for(triple: &str) -> Self {
        Self { target: Some(triple.to_owned()), ..Self::default() }
    }
}

/// Refuses changes that are not committed, because a binary names its commit.
pub(crate) fn demand_commit() -> Result<(), String> {
    let changes = git(&["status", "--short"])?;
    if changes.is_empty() { Ok(()) } else { Err(format!("commit these first:\n{changes}")) }
}

/// Builds the binary of the packages for this machine.
pub(crate) fn static_binary() -> Result<PathBuf, String> {
    let target = Target::choose(None)?;
    let built = binary::build(&target, &crates::linked(&target.triple)?, &product_commit()?)?;
    Ok(split(&built, &target)?.binary)
}

fn split(built: &Path, target: &Target) -> Result<Split, String> {
    debug_info::split(built, target, &target.build_directory().join("packaged"))
}

/// The image tag that names both etcd's and Kelson's version.
pub(crate) fn image_tag() -> Result<String, String> {
    Ok(image::tag(&binary::etcd_version()?, VERSION))
}

/// The last commit that changes the product. The binary names this one, so that a later commit of
/// tests or pages ships the very bytes that were tested.
fn product_commit() -> Result<String, String> {
    const PRODUCT: [&str; 10] = [
        "Cargo.toml",
        "Cargo.lock",
        "crates",
        ":!crates/xtask",
        ":!crates/testkit",
        ":!crates/workspace-hack",
        ":!crates/*/tests/*",
        ":!crates/*tests.rs",
        ":!crates/raft/src/storage/log_suite.rs",
        ":!crates/cli/dist",
    ];
    git(&[&["log", "-1", "--abbrev=7", "--format=%h", "--"], &PRODUCT[..]].concat())
}

pub(crate) fn run(request: Request) -> Result<(), String> {
    let target = Target::choose(request.target.as_deref())?;
    let crates = crates::linked(&target.triple)?;
    let revision = git(&["rev-parse", "--short=7", "HEAD"])?;
    let built = match request.bin {
        Some(path) => path,
        None => binary::build(&target, &crates, &product_commit()?)?,
    };
    binary::demand_static(&target, &built)?;
    let Split { binary: path, debug_file } = split(&built, &target)?;
    let binary = binary::read(target, &path)?;
    size::BINARY.check(&binary.bytes)?;
    let time = git(&["log", "-1", "--format=%ct"])?;
    let time: u64 = time.parse().map_err(|e| format!("time of the commit {time:?}: {e}"))?;
    let date = jiff::Timestamp::from_second(time.cast_signed()).unwrap_or_default();
    let release = Release {
        path,
        revision,
        time,
        date: date.strftime("%FT%TZ").to_string(),
        long_date: date.strftime("%a, %d %b %Y %T +0000").to_string(),
        license: read(&root().join("LICENSE"))?,
        libraries: crates::licenses(&crates, &binary.toolchain)?,
        authorities: Authorities::read(),
        binary,
    };
    let folder = root().join("target/dist");
    std::fs::create_dir_all(&folder).map_err(|e| format!("make {}: {e}", folder.display()))?;
    for artifact in &request.artifacts {
        let name = release.name();
        let (name, bytes) = match artifact.as_str() {
            "tar" => (format!("{name}.tar.gz"), tarball::archive(&release)?),
            "deb" => (deb::file_name(&release), deb::package(&release)?),
            "image" => (format!("{name}.oci.tar"), image::archive(&release)?),
            "debug" => {
                let bytes = std::fs::read(&debug_file)
                    .map_err(|e| format!("read {}: {e}", debug_file.display()))?;
                (debug_info::file_name(&release.binary.target), bytes)
            }
            _ => {
                let bill =
                    crates::bill_of_materials(&crates, &release.binary.toolchain, &release.date)?;
                (format!("{name}.cdx.json"), bill.into_bytes())
            }
        };
        let path = folder.join(name);
        std::fs::write(&path, bytes).map_err(|e| format!("write {}: {e}", path.display()))?;
        println!("{}", path.display());
    }
    write_checksums(&folder)
}

/// Writes the checksums of all files in the folder, as `sha256sum` does.
pub(crate) fn write_checksums(folder: &Path) -> Result<(), String> {
    const NAME: &str = "SHA256SUMS";
    let failed = |e| format!("read {}: {e}", folder.display());
    let mut lines = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // Cargo has its lock in this folder.
        if name != NAME && !name.starts_with('.') && path.is_file() {
            let bytes =
                std::fs::read(&path).map_err(|e| format!("read {}: {e}", path.display()))?;
            lines.push((name, sha256(&bytes)));
        }
    }
    lines.sort();
    let text: String = lines.iter().map(|(name, sum)| format!("{sum}  {name}\n")).collect();
    let path = folder.join(NAME);
    std::fs::write(&path, text).map_err(|e| format!("write {}: {e}", path.display()))
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

pub(crate) fn git(arguments: &[&str]) -> Result<String, String> {
    let mut git = Command::new("git");
    git.args(arguments).current_dir(root());
    Ok(capture(&mut git)?.trim().to_string())
}

pub(crate) fn read(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|e| format!("read {}: {e}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Release {
        /// A release for tests, with a shell script as its binary.
        pub(super) fn sample() -> Self {
            let target = Target::choose(Some("x86_64-unknown-linux-gnu")).expect("a known target");
            Self {
                binary: Binary {
                    bytes: b"#!/bin/sh\necho help of \"$0\"\n".to_vec(),
                    target,
                    toolchain: crates::Toolchain {
                        c_library: "glibc 2.36".to_string(),
                        rust: "1.90.1".to_string(),
                    },
                    etcd_version: "3.9.1".to_string(),
                    kelson_version: "0.4.2".to_string(),
                },
                path: "/bin/echo".into(),
                revision: "1234567".to_string(),
                time: 1_700_000_000,
                date: "2023-11-14T22:13:20Z".to_string(),
                long_date: "Tue, 14 Nov 2023 22:13:20 +0000".to_string(),
                license: "a license\n".to_string(),
                libraries: "licenses of libraries\n".to_string(),
                authorities: Ok(Authorities { pem: "some CAs\n".into(), license: String::new() }),
            }
        }
    }

    #[test]
    fn without_names_everything_is_made() {
        let parse = |words: &[&str]| {
            let command = <Request as clap::Args>::augment_args(clap::Command::new("dist"));
            let found = command.no_binary_name(true).try_get_matches_from(words).expect("known");
            <Request as clap::FromArgMatches>::from_arg_matches(&found).expect("a request")
        };
        assert_eq!(parse(&[]).artifacts, ARTIFACTS);
        let Request { artifacts, target, bin } = parse(&["deb", "--bin", "etcd", "--target", "t"]);
        assert_eq!(
            (artifacts, target, bin),
            (vec!["deb".into()], Some("t".into()), Some("etcd".into()))
        );
    }

    /// Alerts and panels on a metric that does not exist stay silent.
    #[test]
    fn monitoring_asks_only_for_metrics_of_the_server() {
        let server = kelson_testkit::tree::rust_sources(&root().join("crates/server/src"));
        let folder = root().join("crates/cli/dist");
        for file in ["prometheus/rules.yaml", "grafana/dashboard.json"] {
            let text = read(&folder.join(file)).expect("a file");
            let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let is_metric = |word: &&str| {
                ["etcd_", "grpc_server_", "kelson_", "process_"]
                    .iter()
                    .any(|start| word.starts_with(start))
            };
            let metrics: Vec<&str> = words.filter(is_metric).collect();
            assert!(metrics.len() > 10, "{file} has only {metrics:?}");
            for metric in metrics {
                let name = metric.trim_end_matches("_bucket");
                assert!(server.contains(&format!("\"{name}\"")), "{file}: unknown metric {name}");
            }
        }
    }

    #[test]
    fn checksums_cover_all_other_files() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(folder.path().join("b"), "").expect("written");
        std::fs::write(folder.path().join("a"), "text\n").expect("written");
        for _ in 0..2 {
            write_checksums(folder.path()).expect("written");
        }
        let mut check = Command::new("sha256sum");
        let output = check.args(["-c", "SHA256SUMS"]).current_dir(folder.path()).output();
        assert_eq!(output.expect("sha256sum runs").stdout, b"a: OK\nb: OK\n");
    }
}
