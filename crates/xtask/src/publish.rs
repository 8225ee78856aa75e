//! `cargo xtask publish --to REGISTRY/PATH --tag TAG [STEP...]`: pushes the images in target/dist
//! and a chart that names them, pulls both back, and runs them. crane and Helm take their logins
//! from `docker login`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::binaries::{VERSION, root, run_command};
use crate::dist::{self, read};
use crate::peers::{self, capture};
use crate::tiers::steps::{self, Step};

const ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];
const CRANE: &str = "0.21.6";
/// The file of a release that names its image, with the digest.
const IMAGE_FILE: &str = "IMAGE";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The place in a registry, such as ghcr.io/OWNER/REPOSITORY. It gets `etcd` and `charts/kelson`
    #[arg(long, value_name = "REGISTRY/PATH", value_parser = place)]
    to: String,
    /// The tag of git that asks for this release: v and the version
    #[arg(long)]
    tag: String,
    /// Only these of: tag, image, chart, pull
    steps: Vec<String>,
}

/// GitHub allows capitals in the name of a repository, and registries do not.
fn place(text: &str) -> Result<String, String> {
    // Without a host, crane would choose Docker Hub.
    match text.split_once('/') {
        Some((host, path))
            if host.contains(['.', ':']) && path.split('/').all(|it| !it.is_empty()) =>
        {
            Ok(text.to_lowercase())
        }
        _ => Err("expected a host and a path, as in ghcr.io/OWNER/REPOSITORY".to_owned()),
    }
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let Args { to, tag, .. } = args;
    if *tag != format!("v{VERSION}") {
        return Err(format!("the tag is {tag}, but Cargo.toml has the version {VERSION}"));
    }
    let all: [Step; 4] = [
        // Each step checks the tag. This one lets a workflow do so before it builds.
        ("tag", &|| Ok(())),
        ("image", &|| push_image(to)),
        ("chart", &|| push_chart(to)),
        ("pull", &|| pull(to)),
    ];
    steps::chosen(&all, &args.steps)?.into_iter().try_for_each(|(name, step)| {
        println!("== {name}");
        step()
    })
}

fn folder() -> PathBuf {
    root().join("target/dist")
}

fn scratch() -> Result<tempfile::TempDir, String> {
    tempfile::tempdir().map_err(|error| format!("make a temporary folder: {error}"))
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("write {}: {error}", path.display()))
}

fn crane(verb: &str) -> Result<Command, String> {
    let home = root().join(format!("target/tools/crane-{CRANE}"));
    if !home.join("bin/crane").exists() {
        peers::install(&home, &format!("crane={CRANE}"))?;
    }
    let mut crane = Command::new(home.join("bin/crane"));
    crane.arg(verb);
    Ok(crane)
}

fn helm_tools() -> Result<PathBuf, String> {
    peers::ensure_helm().map(|()| root().join("target/peers/helm/bin"))
}

/// A command of Helm that talks to the registry. Like crane, it needs no TLS on loopback.
fn helm_with_registry(verb: &str, to: &str) -> Result<Command, String> {
    let mut helm = Command::new(helm_tools()?.join("helm"));
    helm.arg(verb).args(to.starts_with("127.0.0.1:").then_some("--plain-http"));
    Ok(helm)
}

/// The archive of the image for this architecture, among the files with a checksum.
fn archive(architecture: &str) -> Result<PathBuf, String> {
    let sums = read(&folder().join("SHA256SUMS"))?;
    let ending = format!("-{architecture}.oci.tar");
    match Vec::from_iter(sums.split_whitespace().filter(|word| word.ends_with(&ending)))[..] {
        [name] => Ok(folder().join(name)),
        _ => Err(format!("target/dist needs one *{ending}: run `cargo xtask release packages`")),
    }
}

fn push_image(to: &str) -> Result<(), String> {
    let archives: Vec<PathBuf> =
        ARCHITECTURES.map(archive).into_iter().collect::<Result<_, _>>()?;
    let mut check = Command::new("sha256sum");
    run_command(check.args(["--check", "--quiet", "SHA256SUMS"]).current_dir(folder()))?;
    let image = format!("{to}/etcd:{VERSION}");
    let mut index = crane("index")?;
    index.args(["append", "--tag", &image]);
    for (architecture, archive) in ARCHITECTURES.into_iter().zip(archives) {
        let layout = scratch()?;
        run_command(Command::new("tar").arg("-xf").arg(archive).current_dir(&layout))?;
        let name = format!("{image}-{architecture}");
        run_command(crane("push")?.arg(layout.path()).arg(&name))?;
        index.args(["--manifest", &name]);
    }
    run_command(&mut index)?;
    run_command(crane("tag")?.args([&image, &dist::image_tag()?]))?;
    let digest = capture(crane("digest")?.arg(&image))?;
    write(&folder().join(IMAGE_FILE), &format!("{image}@{}\n", digest.trim()))?;
    dist::write_checksums(&folder())
}

