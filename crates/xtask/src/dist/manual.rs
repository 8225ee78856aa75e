//! Manual pages, made of the help texts that the binary prints.

use std::os::unix::process::CommandExt;
use std::process::Command;

use super::{BINARIES, Release};
use crate::peers::capture;

/// One line on each binary, in the order of [`BINARIES`].
const SUMMARIES: [&str; 4] = [
    "serve a replicated key-value store",
    "control a running etcd or Kelson",
    "work on snapshots and on the files of a stopped member",
    "an etcd v3 server, with its client and tools",
];

/// The pages, each with the name of its binary. A binary for another architecture prints its help
/// under qemu-user; without that, its packages have no manual pages.
pub(super) fn pages(release: &Release) -> Result<Vec<(&'static str, String)>, String> {
    let architecture = release.binary.target.triple.split('-').next().unwrap_or_default();
    let is_native = architecture == std::env::consts::ARCH;
    let qemu = format!("qemu-{architecture}");
    if !is_native && let Err(error) = capture(Command::new(&qemu).arg("--version")) {
        println!("no manual pages without {qemu}, which is in Debian's qemu-user: {error}");
        return Ok(Vec::new());
    }
    let mut pages = Vec::new();
    for (name, summary) in BINARIES.into_iter().zip(SUMMARIES) {
        let help = if is_native {
            capture(Command::new(&release.path).arg0(name).arg("--help"))?
        } else {
            capture(Command::new(&qemu).args(["-0", name]).arg(&release.path).arg("--help"))?
        };
        let day = release.date.split('T').next().unwrap_or_default();
        let version = &release.binary.kelson_version;
        pages.push((name, page(name, summary, &help, day, version)));
    }
    Ok(pages)
}

fn page(name: &str, summary: &str, help: &str, day: &str, version: &str) -> String {
    let title = name.to_uppercase();
    let mut page = format!(
        ".TH {title} 1 {day} \"Kelson {version}\"\n.SH NAME\n{name} \\- {summary}\n.SH DESCRIPTION\n.nf\n"
    );
    for line in help.lines() {
        // A dot or a quote at the start of a line would be a command.
        if line.starts_with(['.', '\'']) {
            page.push_str("\\&");
        }
        page.push_str(&line.replace('\\', "\\e").replace('-', "\\-"));
        page.push('\n');
    }
    page.push_str(".fi\n");
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_is_shown_as_it_is() {
        let help = "  --name 'default'\n    a \\ and a \u{2026}\n.hidden\n";
        let page = page("etcd", "serve", help, "2026-12-31", "0.1.0");
        let script = r#"command -v nroff >/dev/null || nroff() { cat; }; printf %s "$0" | nroff -man -Tutf8"#;
        let shown = capture(Command::new("sh").args(["-c", script, &page])).expect("shown");
        if shown.starts_with(".TH") {
            assert!(shown.contains("\n\\&.hidden\n") && shown.contains("\\-\\-name"), "{shown}");
        } else {
            assert!(
                shown.contains("--name 'default'") && shown.contains("\n       .hidden"),
                "{shown}"
            );
        }
    }
}
