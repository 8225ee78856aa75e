//! `cargo xtask ci [STEP...]`: what `.ci/run` adds to the pre-commit checks. It needs root, Go and
//! the languages of the clients.

use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use super::steps::{self, Step};
use super::{lints, nextest};
use crate::binaries::{self, root, run_command};
use crate::interop::{self, Extent};
use crate::{kube, peers};

/// Exit code of `jepsen` if it found no violation but a planned fault did not take effect.
const NOT_COVERED: i32 = 2;

pub(crate) fn run(args: &[String]) -> Result<(), String> {
    let tests = |profile| run_command(&mut nextest::command(profile, &binaries::build_all()?)?);
    let all: [Step; 10] = [
        ("peers", &prepare),
        ("features", &lints::features),
        ("members", &|| with_go_in_background(|| tests("ci"))),
        ("go", &lints::go),
        ("scripts", &lints::scripts),
        ("faults", &|| smoke_run(&binaries::build_all()?)),
        ("migration", &|| {
            peers::ensure_newest().and(peers::ensure_helm()).and_then(|()| tests("migration"))
        }),
        ("kube", &|| kube::test(&binaries::build_all()?, "^TestKube$")),
        ("clients", &|| interop::test(&binaries::build_all()?, "", Extent::Once)),
        ("differential", &|| interop::differential(&binaries::build_all()?, 1, 3)),
    ];
    let mut chosen = steps::chosen(&all, args)?;
    if args.is_empty() {
        // The build of kube-apiserver does not fit into half an hour beside the rest.
        chosen.retain(|(name, _)| *name != "kube");
    }
    steps::run(&chosen, |_, _| true)
}

/// Builds the third-party binaries.
fn prepare() -> Result<(), String> {
    peers::ensure_newest()?;
    peers::ensure_helm()?;
    interop::prepare(Extent::Once);
    Ok(())
}

/// Tests of members wait much of their time. Meanwhile `go vet` compiles client-go, at a low priority.
fn with_go_in_background(tests: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _reported_by_its_step = lints::go();
        });
        tests()
    })
}

/// Injects faults into a cluster of three members for a minute. `jepsen` lies beside the server.
fn smoke_run(server: &Path) -> Result<(), String> {
    let mut smoke = Command::new(server.with_file_name("jepsen"));
    smoke.args(["run", "--smoke", "--bin"]).arg(server);
    until_covered(smoke.arg("--store").arg(root().join("target/jepsen/ci")))
}

/// On a busy machine a planned fault may not take effect. That is neither a pass nor a violation, so the run is
/// repeated with the same seed. Any other failure, such as a cluster that does not serve, ends the step at once.
pub(super) fn until_covered(jepsen: &mut Command) -> Result<(), String> {
    if !jepsen.get_args().any(|argument| argument.to_string_lossy().starts_with("--seed")) {
        let now = SystemTime::UNIX_EPOCH.elapsed().map_err(|error| error.to_string())?;
        jepsen.arg(format!("--seed={}", now.as_millis()));
    }
    for _ in 0..3 {
        match jepsen.status().map_err(|error| format!("run {jepsen:?}: {error}"))?.code() {
            Some(0) => return Ok(()),
            Some(NOT_COVERED) => println!("not all faults were in force, once more"),
            _ => return Err(format!("{jepsen:?} found a violation or could not run")),
        }
    }
    Err(format!("{jepsen:?} could not put all faults in force, three times"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fault_without_effect_is_repeated_and_with_its_seed() {
        for (code, runs) in [(0, 1), (1, 1), (NOT_COVERED, 3), (3, 1)] {
            let log = tempfile::NamedTempFile::new().expect("a file");
            let mut jepsen = Command::new("sh");
            jepsen.arg("-c").arg(format!("echo \"$1\" >>\"$0\"; exit {code}")).arg(log.path());
            assert_eq!(until_covered(&mut jepsen).is_ok(), code == 0);
            let log = std::fs::read_to_string(log.path()).expect("it was written");
            let seeds = Vec::from_iter(log.lines());
            assert!(seeds[0].starts_with("--seed=") && seeds == vec![seeds[0]; runs], "{log}");
        }
    }
}