fn pushed_image() -> Result<String, String> {
    Ok(read(&folder().join(IMAGE_FILE))?.trim().to_owned())
}

/// The text of Chart.yaml with this default image.
fn with_image(metadata: &str, image: &str) -> Result<String, String> {
    let (before, after) =
        metadata.split_once("\n  image: \"\"\n").ok_or("Chart.yaml has no empty image")?;
    Ok(format!("{before}\n  image: {image:?}\n{after}"))
}

fn push_chart(to: &str) -> Result<(), String> {
    let dir = scratch()?;
    let source = root().join("crates/cli/dist/helm/kelson");
    run_command(Command::new("cp").arg("--recursive").arg(source).arg(dir.path()))?;
    let chart = dir.path().join("kelson");
    let metadata = chart.join("Chart.yaml");
    write(&metadata, &with_image(&read(&metadata)?, &pushed_image()?)?)?;
    let mut package = Command::new(helm_tools()?.join("helm"));
    package.args(["package", "--version", VERSION, "--app-version", VERSION]).arg(chart);
    run_command(package.current_dir(folder()))?;
    dist::write_checksums(&folder())?;
    let package = folder().join(format!("kelson-{VERSION}.tgz"));
    run_command(helm_with_registry("push", to)?.arg(package).arg(format!("oci://{to}/charts")))
}

/// Pulls the chart and the image that it names, and lets its pods form a cluster, which needs root.
fn pull(to: &str) -> Result<(), String> {
    let dir = scratch()?;
    let mut pull = helm_with_registry("pull", to)?;
    pull.args([&format!("oci://{to}/charts/kelson"), "--version", VERSION, "--untar"]);
    run_command(pull.current_dir(&dir))?;
    let chart = dir.path().join("kelson");
    let tools = helm_tools()?;
    let objects = capture(Command::new(tools.join("helm")).args(["template", "etcd"]).arg(&chart))?;
    let image = pushed_image()?;
    if !objects.contains(&format!("image: {image:?}\n")) {
        return Err(format!("the chart in the registry does not name {image}"));
    }
    for architecture in ARCHITECTURES {
        let platform = format!("--platform=linux/{architecture}");
        let digest = capture(crane("digest")?.args([&platform, &image]))?;
        let mut index = Command::new("tar");
        let index = capture(index.arg("-xOf").arg(archive(architecture)?).arg("index.json"))?;
        let index: Value = serde_json::from_str(&index).map_err(|e| format!("index.json: {e}"))?;
        if index["manifests"][0]["digest"] != digest.trim() {
            return Err(format!("{image} has another image for {architecture} than target/dist"));
        }
    }
    let own = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let platform = format!("--platform=linux/{own}");
    run_command(crane("export")?.args([&platform, &image, "files.tar"]).current_dir(&dir))?;
    let mut unpack = Command::new("tar");
    run_command(unpack.args(["-xf", "files.tar", "usr/local/bin"]).current_dir(&dir))?;
    let mut pods = Command::new("unshare");
    pods.args(["--net", "--mount", "--pid", "--kill-child", "--mount-proc", "bash"])
        .arg(root().join("tests/chart/members.sh"))
        .env_clear()
        .env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", tools.display()))
        .env("KELSON", dir.path().join("usr/local/bin/kelson"))
        .env("CHART", chart);
    run_command(pods.current_dir(&dir))?;
    println!("the chart and {image} serve puts and gets");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_has_a_host_and_no_capitals() {
        assert_eq!(place("ghcr.io/Some/Kelson"), Ok("ghcr.io/some/kelson".to_owned()));
        for wrong in ["some/kelson", "ghcr.io", "ghcr.io/", "https://ghcr.io/some"] {
            assert!(place(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_tag_of_another_version_publishes_nothing() {
        let args = Args { to: "127.0.0.1:1/a".into(), tag: "v0.0.1".into(), steps: Vec::new() };
        assert!(run(&args).expect_err("refused").contains("the tag is v0.0.1"));
    }

    #[test]
    fn the_chart_has_a_place_for_the_image() {
        let chart = read(&root().join("crates/cli/dist/helm/kelson/Chart.yaml")).expect("read");
        let filled = with_image(&chart, "a.example/etcd:1").expect("a place");
        assert!(filled.contains("\n  image: \"a.example/etcd:1\"\n"), "{filled}");
    }
}
