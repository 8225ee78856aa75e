//! What etcd has from Go and its libraries: the tables in tests/rules, each on etcd's binaries and on Kelson.
//!
//! A rule is a title after `# `, a script for bash in lines after `$ `, and the words that it prints after
//! `= `. `Kelson = WORDS | TEXT` has other words for Kelson, and a part of the row in docs/reference/DIFFERENCES.md
//! that gives the reason.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use kelson_tests::binaries::{kelson_binary, root};
use kelson_tests::tools::{peer, temp_dir};

const BINARIES: [&str; 3] = ["etcd", "etcdctl", "etcdutl"];

/// The words that a script prints, and its errors. Its processes end with it.
fn play(script: &str, binary: impl Fn(&str) -> PathBuf) -> (String, String) {
    let dir = temp_dir();
    let bin = dir.path().join("bin");
    let rules = root().join("tests/rules");
    std::fs::create_dir(&bin).expect("a directory");
    BINARIES.iter().for_each(|name| symlink(binary(name), bin.join(name)).expect("a link"));
    let done = Command::new("unshare")
        .args(["--map-root-user", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"])
        .args(["timeout", "5m", "bash", "-c", &format!(". \"$RULES/prelude.sh\"\n{script}")])
        .env_clear()
        .env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", bin.display()))
        .env("RULES", rules)
        .current_dir(&dir)
        .stdin(Stdio::null())
        .output()
        .expect("unshare runs");
    let [out, err] = [&done.stdout, &done.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    (out.split_whitespace().collect::<Vec<_>>().join(" "), err.into_owned())
}

fn check(table: &str) {
    let read = |path: &str| std::fs::read_to_string(root().join(path)).expect(path);
    let text = read(&format!("tests/rules/{table}.txt"));
    let differences = read("docs/reference/DIFFERENCES.md");
    let rules = text.split("\n# ").skip(1).collect::<Vec<_>>();
    let mut wrong = Vec::new();
    for rule in &rules {
        let after = |mark| rule.lines().filter_map(move |line| line.strip_prefix(mark));
        let title = rule.lines().next().expect("a title");
        let script = after("$ ").collect::<Vec<_>>().join("\n");
        let of_etcd = after("= ").next().expect(title);
        let difference = after("Kelson = ").next().map(|line| line.split_once(" | ").expect(title));
        let (of_kelson, row) = difference.unwrap_or((of_etcd, ""));
        assert!(differences.contains(row), "docs/reference/DIFFERENCES.md lacks {row:?}");
        let results = [
            ("etcd", of_etcd, play(&script, peer)),
            ("Kelson", of_kelson, play(&script, |_| kelson_binary())),
        ];
        for (binary, wanted, (words, errors)) in results {
            if words != wanted {
                wrong.push(format!("{title}\n  wanted: {wanted}\n  {binary}: {words}\n{errors}"));
            }
        }
    }
    assert!(wrong.is_empty() && !rules.is_empty(), "\n{}", wrong.join("\n"));
    println!("{} rules hold", rules.len());
}

#[test]
fn addresses_names_proxies_and_paths() {
    check("addresses");
}

#[test]
fn certificates_keys_server_names_and_cipher_suites() {
    check("tls");
}

#[test]
fn signals_log_files_paths_and_old_kernels() {
    check("process");
}

#[test]
fn flags_endpoints_input_time_limits_and_children_of_the_client() {
    check("client");
}
