//! Who has no certificate and no login finds the name of a key, a user or a member only where etcd shows it, too.
//! The routes come from the sources, so that a new one is asked without a change here.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kelson_testkit::certs::Authority;
use kelson_testkit::member::Member;
use kelson_testkit::{eventually, free_port};
use kelson_tests::binaries::{kelson_binary, root};
use kelson_tests::tools::{files_below, kelson, peer, temp_dir};

/// The last is the first as the gateway writes it.
const MARKS: [&str; 4] = ["marked-key", "marked-user", "marked-member", "bWFya2VkLWtl"];
const ALL_KEYS: &str = r#"{"key":"AA==","range_end":"AA==","serializable":true}"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    Plain,
    Tls,
    ClientCertificates,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    Get(String),
    Post(String),
    Grpc(String),
}

/// The phase, the listener, the route and the mark.
type Sighting = (&'static str, &'static str, Route, &'static str);

fn routes() -> BTreeSet<Route> {
    let sources = |dir: &str| {
        let files = files_below(&root().join(dir)).into_iter();
        let files =
            files.filter(|path| path.extension().is_some_and(|it| it == "rs" || it == "proto"));
        String::from_iter(files.map(|path| fs::read_to_string(path).expect("a source")))
    };
    let is_path =
        |text: &&str| text.bytes().all(|it| it.is_ascii_alphanumeric() || b"/._".contains(&it));
    let handlers = ["http", "diagnostics/status", "migration"]
        .map(|dir| sources(&format!("crates/server/src/{dir}")))
        .concat();
    let paths =
        handlers.split("\"/").skip(1).filter_map(|rest| rest.split('"').next()).filter(is_path);
    let paths = paths.chain(["readyz?verbose", "livez?verbose"]).map(|path| format!("/{path}"));
    let mut routes =
        BTreeSet::from_iter(paths.flat_map(|path| [Route::Get(path.clone()), Route::Post(path)]));
    let gateway =
        fs::read_to_string(root().join("crates/server/src/gateway/routes.rs")).expect("a source");
    let paths = gateway.lines().filter_map(|line| line.strip_prefix("    (\"")?.split('"').next());
    routes.extend(paths.map(|path| Route::Post(format!("/v3/{path}"))));
    let mut package = "";
    let mut service = "";
    let protos = sources("proto");
    for line in protos.lines() {
        match Vec::from_iter(line.split([' ', ';', '(']).filter(|word| !word.is_empty()))[..] {
            ["package", name] => package = name,
            ["service", name, ..] => service = name,
            ["rpc", method, ..] => {
                _ = routes.insert(Route::Grpc(format!("/{package}.{service}/{method}")))
            }
            _ => {}
        }
    }
    for known in [
        Route::Get("/status/keys.json".to_owned()),
        Route::Post("/v3/cluster/member/list".to_owned()),
        Route::Grpc("/kelson.peer.Insight/Report".to_owned()),
    ] {
        assert!(routes.contains(&known), "{known:?}");
    }
    routes
}

/// Three members. The stranger asks the first.
struct Scene {
    members: [Member; 3],
    transport: Transport,
    /// With their names.
    listeners: Vec<(&'static str, String)>,
    /// What the operator gives to each command.
    credentials: Vec<String>,
    seen: BTreeSet<Sighting>,
    dir: tempfile::TempDir,
}

impl Scene {
    fn new(binary: &Path, transport: Transport) -> Self {
        let dir = temp_dir();
        let authority = Authority::new("ca");
        let (certificate, key) = authority.issue("server", "127.0.0.1", 2);
        let [ca, pair] =
            [("ca", authority.pem.clone()), ("pair", certificate + &key)].map(|(name, text)| {
                fs::write(dir.path().join(name), text).expect("written");
                dir.path().join(name).display().to_string()
            });
        let scheme = if transport == Transport::Plain { "http" } else { "https" };
        let tls_metrics = format!("https://127.0.0.1:{}", free_port());
        let mut members = [0, 1, 2].map(|index| {
            let url = |port| format!("{scheme}://127.0.0.1:{port}");
            let mut member = Member::new(binary, &["--bcrypt-cost=4".to_owned()]);
            member.name = format!("marked-member-{index}");
            member.metrics_port = free_port();
            member.flags.extend(
                ["listen", "advertise"]
                    .map(|it| format!("--{it}-client-urls={}", url(member.client_port))),
            );
            if binary == kelson_binary() {
                member.flags.push("--status-on-client-urls".to_owned());
            }
            if transport != Transport::Plain {
                member.flags.extend(["cert", "key"].map(|it| format!("--{it}-file={pair}")));
                let own = format!(
                    "--listen-metrics-urls=http://127.0.0.1:{},{tls_metrics}",
                    member.metrics_port
                );
                member.flags.extend((index == 0).then_some(own));
            }
            if transport == Transport::ClientCertificates {
                member.peer_scheme = "https";
                member.flags.extend(["cert", "key"].map(|it| format!("--peer-{it}-file={pair}")));
                for side in ["", "peer-"] {
                    member.flags.extend([
                        format!("--{side}trusted-ca-file={ca}"),
                        format!("--{side}client-cert-auth"),
                    ]);
                }
            }
            member
        });
        let all = Vec::from_iter(members.iter().map(|it| format!("{}={}", it.name, it.peer_url())))
            .join(",");
        members
            .iter_mut()
            .for_each(|it| it.initial = Some(vec![format!("--initial-cluster={all}")]));
        let mut listeners = vec![
            ("client", format!("{scheme}://127.0.0.1:{}", members[0].client_port)),
            ("peer", members[0].peer_url()),
            ("metrics", format!("http://127.0.0.1:{}", members[0].metrics_port)),
        ];
        let mut credentials =
            vec!["--command-timeout=30s".to_owned(), "--dial-timeout=30s".to_owned()];
        if transport != Transport::Plain {
            listeners.push(("metrics with TLS", tls_metrics));
            credentials.extend([
                format!("--cacert={ca}"),
                format!("--cert={pair}"),
                format!("--key={pair}"),
            ]);
        }
        Self { members, transport, listeners, credentials, seen: BTreeSet::new(), dir }
    }

    fn operate(&self, index: usize, lines: &str) {
        let scheme = if self.transport == Transport::Plain { "http" } else { "https" };
        let endpoint =
            format!("--endpoints={scheme}://127.0.0.1:{}", self.members[index].client_port);
        let run = |line: &str| {
            kelson(
                line.split(' ')
                    .chain([endpoint.as_str()])
                    .chain(self.credentials.iter().map(String::as_str)),
            )
        };
        // etcd loses a write that it sends to a leader that has just stopped.
        eventually("a leader", || run("get any --command-timeout=5s").result());
        lines.split("; ").for_each(|line| drop(run(line).ok()));
    }

    fn start_all(&mut self) {
        self.members.iter_mut().for_each(Member::kill);
        self.members.iter_mut().for_each(|member| member.launch(&[]));
        self.members
            .iter_mut()
            .for_each(|member| member.try_wait_for("/readyz").expect("it serves"));
    }

    fn lose_quorum(&mut self) {
        self.members[1..].iter_mut().for_each(Member::kill);
        let port = self.members[0].metrics_port;
        eventually("no leader", || !kelson_testkit::http::http_ok(port, "/health"));
    }

    fn start_alone(&mut self) {
        self.members.iter_mut().for_each(Member::kill);
        self.members[0].launch(&[]);
        self.members[0].try_wait_for("/livez").expect("it runs");
    }

    /// Asks each route of each listener. Without users and certificates, a ready member's client port is for everybody.
    fn ask(&mut self, phase: &'static str, is_open: bool) {
        let is_open = is_open && self.transport != Transport::ClientCertificates;
        let message = self.dir.path().join("message");
        // An empty message, and one with its first field set, which asks a report for the logs.
        let for_support: &[u8] = &[0, 0, 0, 0, 2, 8, 1];
        fs::write(&message, [0; 5]).expect("written");
        fs::write(message.with_extension("support"), for_support).expect("written");
        for (listener, url) in
            self.listeners.iter().filter(|(name, _)| !is_open || *name != "client")
        {
            let answers = temp_dir();
            let mut curl = Command::new("curl");
            curl.args(["--parallel", "--parallel-immediate", "--parallel-max", "300"]);
            let mut asked: Vec<(Route, PathBuf)> = Vec::new();
            for route in routes() {
                let is_report = matches!(&route, Route::Grpc(path) if path.ends_with("/Report") || path.ends_with("/State"));
                for ending in if is_report { &["", "support"][..] } else { &[""] } {
                    let file = answers.path().join(asked.len().to_string());
                    curl.args((!asked.is_empty()).then_some("--next"));
                    curl.args([
                        "--silent",
                        "--insecure",
                        "--noproxy",
                        "*",
                        "--max-time",
                        "5",
                        "--include",
                    ]);
                    let (Route::Get(path) | Route::Post(path) | Route::Grpc(path)) = &route;
                    match route {
                        Route::Get(_) => curl.arg("--http1.1"),
                        Route::Post(_) => curl.args(["--http1.1", "--data", ALL_KEYS]),
                        Route::Grpc(_) => curl
                            .args([
                                "--http2-prior-knowledge",
                                "-H",
                                "content-type: application/grpc",
                            ])
                            .args([
                                "--data-binary",
                                &format!("@{}", message.with_extension(ending).display()),
                            ]),
                    };
                    curl.arg("--output").arg(&file).arg(format!("{url}{path}"));
                    asked.push((route.clone(), file));
                }
            }
            curl.output().expect("this test needs curl");
            let mut has_answered = false;
            for (route, file) in asked {
                let answer =
                    String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned();
                has_answered |= !answer.is_empty();
                // A member of Kelson asks by this call what one of etcd asks by that path.
                let route = match route {
                    Route::Grpc(path) if path.ends_with("Peer/Describe") => {
                        Route::Get("/members".to_owned())
                    }
                    route => route,
                };
                let found = MARKS.into_iter().filter(|mark| answer.contains(mark));
                self.seen.extend(found.map(|mark| (phase, *listener, route.clone(), mark)));
            }
            assert!(has_answered || *listener != "metrics", "{phase}: nothing was asked");
        }
    }
}

fn sightings(binary: &Path, transport: Transport) -> BTreeSet<Sighting> {
    let mut scene = Scene::new(binary, transport);
    let plant = "put marked-key/a/b 1; get marked-key/a/b";
    scene.start_all();
    scene.operate(0, &format!("user add marked-user:p; {plant}"));
    scene.ask("no users", true);
    scene.lose_quorum();
    scene.ask("no users, no quorum", true);
    scene.start_alone();
    scene.ask("no users, not ready", false);

    scene.start_all();
    scene.members[0].stop();
    scene.operate(
        1,
        "user add root:r; user grant-role root root; user grant-role marked-user root; auth enable",
    );
    scene.credentials.push("--user=marked-user:p".to_owned());
    scene.start_alone();
    scene.ask("users that it has missed", false);

    scene.start_all();
    scene.operate(0, plant);
    scene.ask("users", false);
    scene.lose_quorum();
    scene.ask("users, no quorum", false);
    scene.start_alone();
    scene.ask("users, not ready", false);
    scene.seen
}

#[test]
fn a_stranger_finds_a_name_only_where_etcd_shows_it() {
    for transport in [Transport::Plain, Transport::Tls, Transport::ClientCertificates] {
        let [in_kelson, in_etcd] = std::thread::scope(|scope| {
            let running = [kelson_binary(), peer("etcd")]
                .map(|it| scope.spawn(move || sightings(&it, transport)));
            running.map(|thread| thread.join().expect("the scene plays"))
        });
        let leaks = Vec::from_iter(in_kelson.difference(&in_etcd));
        assert!(leaks.is_empty(), "{transport:?}: {leaks:#?}");
        let members = ("users", "peer", Route::Get("/members".to_owned()), "marked-member");
        assert_eq!(
            in_kelson.contains(&members),
            transport != Transport::ClientCertificates,
            "marks can be found"
        );
    }
}
