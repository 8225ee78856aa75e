//! Runs the commands of the manual that name their machine, as printed, and compares their output.

use std::path::Path;
use std::process::{Command, Stdio};

use kelson_tests::binaries::{kelson_binary, root};
use kelson_tests::tools::{peer, temp_dir};

/// Below a block, this has it run for the other machines too.
const REPEAT: &str = "Repeat this on m2 and m3";

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn steps(block: &str) -> String {
    let mut script = String::new();
    let mut lines = block.lines().map(str::trim_start);
    while let Some(line) = lines.next() {
        let (prompt, command) = line.split_once(' ').unwrap_or_default();
        let machines = match prompt {
            "all#" => "m1 m2 m3",
            "admin$" | "m1#" | "m2#" | "m3#" => &prompt[..prompt.len() - 1],
            _ => {
                script += &format!("prints {}\n", quoted(line));
                continue;
            }
        };
        let mut command = command.to_owned();
        while command.ends_with('\\') || command.matches("EOF").count() == 1 {
            command = format!("{command}\n{}", lines.next().expect("the command goes on"));
        }
        script
            .extend(machines.split(' ').map(|name| format!("step {name} {}\n", quoted(&command))));
    }
    script
}

fn follow(pages: &[&str], server: &Path) {
    let mut script = include_str!("../../manual/machines.sh").to_owned();
    for page in pages {
        let text = std::fs::read_to_string(root().join("docs").join(page)).expect(page);
        let before = script.len();
        for rest in
            text.split("```console\n").skip(1).filter(|rest| !rest.trim_start().starts_with('$'))
        {
            let (block, below) = rest.split_once("```").expect("the block ends");
            let count = if below.trim_start().starts_with(REPEAT) { 3 } else { 1 };
            script.extend(
                (1..=count).map(|number| steps(&block.replace("m1# ", &format!("m{number}# ")))),
            );
        }
        assert!(script.len() > before, "{page} has no commands");
    }
    let dir = temp_dir();
    let status = Command::new("unshare")
        .args(["--net", "--mount", "--pid", "--kill-child", "--mount-proc", "bash", "-c", &script])
        .env_clear()
        .envs([("KELSON", kelson_binary()), ("SERVER", server.to_owned())])
        .current_dir(&dir)
        .stdin(Stdio::null())
        .status();
    assert!(status.expect("unshare runs").success());
}

#[test]
fn a_tls_cluster_is_set_up_and_is_restored_to_a_point_in_time() {
    follow(&["INSTALL.md", "BACKUP.md"], &kelson_binary());
}

#[test]
fn a_cluster_gets_through_each_emergency() {
    follow(&["INSTALL.md", "EMERGENCIES.md"], &kelson_binary());
}

#[test]
fn a_cluster_migrates_from_etcd_and_rolls_back() {
    follow(&["INSTALL.md", "SWAP.md"], &peer("etcd"));
}
