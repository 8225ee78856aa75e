//! One name for each thing in the manual and the help, and messages that name their fix.

use std::fs;
use std::path::Path;

use kelson_testkit::certs::Authority;
use kelson_testkit::eventually;
use kelson_testkit::member::Member;
use kelson_tests::binaries::{kelson_binary, root};
use kelson_tests::tools::{Said, run};

/// Each has another name: timeline, repository or directory, recovery point, migration, rollback.
const SYNONYMS: [&str; 13] = [
    "histories",
    "this history",
    "its history",
    "each history",
    "folder",
    "from place",
    "moment",
    "point in time",
    "recovery window",
    " swap ",
    "takes over the data",
    "way back",
    " anew",
];

fn piped(line: &str) -> Said {
    run(&kelson_binary(), line.split(' '))
}

fn on_terminal(line: &str) -> String {
    let command = format!("{} {line}", kelson_binary().display());
    run(Path::new("script"), ["--quiet", "--return", "--command", &command, "/dev/null"]).ok()
}

/// `docs::` keeps the two references equal to the help.
#[test]
fn the_manual_and_the_help_use_no_synonym() {
    let pages = fs::read_dir(root().join("docs")).expect("the manual").flatten();
    let pages = pages.map(|entry| entry.path()).filter(|path| path.is_file());
    let others = ["README.md", "docs/reference/COMMANDS.md", "docs/reference/FLAGS.md"];
    let mut found = Vec::new();
    // The promises are quoted from jepsen/claims.md.
    for page in pages
        .filter(|page| !page.ends_with("GUARANTEES.md"))
        .chain(others.map(|name| root().join(name)))
    {
        let text = fs::read_to_string(&page).expect("a page").to_lowercase().replace('\n', " ");
        let used = SYNONYMS.iter().filter(|word| text.contains(*word));
        found.extend(used.map(|word| format!("{}: {word}", page.display())));
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn a_person_and_a_script_read_of_timelines_and_recovery_points() {
    let repository = tempfile::tempdir().expect("a directory");
    let path = repository.path().display();
    let member = Member::start(
        &kelson_binary(),
        &[format!("--backup-to={path}"), "--backup-lag=1s".to_owned()],
    );
    let endpoints = format!("--endpoints={}", member.endpoint());
    piped(&format!("put shop/1 tea {endpoints}")).ok();
    assert!(on_terminal(&format!("backup now {endpoints}")).contains(" of timeline "));
    let made = piped(&format!("backup now {endpoints}")).ok();
    let (_, timeline) = made.trim().split_once(" of timeline ").expect("the same words");
    piped(&format!("backup verify --from={path} --timeline={timeline}")).ok();

    piped(&format!("del shop/1 {endpoints}")).ok();
    let list = format!("backup list --from={path}");
    eventually("the deletion is saved", || piped(&list).ok().contains(" to 3  "));
    assert!(piped(&list).ok().contains("\nRecovery points:\n"));
    let table = on_terminal(&list);
    let mut rows = table.lines().skip_while(|line| *line != "Recovery points:").skip(1);
    let mut cells = || Vec::from_iter(rows.next().expect("a row").split_whitespace());
    assert_eq!(cells(), ["FROM", "TO", "REVISIONS", "CLUSTER"]);
    assert_eq!(cells()[3..5], ["to", "3"]);

    let refusal =
        piped(&format!("backup restore-keys --from={path} --before-delete=shop/ {endpoints}"));
    assert!(refusal.err.contains("did you mean --prefix?"), "{refusal:?}");
}

#[test]
fn preflight_says_that_a_member_is_already_migrated() {
    let dir = tempfile::tempdir().expect("a directory");
    let _member = Member::start_on(&kelson_binary(), &[], dir.path().join("data"));
    let said = piped(&format!("preflight --data-dir={}/data", dir.path().display()));
    assert!(said.code == Some(1) && said.out.ends_with("\nAlready migrated.\n"), "{said:?}");
}

#[test]
fn a_client_without_a_certificate_is_told_its_flags() {
    let dir = tempfile::tempdir().expect("a directory");
    let authority = Authority::new("ca");
    let (certificate, key) = authority.issue("server", "127.0.0.1", 2);
    let ca = dir.path().join("ca.crt");
    let pair = dir.path().join("server.pem");
    fs::write(&ca, &authority.pem).expect("written");
    fs::write(&pair, certificate + &key).expect("written");
    let port = kelson_testkit::free_port();
    let mut member =
        Member::new(&kelson_binary(), &[format!("--trusted-ca-file={}", ca.display())]);
    member.add_tls(port, &pair);
    member.spawn();
    let get = format!(
        "get a --endpoints=https://127.0.0.1:{port} --cacert={} --command-timeout=1s",
        ca.display()
    );
    eventually("the advice", || {
        piped(&get).err.contains("CertificateRequired; give --cert and --key\n")
    });
}
