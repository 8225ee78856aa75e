//! Patroni with PostgreSQL, CoreDNS and Traefik keep running while their cluster is migrated to Kelson, loses
//! its leader, and goes back to etcd. `cargo xtask peers` installs them.

use std::fs::{self, File};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use kelson_testkit::http::{http_get, http_ok};
use kelson_testkit::{eventually, free_port};
use kelson_tests::binaries::root;
use kelson_tests::tools::temp_dir;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::Mixed;

/// A application that runs until it is dropped.
struct Application {
    child: Child,
    log: PathBuf,
    port: u16,
}

impl Application {
    fn start(dir: &Path, port: u16, words: &[&str]) -> Self {
        let bin = root().join("target/peers/programs/bin");
        let log = dir.join(format!("{port}.log"));
        assert!(bin.join(words[0]).exists(), "{} is missing: run `cargo xtask peers`", words[0]);
        let file = File::create(&log).expect("a log");
        // PostgreSQL refuses to run as root.
        let mut command = Command::new("unshare");
        command.args(["--map-user=nobody", "--map-group=65534"]).args(words).current_dir(dir);
        command.env_clear().env("PATH", format!("{}:/usr/bin:/bin", bin.display()));
        let child = command.stdout(file.try_clone().expect("a log")).stderr(file).spawn();
        Self { child: child.expect("it starts"), log, port }
    }

    fn wait_until(&self, what: &str, holds: impl Fn(u16) -> bool) {
        let log = || fs::read_to_string(&self.log).unwrap_or_default();
        eventually(what, || holds(self.port).then_some(()).ok_or_else(log));
    }
}

impl Drop for Application {
    /// Patroni stops its PostgreSQL only if it is asked to end.
    fn drop(&mut self) {
        let _already_gone = kill_process(Pid::from_child(&self.child), Signal::TERM);
        self.child.wait().expect("it ends");
    }
}

fn patroni(dir: &Path, hosts: &[String], name: &str) -> Application {
    let port = free_port();
    let [api, database] = [port, free_port()].map(|port| format!("127.0.0.1:{port}"));
    let config = json!({
        "scope": "db",
        "name": name,
        "restapi": { "listen": api, "connect_address": api },
        "etcd3": { "hosts": hosts },
        "watchdog": { "mode": "off" },
        "bootstrap": { "dcs": { "loop_wait": 1 }, "initdb": ["no-sync"] },
        "postgresql": {
            "listen": database,
            "connect_address": database,
            "data_dir": dir.join(name),
            "pgpass": dir.join(format!("{name}.pass")),
            "authentication": { "superuser": { "username": "postgres" }, "replication": { "username": "copier" } },
            "parameters": { "unix_socket_directories": dir },
            "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
        },
    });
    let file = format!("{name}.yml");
    fs::write(dir.join(&file), config.to_string()).expect("writes");
    Application::start(dir, port, &["patroni", &file])
}

fn coredns(dir: &Path, hosts: &[String]) -> Application {
    let port = free_port();
    let endpoints = format!("http://{}", hosts.join(" http://"));
    let config =
        format!("test:{port} {{\n bind 127.0.0.1\n etcd {{\n  endpoint {endpoints}\n }}\n}}\n");
    fs::write(dir.join("Corefile"), config).expect("writes");
    Application::start(dir, port, &["coredns"])
}

fn traefik(dir: &Path, hosts: &[String]) -> Application {
    let port = free_port();
    let line = format!(
        "traefik --global.checknewversion=false --global.sendanonymoususage=false --ping.manualrouting=true \
         --ping.entrypoint=web --entrypoints.web.address=127.0.0.1:{port} --providers.etcd.endpoints={}",
        hosts.join(",")
    );
    Application::start(dir, port, &line.split(' ').collect::<Vec<_>>())
}

/// The last address that the name server has for `www.test`.
fn address_of_www(port: u16) -> Option<[u8; 4]> {
    let socket = UdpSocket::bind("127.0.0.1:0").ok()?;
    socket.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
    let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x03www\x04test\0\0\x01\0\x01";
    socket.send_to(query, ("127.0.0.1", port)).ok()?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).ok()?;
    answer[..length].last_chunk().copied()
}

fn json_at(port: u16, path: &str) -> Value {
    http_get(port, path).and_then(|(_, text)| serde_json::from_str(&text).ok()).unwrap_or_default()
}

struct Site {
    databases: Vec<Application>,
    names: Application,
    router: Application,
    round: u8,
}

impl Site {
    /// Each application follows a new change, and PostgreSQL has had no failover.
    fn check(&mut self, mixed: &Mixed, member: usize) {
        self.round += 1;
        let round = self.round;
        let put = |key: &str, value: &str| drop(mixed.ctl(member, &["put", key, value]));
        put("/skydns/test/www", &json!({ "host": format!("192.0.2.{round}") }).to_string());
        put("traefik/http/routers/only/service", "ping@internal");
        put("traefik/http/routers/only/rule", &format!("Path(`/{round}`)"));
        put("/service/db/config", &json!({ "loop_wait": 1, "round": round }).to_string());
        self.names.wait_until("CoreDNS has the new address", |port| {
            address_of_www(port) == Some([192, 0, 2, round])
        });
        self.router
            .wait_until("Traefik has the new route", |port| http_ok(port, &format!("/{round}")));
        for (database, role) in self.databases.iter().zip(["/primary", "/replica"]) {
            database.wait_until("Patroni has the new settings and its old role", |port| {
                json_at(port, "/config")["round"] == round && http_ok(port, role)
            });
            let log = fs::read_to_string(&database.log).expect("a log").to_lowercase();
            assert!(!log.contains("demot"), "{log}");
        }
    }
}

#[test]
fn patroni_coredns_and_traefik_run_through_a_migration_and_a_failover() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    let hosts = [0, 1, 2].map(|member| format!("127.0.0.1:{}", mixed.cluster.client_port(member)));
    let dir = temp_dir();
    let primary = patroni(dir.path(), &hosts, "one");
    primary.wait_until("it leads", |port| http_ok(port, "/primary"));
    let databases = vec![primary, patroni(dir.path(), &hosts, "two")];
    // Traefik needs a key to begin with.
    mixed.ctl(0, &["put", "traefik/http/routers/only/service", "ping@internal"]);
    let names = coredns(dir.path(), &hosts);
    let router = traefik(dir.path(), &hosts);
    let mut site = Site { databases, names, router, round: 0 };
    site.check(&mixed, 0);
    for member in 0..3 {
        mixed.migrate(member);
        site.check(&mixed, member);
    }
    // Each application is connected to one of them.
    for leader in 0..3 {
        mixed.lead(leader);
        mixed.cluster.kill(leader);
        site.check(&mixed, (leader + 1) % 3);
        mixed.start_kelson(leader);
    }
    site.databases.remove(0);
    site.databases[0].wait_until("the replica is promoted", |port| http_ok(port, "/primary"));
    mixed.kelson(1, &["hand-back", "m0"]).ok();
    for member in 0..3 {
        mixed.roll_back(member);
        site.check(&mixed, member);
    }
}
