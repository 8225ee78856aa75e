//! Tests the behavior of the binary that scripts and service managers depend on: exit codes,
//! `--version`, `--help`, termination by a signal, and the messages for each.

use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Output;

use rustix::process::Signal;

use crate::process;

fn run(arguments: &[&str]) -> Output {
    process::command().args(arguments).output().expect("the binary runs")
}

fn code(arguments: &[&str]) -> Option<i32> {
    run(arguments).status.code()
}

#[test]
fn version_and_help_succeed_on_standard_output() {
    let version = run(&["--version"]);
    assert_eq!(version.status.code(), Some(0));
    let text = String::from_utf8(version.stdout).expect("text");
    let first_line = format!("etcd Version: {}\nGit SHA: ", kelson_config::version::ETCD_VERSION);
    assert!(text.starts_with(&first_line), "{text}");
    for argument in ["--help", "-h"] {
        let help = process::command().arg0("etcd").arg(argument).output().expect("runs");
        assert_eq!(help.status.code(), Some(0));
        let text = String::from_utf8(help.stdout).expect("text");
        assert!(text.contains("  --listen-client-urls http://localhost:2379\n"), "{text}");
    }
}

#[test]
fn the_first_words_lead_on_under_the_name_kelson() {
    for (name, line, code, expected) in [
        ("kelson", "--help", 0, "kelson lab"),
        ("kelson", "help", 0, "kelson lab"),
        ("kelson", "help doctor", 0, "Reports each problem"),
        ("kelson", "doctr", 1, "'kelson doctor'"),
        ("kelson", "compact 5", 1, "'kelson compaction'"),
        ("kelson", "help commands", 0, "kelson bench"),
        ("kelson", "help flags", 0, "etcd [flags]"),
        ("kelson", "--name a --help", 0, "etcd [flags]"),
        ("kelson", "migrate", 1, "'kelson export --etcd-version'"),
        ("kelson", "snapshot save", 128, "expects one argument"),
        ("kelson", "snapshot status /nonexistent", 1, "/nonexistent"),
        ("kelson", "defrag --help", 0, "kelson defrag"),
        ("kelson", "defrag --data-dir /nonexistent --timeout 1s", 1, "/nonexistent"),
        ("kelson", "check perf --help", 0, "kelson check perf"),
        ("kelson", "check --data-dir perf", 1, "perf"),
        ("kelson", "options", 0, "any command"),
        ("kelson", "completion bash", 0, "_kelson"),
        ("kelson", "auth enable --add-root --user=joe:a", 128, "needs --user=root"),
        ("etcdutl", "defrag", 1, "required flag(s) \"data-dir\""),
        ("kelson", "--endpoints :1 get a", 2, "'kelson get --endpoints"),
        ("kelson", "--nane get", 2, "did you mean --name"),
        ("kelson", "--discovery-srv=a --name log --heartbeat-interval x", 2, "invalid value"),
        ("etcd", "--help", 0, "etcd [flags]"),
        ("etcd", "doctr", 1, "is not a valid flag"),
    ] {
        let output = process::command().arg0(name).args(line.split(' ')).output().expect("runs");
        let said = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        assert!(said.lines().take(3).any(|it| it.contains(expected)), "{name} {line}: {said}");
        assert_eq!(output.status.code(), Some(code), "{name} {line}");
    }
}

