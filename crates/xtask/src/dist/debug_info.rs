//! Moves the debug information of the binary into a separate file. The binary keeps its symbol
//! table, so its backtraces still name functions. Backtraces also show files and line numbers if the
//! debug file is in the binary's directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::binary::Target;
use crate::binaries::{VERSION, run_command};
use crate::peers::capture;

/// Patterns of symbols that name no function: exception tables, anonymous constants, and the markers
/// of code and data on arm64. The compiler emits tens of thousands of them.
const UNNEEDED_SYMBOLS: [&str; 4] = ["GCC_except_table*", "anon.*", "$[dx]", "$[dx].*"];

/// The two files into which a binary is split.
pub(super) struct Split {
    pub(super) binary: PathBuf,
    pub(super) debug_file: PathBuf,
}

/// The name under which the binary looks for its debug file. Rust's backtraces do not check that the
/// file belongs to the binary, so the name contains the version.
pub(super) fn file_name(target: &Target) -> String {
    format!("kelson-{VERSION}-linux-{}.debug", target.architecture)
}

/// Writes the stripped binary `kelson` and its debug file to `folder`. `built` is not changed.
pub(super) fn split(built: &Path, target: &Target, folder: &Path) -> Result<Split, String> {
    let sections =
        capture(Command::new(target.tool("objdump")).arg("--section-headers").arg(built))?;
    if sections.contains(".gnu_debuglink") {
        let built = built.display();
        return Err(format!(
            "{built} already has a separate debug file: name the unstripped binary"
        ));
    }
    let failed = |error| format!("write to {}: {error}", folder.display());
    let files_in = |folder: &Path| Split {
        binary: folder.join("kelson"),
        debug_file: folder.join(file_name(target)),
    };
    fs::create_dir_all(folder).map_err(failed)?;
    // A test may be starting the binary in `folder`, so the files are replaced by renaming.
    let scratch = tempfile::tempdir_in(folder).map_err(failed)?;
    let written = files_in(scratch.path());

    let mut extract = Command::new(target.tool("objcopy"));
    extract.args(["--only-keep-debug", "--compress-debug-sections=zlib"]);
    run_command(extract.arg(built).arg(&written.debug_file))?;

    let mut strip = Command::new(target.tool("objcopy"));
    strip.args(["--strip-debug", "--wildcard"]);
    strip.args(UNNEEDED_SYMBOLS.map(|pattern| format!("--strip-symbol={pattern}")));
    strip.arg("--add-gnu-debuglink").arg(&written.debug_file);
    run_command(strip.arg(built).arg(&written.binary))?;

    let split = files_in(folder);
    fs::rename(written.debug_file, &split.debug_file).map_err(failed)?;
    fs::rename(written.binary, &split.binary).map_err(failed)?;
    Ok(split)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROGRAM: &str = "fn main() {\n    broken_invariant();\n}\n\
                           fn broken_invariant() {\n    panic!();\n}\n";

    #[test]
    fn backtraces_name_functions_and_with_the_debug_file_also_lines() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        fs::write(folder.path().join("sample.rs"), PROGRAM).expect("written");
        let mut rustc = Command::new("rustc");
        rustc.args(["-Cdebuginfo=line-tables-only", "sample.rs"]).current_dir(&folder);
        run_command(&mut rustc).expect("compiled");
        let target = Target::choose(None).expect("a known target");
        let packaged = folder.path().join("packaged");
        let files = split(&folder.path().join("sample"), &target, &packaged).expect("split");
        let backtrace = || {
            let output = Command::new(&files.binary).env("RUST_BACKTRACE", "1").output();
            String::from_utf8(output.expect("the program starts").stderr).expect("text")
        };

        // The panic message names line 5. Only the backtrace names line 2.
        let with_file = backtrace();
        assert!(with_file.contains("sample.rs:2:"), "{with_file}");
        fs::remove_file(&files.debug_file).expect("removed");
        let without_file = backtrace();
        assert!(without_file.contains("sample::broken_invariant"), "{without_file}");
        assert!(!without_file.contains("sample.rs:2:"), "{without_file}");

        let error = split(&files.binary, &target, &packaged).map(drop).expect_err("stripped");
        assert!(error.contains("already has a separate debug file"), "{error}");
    }
}
