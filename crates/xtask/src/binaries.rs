//! Runs commands, and builds the binaries of this workspace.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cargo_metadata::{Message, Metadata, MetadataCommand};

/// The version of all crates of the workspace.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// With `--workspace`, all builds have the same features.
const BUILD: [&str; 4] = ["build", "--locked", "--workspace", "--bin=kelson"];

/// Root of the checkout: two levels above this crate.
pub(crate) fn root() -> PathBuf {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    crate_dir.ancestors().nth(2).expect("crates/xtask lies two levels below the root").to_path_buf()
}

/// Builds and lints all targets. Returns the server, beside which the other binaries lie.
pub(crate) fn build_all() -> Result<PathBuf, String> {
    build(&["--all-targets"])
}

/// Builds the server and these targets, and returns the server. It is a debug build, because the tests
/// build most of it anyway.
pub(crate) fn build(targets: &[&str]) -> Result<PathBuf, String> {
    built_server(with_clippy(cargo()).args(BUILD).args(targets))
}

/// Lets clippy compile the crates of the workspace. A run of its own would analyze them and all their
/// dependencies a second time.
pub(crate) fn with_clippy(mut cargo: Command) -> Command {
    cargo.env("RUSTC_WORKSPACE_WRAPPER", root().join("crates/xtask/clippy-rustc"));
    cargo
}

/// Builds the server, the shim and these harnesses with the incremental, optimized profile. Returns
/// the server, beside which the others lie.
pub(crate) fn build_fast(harnesses: &[&str]) -> Result<PathBuf, String> {
    run_command(cargo().args(["build", "--locked", "--profile=fast", "--package=kelson-shim"]))?;
    let harnesses = harnesses.iter().flat_map(|name| ["--bin", name]);
    built_server(cargo().args(BUILD).arg("--profile=fast").args(harnesses))
}

/// Builds the server as the README does.
pub(crate) fn build_release() -> Result<PathBuf, String> {
    built_server(cargo().args(["build", "--locked", "--release", "--package=kelson"]))
}

/// Runs a `cargo build`, and returns the server that it names.
fn built_server(command: &mut Command) -> Result<PathBuf, String> {
    command.arg("--message-format=json-render-diagnostics").current_dir(root());
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| format!("start cargo: {error}"))?;
    if !output.status.success() {
        return Err(format!("cargo build ended with {}", output.status));
    }
    let server = Message::parse_stream(&output.stdout[..]).find_map(|message| match message {
        Ok(Message::CompilerArtifact(it)) if it.target.name == "kelson" && !it.profile.test => {
            it.executable.map(PathBuf::from)
        }
        _ => None,
    });
    server.ok_or_else(|| "cargo build names no binary `kelson`".to_owned())
}

/// The server under test: `--bin`, KELSON_BIN, or a new debug build.
pub(crate) fn server(flag: Option<&str>) -> Result<PathBuf, String> {
    let named = flag.map(PathBuf::from).or_else(|| std::env::var_os("KELSON_BIN").map(Into::into));
    let Some(path) = named else { return build(&[]) };
    path.canonicalize().map_err(|e| format!("the server under test, {}: {e}", path.display()))
}

/// What `cargo metadata` says with these options.
pub(crate) fn metadata(options: &[&str]) -> Result<Metadata, String> {
    let options = Vec::from_iter(options.iter().map(ToString::to_string));
    let metadata = MetadataCommand::new().current_dir(root()).other_options(options).exec();
    metadata.map_err(|error| error.to_string())
}

pub(crate) fn cargo() -> Command {
    without_package_variables(Command::new("cargo"))
}

/// Removes the variables that cargo sets for this binary. If they were passed on, build scripts of
/// other packages would run again, now and at the next manual build.
pub(crate) fn without_package_variables(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Runs a command and waits for it. A non-zero exit status is an error that names the command.
pub(crate) fn run_command(command: &mut Command) -> Result<(), String> {
    let status = command.status().map_err(|e| format!("run {command:?}: {e}"))?;
    if status.success() { Ok(()) } else { Err(format!("{command:?} ended with {status}")) }
}