#[test]
fn the_help_fits_one_screen_and_names_commands_that_exist() {
    let text = |words: &[&str]| {
        let output = process::command().arg0("kelson").args(words).output().expect("runs");
        assert_eq!(output.status.code(), Some(0), "{words:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    let help = text(&["--help"]);
    assert!(help.lines().count() < 24 && help.lines().all(|line| line.len() <= 80), "{help}");
    let all = text(&["help", "commands"]);
    let names = help.lines().filter_map(|line| line.strip_prefix("  kelson ")?.split(' ').next());
    for name in names.filter(|name| *name != "help") {
        assert_eq!(all.matches(&format!("  kelson {name} ")).count(), 1, "{name}");
    }
}

#[test]
fn a_path_that_is_not_utf_8_is_refused_and_not_changed() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join(std::ffi::OsStr::from_bytes(b"donn\xe9es"));
    let [mut by_flag, mut by_variable] = [process::command(), process::command()];
    for command in [by_flag.arg("--data-dir").arg(&path), by_variable.env("ETCD_DATA_DIR", &path)] {
        // A member that did start would end at once, for lack of this directory.
        let output = command.arg("--log-outputs=/nonexistent/log").output().expect("runs");
        let said = String::from_utf8(output.stderr).expect("text");
        assert!(said.contains("is not UTF-8") && output.status.code() == Some(2), "{said}");
    }
}

#[test]
fn mistakes_end_with_the_codes_of_etcd() {
    let directory = tempfile::tempdir().expect("a directory");
    let data = format!("--data-dir={}", directory.path().join("data").display());
    assert_eq!(code(&["--no-such-flag"]), Some(2));
    assert_eq!(code(&["--snapshot-count=many"]), Some(2));
    assert_eq!(code(&["stray"]), Some(1));
    assert_eq!(code(&["--election-timeout=200", &data]), Some(1));
    assert_eq!(code(&["--config-file=/nonexistent"]), Some(1));
    let bad_certificate = [
        &data,
        "--cert-file=/nonexistent.crt",
        "--key-file=/nonexistent.key",
        "--listen-client-urls=https://127.0.0.1:0",
        "--advertise-client-urls=https://127.0.0.1:1",
        "--listen-peer-urls=http://127.0.0.1:0",
    ];
    assert_eq!(code(&bad_certificate), Some(1));
    assert!(!directory.path().join("data").exists(), "nothing was started");
}

#[test]
fn a_variable_beside_its_flag_ends_with_1_and_says_which() {
    let output =
        process::command().arg("--name=a").env("ETCD_NAME", "a").output().expect("the binary runs");
    assert_eq!(output.status.code(), Some(1));
    let log = String::from_utf8(output.stderr).expect("text");
    let line: serde_json::Value = serde_json::from_str(log.trim()).expect("one JSON line");
    assert_eq!(line["environment-variable"], "ETCD_NAME");
    assert!(line["msg"].as_str().is_some_and(|text| text.starts_with("conflicting environment")));
}

#[test]
fn a_taken_address_ends_with_1() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", taken.local_addr().expect("an address"));
    let directory = tempfile::tempdir().expect("a directory");
    let listen = format!("--listen-client-urls={url}");
    let advertise = format!("--advertise-client-urls={url}");
    let data = format!("--data-dir={}", directory.path().display());
    let peer = "--listen-peer-urls=http://127.0.0.1:0";
    assert_eq!(code(&[&listen, &advertise, &data, peer]), Some(1));
}

#[test]
fn signals_end_the_process_after_a_graceful_stop() {
    for signal in [Signal::TERM, Signal::INT] {
        let mut server = process::start(&[]);
        server.signal(signal);
        let status = server.wait_end();
        assert_eq!(status.signal(), Some(signal.as_raw()), "{status:?}");
        let log = server.log();
        assert!(log.contains("received signal; shutting down"), "{log}");
        assert!(log.contains("closed etcd server"), "{log}");
    }
}

#[test]
fn signals_that_etcd_ignores_do_not_end_a_member() {
    let mut server = process::start(&[]);
    for signal in
        [Signal::USR1, Signal::USR2, Signal::ALARM, Signal::XFSZ, Signal::POWER, Signal::TERM]
    {
        server.signal(signal);
    }
    assert_eq!(server.wait_end().signal(), Some(Signal::TERM.as_raw()));
}

