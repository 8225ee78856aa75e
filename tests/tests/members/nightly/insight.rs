//! `kelson top`, `doctor`, `diagnose`, `inspect` and `history`, and the audit log.
//! tests/kube has the page in a browser, and the traces.

use std::path::Path;
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_http2::frame::kind;
use kelson_testkit::http::http_get;
use kelson_testkit::member::Member;
use kelson_testkit::{eventually, free_port};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::frames::call_often;
use kelson_tests::tools::{Said, kelson, kelson_at, kelson_script, run, temp_dir};
use kelson_tests::watch::all_from;
use kelson_tests::{request, start};
use pb::kv_client::KvClient;
use serde_json::Value;

const ODD_KEY: &str = "=<b>\"ä\x1b[2J\n/+x";
const ODD_SHOWN: &str = r#"=<b>"ä\x1b[2J\n/+x"#;
const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn start(flags: &str) -> Member {
    start::member(&Vec::from_iter(flags.split_whitespace()))
}

fn ctl(server: &Member, line: &str) -> Said {
    kelson_at(&server.endpoint(), line)
}

fn script(server: &Member, lines: &str) {
    kelson_script(&server.endpoint(), lines);
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn audit_lines(path: &Path) -> Vec<Value> {
    std::fs::read_to_string(path).expect("the audit log").lines().map(json).collect()
}

/// Scripts that were written for 3f8217c6 look for these.
#[test]
fn top_keeps_the_names_of_its_columns() {
    let text = ctl(&start(""), "top").ok();
    let words = Vec::from_iter(text.split_whitespace()).join(" ");
    for columns in [
        "MEMBER ROLE LAG SYNC DISK FREE DATABASE QUOTA MEMORY CLOCK WATCHERS VERSION UNPACKED",
        "ID REVISION LEASES WATCH STREAMS REFUSED CALLS ALARMS AGE OF BACKUP",
    ] {
        assert!(words.contains(columns), "{text}");
    }
}

#[test]
fn an_odd_key_stays_text_everywhere() {
    let dir = temp_dir();
    let [audit, snapshot] =
        ["audit", "snapshot"].map(|name| dir.path().join(name).display().to_string());
    let mut server = start(&format!("--audit-log={audit}"));
    script(
        &server,
        &format!(
            "put {ODD_KEY} 1; put {ODD_KEY} 22; put a/b 1; del a/b; ctl snapshot save {snapshot}"
        ),
    );
    let inspect = |path: &str, format| kelson(["inspect", path, format]).ok();
    for text in [
        ctl(&server, "top").ok(),
        ctl(&server, &format!("history {ODD_KEY}")).ok(),
        inspect(&snapshot, "-wsimple"),
    ] {
        assert!(text.contains(ODD_SHOWN) && !text.contains('\x1b'), "{text}");
    }
    let page = http_get(server.client_port, "/metrics").expect("metrics").1;
    assert!(page.contains(r#"kelson_prefix_revisions{prefix="=<b>\"ä\\x1b[2J\\n/"} 2"#), "{page}");
    let live = json(&ctl(&server, "top -wjson").ok())["fill"].take();
    assert_eq!(live["largest"][0][0], ODD_SHOWN);
    server.stop();
    assert_eq!(audit_lines(Path::new(&audit))[0]["key"], ODD_SHOWN);
    let saved = inspect(&snapshot, "-wjson");
    assert_eq!(saved, inspect(&server.data_dir.display().to_string(), "-wjson"));
    assert_eq!(json(&saved)["largest"], live["largest"]);
}

#[test]
fn who_may_not_read_a_key_does_not_see_it() {
    let dir = temp_dir();
    let port = free_port();
    let server = start(&format!(
        "--log-level=info --bcrypt-cost=4 --listen-metrics-urls=http://127.0.0.1:{port} --initial-cluster-token=hush1"
    ));
    let pages = || {
        ["/status/report.json", "/status/page.json", "/metrics"]
            .map(|path| http_get(port, path).expect("a page").1)
    };
    script(&server, "put shop/open/a 1; put shop/private/b hush2; put private/c 1");
    eventually("the requests are listed", || {
        ctl(&server, "top load").ok().contains("Put private/")
    });
    assert!(pages().iter().all(|page| !page.contains("private")));
    assert_eq!(http_get(server.client_port, "/status/").expect("an answer").0, 404);
    script(
        &server,
        "role add shop; role grant-permission shop read shop/open/ --prefix; user add u:p",
    );
    script(
        &server,
        "user grant-role u shop; user add root:hush3; user grant-role root root; auth enable",
    );

    assert!(pages().iter().all(|page| !page.contains("private") && !page.contains("shop")));
    assert!(!ctl(&server, "top -wjson").ok().contains("shop"));
    let seen = ctl(&server, "top -wjson --user=u:p").ok();
    assert!(seen.contains("shop/open/a") && !seen.contains("private"), "{seen}");
    assert_eq!(
        json(&seen)["fill"]["kinds"][0]["keys"],
        1,
        "the other key of the kind does not count"
    );
    let packed = |user: &str| {
        let file = dir.path().join(&user[..1]).display().to_string();
        let said = ctl(&server, &format!("diagnose {file} --user={user}"));
        assert_eq!(said.code, Some(i32::from(user == "u:p")), "{said:?}");
        run(Path::new("tar"), ["-xzOf", &file]).ok()
    };
    assert!(!packed("u:p").contains("--bcrypt-cost"));
    let all = packed("root:hush3");
    for part in
        ["shop/private/b", "--bcrypt-cost=4", "etcd_server_has_leader", "serving client traffic"]
    {
        assert!(all.contains(part) && !all.contains("hush"), "{part}");
    }
}

#[test]
fn the_status_page_can_be_switched_off() {
    let port = free_port();
    let _server =
        start(&format!("--status-page=false --listen-metrics-urls=http://127.0.0.1:{port}"));
    let code = |path| http_get(port, path).expect("an answer").0;
    assert_eq!(["/status/", "/status/report.json", "/metrics"].map(code), [404, 404, 200]);
}

#[test]
fn history_shows_differences_across_deletions_and_compactions() {
    let server = start("");
    script(&server, "put k a\nb; put k a\nc; put other 1; del k; put k d; del k; put other 2");
    let later =
        "revision 5: k deleted\nrevision 6: k, version 1, 1 B\n  + d\nrevision 7: k deleted\n";
    let first = "revision 2: k, version 1, 3 B\n  + a\n  + b\n";
    let second = "revision 3: k, version 2, 3 B\n";
    assert_eq!(
        ctl(&server, "history k").ok(),
        format!("{first}{second}    a\n  - b\n  + c\n{later}")
    );
    script(&server, "compaction 4");
    assert_eq!(ctl(&server, "history k").ok(), format!("{second}  + a\n  + c\n{later}"));
    assert!(ctl(&server, "history never").failure(1).contains("no revision of never"));
}

#[test]
fn history_shows_json_with_the_digits_and_the_names_that_were_stored() {
    let server = start("");
    for last in [4, 5] {
        let value = format!(r#"{{"id":12345678901234567890123{last},"a":[1.10,{{}}],"a":"\",["}}"#);
        script(&server, &format!("put k {value}"));
    }
    let said = ctl(&server, "history k").ok();
    for part in [
        "  +   \"a\": [\n  +     1.10,\n  +     {}\n  +   ],\n  +   \"a\": \"\\\\\",[\"\n  + }\n",
        "  -   \"id\": 123456789012345678901234,\n  +   \"id\": 123456789012345678901235,\n",
    ] {
        assert!(said.contains(part), "{said}");
    }
}

#[test]
fn the_audit_log_says_who_has_changed_what() {
    let dir = temp_dir();
    let path = dir.path().join("audit");
    let mut server = start(&format!(
        "--bcrypt-cost=4 --audit-log={} --audit-log-include=b/ --audit-log-exclude=b/noise/",
        path.display()
    ));
    script(
        &server,
        "put a hush; put b/1 hush; put b/noise/1 hush; del --prefix b/noise/; get b/1; del a c",
    );
    kelson_tests::run(async {
        let put = |key| request::txn([request::put_op(key, "")]).success;
        let txn =
            pb::TxnRequest { compare: Vec::new(), success: put("b/taken"), failure: put("b/not") };
        KvClient::new(server.channel()).txn(txn).await.expect("an answer");
    });
    script(&server, "lease grant 1");
    eventually("the lease ends", || {
        std::fs::read_to_string(&path).is_ok_and(|text| text.contains("expiry"))
    });
    script(&server, "user add u:hush; user add root:hush; user grant-role root root; auth enable");
    ctl(&server, "del b/taken --user=u:hush").failure(1);
    server.stop();

    let lines = audit_lines(&path);
    let short = |line: &Value| {
        let fields = ["user", "operation", "target", "key", "deleted", "revision", "result"]
            .map(|name| &line[name]);
        let texts = fields
            .iter()
            .filter(|field| !field.is_null())
            .map(|field| field.to_string().replace('"', ""));
        texts.collect::<Vec<_>>().join(" ").trim().to_owned()
    };
    assert_eq!(
        lines.iter().map(short).collect::<Vec<_>>(),
        [
            "put b/1 3 ok",
            "delete a 2 6 ok",
            "put b/taken 7 ok",
            "lease grant 7 ok",
            "lease expiry 7 ok",
            "user add u 7 ok",
            "user add root 7 ok",
            "user grant-role root root 7 ok",
            "auth enable 7 ok",
            "u delete b/taken etcdserver: permission denied",
        ]
    );
    assert!(lines[0]["address"].as_str().is_some_and(|address| address.starts_with("127.0.0.1:")));
    assert!(!format!("{lines:?}").contains("hush"));
}

#[test]
fn denied_calls_that_would_change_nothing_have_lines_too() {
    let dir = temp_dir();
    let path = dir.path().join("audit");
    let mut server = start(&format!("--bcrypt-cost=4 --audit-log={}", path.display()));
    script(&server, "user add root:hush; user grant-role root root; auth enable");
    // An empty request lists the alarms, or asks for the leader of an election.
    for method in ["/etcdserverpb.Maintenance/Alarm", "/v3electionpb.Election/Leader"] {
        let mut client = call_often(&server, 1 << 20, 1, method, &pb::StatusRequest {});
        client.read_until(kind::HEADERS).expect("a refusal");
    }
    server.stop();
    let operations: Vec<_> = audit_lines(&path).iter().map(|it| it["operation"].clone()).collect();
    assert_eq!(operations[3..], ["alarm", "leader"]);
}

#[test]
fn refusals_have_short_lines_and_push_no_change_out() {
    let dir = temp_dir();
    let path = dir.path().join("audit");
    let mut server = start(&format!(
        "--bcrypt-cost=4 --audit-log={} --audit-log-max-size=40KiB --audit-log-keep=0",
        path.display()
    ));
    script(&server, "user add u:hush; user add root:hush; user grant-role root root; auth enable");
    script(&server, "get k --user=root:hush; ctl defrag --user=root:hush");
    for line in ["user add x:hush --user=u:hush", "get k --user=u:hush"] {
        ctl(&server, line).failure(1);
    }
    ctl(&server, "get k --user=u:wrong").failure(2);
    kelson_tests::run(async {
        let mut watch =
            pb::watch_client::WatchClient::connect(server.endpoint()).await.expect("connects");
        let mut responses =
            watch.watch(tokio_stream::once(all_from(0))).await.expect("opens").into_inner();
        assert!(responses.message().await.expect("a response").is_some_and(|it| it.canceled));
        let mut client = KvClient::connect(server.endpoint()).await.expect("connects");
        let put = request::put(vec![0xff; 1 << 20], "");
        for _ in 0..20 {
            client.put(put.clone()).await.expect_err("it has no login");
        }
    });
    server.stop();

    let lines = audit_lines(&path);
    let short = |line: &Value| {
        ["user", "operation", "target", "result"]
            .map(|name| line[name].as_str().unwrap_or("-"))
            .join("|")
    };
    assert_eq!(
        lines[3..9].iter().map(short).collect::<Vec<_>>(),
        [
            "|auth enable|-|ok",
            "root|defragment|-|ok",
            "u|user add|x|etcdserver: permission denied",
            "u|range|-|etcdserver: permission denied",
            "|authenticate|u|etcdserver: authentication failed, invalid user ID or password",
            "|watch|-|etcdserver: user name is empty",
        ]
    );
    assert!(lines.iter().all(|line| line.to_string().len() < 6000));
    assert!(["audit.refused", "audit.refused.1"].iter().any(|name| dir.path().join(name).exists()));
}

#[test]
fn without_a_majority_the_doctor_answers_and_an_open_write_is_logged() {
    let dir = temp_dir();
    let path = dir.path().join("audit");
    let mut cluster = start::cluster(2, &[&format!("--audit-log={}", path.display())]);
    let endpoint = format!("--endpoints={}", cluster.endpoint(0));
    kelson(["get", "k", &endpoint, "--command-timeout=1m"]).ok();
    cluster.kill(1);
    kelson(["put", "k", "v", &endpoint, "--command-timeout=3s"]).failure(1);
    std::fs::remove_dir_all(cluster.data_dir(1).join("member/wal")).expect("removes the log");
    let stopped = cluster.data_flag(1);
    eventually("all problems are named", || {
        let said = kelson(["doctor", &endpoint, &stopped]);
        let problems = ["There is no leader", "m1 does not answer", "has 2 voters", "The files in"];
        said.code == Some(1) && problems.iter().all(|problem| said.out.contains(problem))
    });
    cluster.stop(0);
    assert_eq!(audit_lines(&path)[0]["result"], "unknown");
}

#[test]
fn cuts_of_idle_streams_are_told_from_watches_that_their_user_ends() {
    let [cut, ended] = [start(""), start("")];
    std::thread::scope(|threads| {
        for (number, (server, next_revision)) in
            (0..5).flat_map(|at| [(at, (&cut, 1)), (at, (&ended, 0))])
        {
            threads.spawn(move || {
                std::thread::sleep(number * Duration::from_millis(1100));
                for (revision, pause) in [(0, 5), (next_revision, 0)] {
                    let mut client = call_often(server, 1 << 16, 1, WATCH, &all_from(revision));
                    client.read_until(kind::DATA).expect("the watch is created");
                    std::thread::sleep(Duration::from_secs(pause));
                }
            });
        }
    });
    eventually("the doctor knows", || {
        ctl(&cut, "doctor").ok().contains("REMARK: Something cuts the idle streams")
    });
    assert!(!ctl(&ended, "doctor").out.contains("cuts the idle streams"));
}

#[test]
fn a_limit_of_zero_streams_is_no_limit() {
    script(&start("--max-concurrent-streams=0"), "put a b");
}

#[test]
fn what_cannot_be_examined_is_not_taken_for_healthy() {
    let dir = temp_dir();
    let file = dir.path().join("server.pem");
    std::fs::copy(kelson_tests::tls::certificate("usual.pem"), &file).expect("a copy");
    let flags = [format!("--cert-file={}", file.display())];
    let (mut server, _) = kelson_tests::tls::start_behind_proxy(&kelson_binary(), &flags);
    assert!(!ctl(&server, "doctor").out.contains("--cert-file"));
    std::fs::remove_file(file).expect("it is there");
    eventually("the doctor knows", || {
        ctl(&server, "doctor").out.contains("cannot read a certificate from --cert-file")
    });
    server.stop();
    let archive = dir.path().join("archive").display().to_string();
    let endpoint = format!("--endpoints={}", server.endpoint());
    let words =
        ["diagnose", &archive, &endpoint, "--dial-timeout=200ms", "--command-timeout=200ms"];
    assert!(kelson(words).failure(1).contains("lacks the report"));
}

#[test]
fn a_member_stops_although_its_audit_log_hangs() {
    let dir = temp_dir();
    let path = dir.path().join("audit");
    let mut server = start(&format!("--audit-log={}", path.display()));
    // Opening a pipe blocks until somebody reads it.
    let pipe = dir.path().join("pipe");
    run(Path::new("mkfifo"), [&pipe]).ok();
    std::fs::rename(pipe, path).expect("replace the log");
    script(&server, "put a b");
    server.stop();
    assert!(server.log_tail().contains("--audit-log are lost"), "{}", server.log_tail());
}