#[test]
fn a_full_log_file_is_put_aside_only_with_rotation() {
    for (flag, files) in [("--enable-log-rotation=false", 1), ("--enable-log-rotation", 2)] {
        let directory = tempfile::tempdir().expect("a directory");
        let log = directory.path().join("etcd.log");
        std::fs::write(&log, vec![b'\n'; 1 << 20]).expect("a full file");
        let outputs = format!("--log-outputs={},stderr", log.display());
        process::start(&[flag, &outputs, r#"--log-rotation-config-json={"maxsize":1}"#]).stop();
        assert_eq!(std::fs::read_dir(&directory).expect("lists").count(), files, "{flag}");
        assert!(std::fs::read_to_string(log).expect("a log").contains("closed etcd server"));
    }
}

#[test]
fn a_data_directory_that_cannot_be_made_ends_with_1_and_says_why() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let below = file.path().join("data");
    let output = run(&[
        &format!("--data-dir={}", below.display()),
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:1",
        "--listen-peer-urls=http://127.0.0.1:0",
    ]);
    assert_eq!(output.status.code(), Some(1));
    let log = String::from_utf8(output.stderr).expect("text");
    let said = format!("cannot create directory {}: Not a directory", below.display());
    assert!(log.contains(&said), "{log}");
}

/// The storage engine sled would run the program `sync`, which waits for all disks of the machine.
#[test]
fn a_start_runs_no_program_that_lies_in_the_path() {
    let directory = tempfile::tempdir().expect("a directory");
    let binary = directory.path().join("sync");
    std::fs::write(&binary, "#!/bin/sh\n: > \"$0.was-run\"\n").expect("a program");
    let all = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(&binary, all).expect("it can be run");
    let path = directory.path().to_str().expect("text");
    let server = process::start_with(&[], &[("PATH", path)]);
    assert!(!directory.path().join("sync.was-run").exists(), "the member ran it");
    assert!(!server.log().contains("sync command"), "{}", server.log());
}

#[test]
fn a_second_process_on_the_same_data_ends_with_1() {
    let server = process::start(&[]);
    let data = format!("--data-dir={}", server.data_dir.display());
    let other = run(&[
        &data,
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:1",
        "--listen-peer-urls=http://127.0.0.1:0",
    ]);
    assert_eq!(other.status.code(), Some(1), "{}", String::from_utf8_lossy(&other.stderr));
}

#[test]
fn the_service_manager_hears_when_the_member_serves() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("notify");
    let manager = std::os::unix::net::UnixDatagram::bind(&path).expect("a socket");
    manager.set_read_timeout(Some(kelson_testkit::TIMEOUT)).expect("a timeout");
    let text = path.display().to_string();
    let _server = process::start_with(&[], &[("NOTIFY_SOCKET", &text)]);
    let mut buffer = [0; 64];
    let len = manager.recv(&mut buffer).expect("a message");
    assert_eq!(&buffer[..len], b"READY=1");
}

#[test]
fn the_unit_restarts_a_member_unless_it_needs_an_operator() {
    let unit = include_str!("../../dist/etcd.service");
    let stays_down = unit.lines().find_map(|line| line.strip_prefix("RestartPreventExitStatus="));
    let stays_down: i32 = stays_down.expect("a code").parse().expect("a number");
    let directory = tempfile::tempdir().expect("a directory");
    let socket = directory.path().join("notify");
    let _manager = std::os::unix::net::UnixDatagram::bind(&socket).expect("a socket");
    let mut server = process::start_with(&[], &[("NOTIFY_SOCKET", socket.to_str().expect("text"))]);
    let mut second = process::command();
    second.arg("--data-dir").arg(&server.data_dir).env("NOTIFY_SOCKET", &socket).args([
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:1",
        "--listen-peer-urls=http://127.0.0.1:0",
    ]);
    assert_eq!(second.output().expect("runs").status.code(), Some(1), "the lock may pass");

    // After a restart, this member would serve an empty store.
    let moved = server.data_dir.with_extension("moved");
    std::fs::rename(&server.data_dir, moved).expect("moved");
    assert_eq!(server.wait_end().code(), Some(stays_down), "{}", server.log());
}
