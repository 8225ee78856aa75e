//! Scheduled backups in a bucket. The gateway versitygw serves one, and keeps its objects as files. They
//! survive the death of the leader and of the gateway during an upload. Buckets with Object Lock are also tried
//! on SeaweedFS.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use kelson_testkit::cluster::{Cluster, MemberSetup};
use kelson_testkit::{eventually, free_port};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::request::random_value;
use kelson_tests::tools::{Said, env_number, kelson, peer, run, temp_dir};
use kelson_tests::{calls, request};
use serde_json::Value;
use sha2::{Digest, Sha256};

const KEY_ID: &str = "tester";
const SECRET: &str = "secret of the tester";

/// Makes a backup so large that it goes up in several parts.
const VALUES: usize = 9;
const VALUE_LEN: usize = 1 << 20;

struct Gateway {
    dir: tempfile::TempDir,
    port: u16,
    process: Option<Child>,
}

impl Gateway {
    fn start() -> Gateway {
        let dir = temp_dir();
        std::fs::create_dir(dir.path().join("backups")).expect("make the bucket");
        let mut gateway = Gateway { dir, port: free_port(), process: None };
        gateway.spawn();
        gateway
    }

    fn spawn(&mut self) {
        let mut command = versitygw(self.port);
        command.arg(self.dir.path()).stdout(Stdio::null());
        self.process = Some(command.spawn().expect("start versitygw"));
        eventually("versitygw listens", || TcpStream::connect(("127.0.0.1", self.port)));
    }

    /// Starts either gateway with a bucket that has versions, and locks each of them for a day.
    fn locked(binary: &str) -> Gateway {
        let dir = temp_dir();
        let port = free_port();
        let mut command = Command::new(peer(binary));
        if binary == "weed" {
            command.args("server -s3 -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1".split(' '));
            command.args(["-master.telemetry=false", "-master.volumeSizeLimitMB=64"]);
            command.args(["-s3.port.iceberg=0", &format!("-s3.port={port}")]);
            let ports = ["master.port", "volume.port", "filer.port"]
                .map(|name| [name.to_owned(), format!("{name}.grpc")]);
            let ports = ports.into_iter().flatten().chain(["s3.port.grpc".to_owned()]);
            command.args(ports.map(|name| format!("-{name}={}", free_port())));
            command.env("AWS_ACCESS_KEY_ID", KEY_ID).env("AWS_SECRET_ACCESS_KEY", SECRET);
        } else {
            let [data, versions] = ["data", "versions"].map(|name| dir.path().join(name));
            [&data, &versions]
                .map(std::fs::create_dir)
                .into_iter()
                .for_each(|made| made.expect("a directory"));
            command = versitygw(port);
            command.arg("--versioning-dir").args([versions, data]);
        }
        let process =
            command.current_dir(dir.path()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let gateway = Gateway { dir, port, process: Some(process.expect("start the gateway")) };
        eventually("the gateway listens", || TcpStream::connect(("127.0.0.1", port)));
        let lock = "x-amz-bucket-object-lock-enabled: true";
        eventually("a bucket", || gateway.request("PUT", "", "", lock));
        let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
                    <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
        // That of `rule`.
        gateway
            .request("PUT", "?object-lock=", rule, "Content-MD5: bAtV4GhRHjlhyrqo+OfhYg==")
            .expect("a default retention");
        gateway
    }

    /// Sends a signed request about the bucket. Returns the answer if it succeeds.
    fn request(&self, method: &str, query: &str, body: &str, header: &str) -> Option<String> {
        let digest =
            format!("x-amz-content-sha256: {}", kelson_testkit::hex(&Sha256::digest(body)));
        let url = format!("http://127.0.0.1:{}/backups{query}", self.port);
        let user = format!("{KEY_ID}:{SECRET}");
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--fail-with-body", "--noproxy", "*", "-X", method, &url]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", &user]);
        curl.args(["-H", &digest, "-H", header, "--data-binary", body]);
        let output = curl.output().expect("run curl");
        let answer = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            println!("{method} {url}: {answer}");
        }
        output.status.success().then_some(answer)
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().expect("kill versitygw");
            process.wait().expect("reap versitygw");
        }
    }

    /// The flags that every command and every member needs.
    fn endpoint(&self) -> String {
        format!("--backup-s3-endpoint=http://127.0.0.1:{}", self.port)
    }

    /// Starts three members that back themselves up here.
    fn cluster(&self, flags: &[&str]) -> Cluster {
        let env =
            vec![("AWS_ACCESS_KEY_ID", KEY_ID.into()), ("AWS_SECRET_ACCESS_KEY", SECRET.into())];
        let mut all = vec!["--backup-to=s3://backups/etcd".to_owned(), self.endpoint()];
        all.extend(flags.iter().map(|flag| (*flag).to_owned()));
        Cluster::start_at(&kelson_binary(), vec![MemberSetup { data_dir: None, env }; 3], &all)
    }

    /// Names of the objects with the prefix of the cluster.
    fn objects(&self) -> Vec<String> {
        let Ok(entries) = std::fs::read_dir(self.repo()) else { return Vec::new() };
        entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    }

    fn repo(&self) -> PathBuf {
        self.dir.path().join("backups/etcd")
    }

    /// The object that stands for an unfinished upload, and the id in it.
    fn unfinished(&self) -> Option<(PathBuf, String)> {
        let name = self.objects().into_iter().find(|name| name.ends_with(".part"))?;
        let path = self.repo().join(name);
        let id = std::fs::read_to_string(&path).ok()?;
        Some((path, id))
    }

    /// Whether the gateway keeps parts of an upload.
    fn has_parts(&self, id: &str) -> bool {
        let uploads = self.dir.path().join("backups/.sgwtmp/multipart");
        let objects = std::fs::read_dir(uploads).expect("its uploads").flatten();
        objects.into_iter().any(|object| object.path().join(id).exists())
    }

    /// A verified backup of a revision or a later one.
    fn backup_of(&self, wanted: i64) -> Option<Value> {
        let objects = self.objects().into_iter().filter(|name| name.ends_with(".json"));
        let texts = objects.filter_map(|name| std::fs::read(self.repo().join(name)).ok());
        let mut records = texts.filter_map(|text| serde_json::from_slice::<Value>(&text).ok());
        records.find(|record| {
            record["verified"] == true && record["revision"].as_i64() >= Some(wanted)
        })
    }

    /// Runs `kelson backup` with the secret of the gateway or another one.
    fn kelson(&self, secret: &str, words: &[&str]) -> Said {
        let variables = [
            format!("AWS_ACCESS_KEY_ID={KEY_ID}"),
            format!("AWS_SECRET_ACCESS_KEY={secret}"),
            kelson_binary().display().to_string(),
            "backup".to_owned(),
        ];
        let words = words.iter().map(|word| (*word).to_owned()).chain([self.endpoint()]);
        run(Path::new("env"), variables.into_iter().chain(words))
    }
}

fn versitygw(port: u16) -> Command {
    let mut command = Command::new(peer("versitygw"));
    command.args(["--quiet", "--port", &format!("127.0.0.1:{port}")]);
    command.args(["--access", KEY_ID, "--secret", SECRET, "posix"]);
    command
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.kill();
    }
}

#[tokio::test]
async fn backups_in_a_bucket_survive_the_leader_and_the_gateway() {
    let mut gateway = Gateway::start();
    let mut cluster = gateway.cluster(&["--backup-interval=1s", "--backup-keep=2"]);
    for index in 0..VALUES {
        // It cannot be compressed.
        let value = random_value(index as u64, VALUE_LEN);
        calls::put(&cluster.channel(index % 3), request::put(format!("key{index}"), value)).await;
    }

    // An upload that ends at this very moment is none to interrupt.
    let (unfinished, id) = loop {
        eventually("an upload begins", || gateway.unfinished());
        gateway.kill();
        if let Some(found) = gateway.unfinished().filter(|(_, id)| gateway.has_parts(id)) {
            break found;
        }
        gateway.spawn();
    };
    let leader = cluster.leader().await;
    cluster.kill(leader);
    let other = (leader + 1) % 3;
    let last = calls::put(&cluster.channel(other), request::put("last", "v")).await;
    gateway.spawn();
    let record = eventually("a backup after the faults", || gateway.backup_of(last));
    let hash = calls::hash(&cluster.channel(other), last).await.hash;
    assert_eq!(record["hash_kv"], hash);
    assert!(!unfinished.exists() && !gateway.has_parts(&id), "the interrupted upload is left");
    (0..3).for_each(|index| cluster.kill(index));

    let from = "--from=s3://backups/etcd";
    let list = gateway.kelson(SECRET, &["list", from]).ok();
    assert!(list.contains(&last.to_string()) && list.contains("  yes  "), "{list}");
    let wanted = format!(
        "--backup={}-revision-{last}",
        record["time"].as_str().expect("a time").replace(':', "-")
    );
    gateway.kelson(SECRET, &["verify", from, &wanted]).ok();
    let target = temp_dir();
    let data_dir = format!("--data-dir={}", target.path().join("data").display());
    let restore = ["restore", from, &wanted, &data_dir, "--keep-revisions", "--successor"];
    let restored = gateway.kelson(SECRET, &restore).ok();
    assert!(restored.contains("--backup-to=s3://backups/etcd --backup-s3-endpoint="), "{restored}");
    let found = kelson(["hashkv", &data_dir]).ok();
    assert!(found.contains(&format!("{hash}, {last}, ")), "{found} instead of {hash}");

    let refused = gateway.kelson("another secret", &["list", from]).failure(1);
    assert!(refused.contains("SignatureDoesNotMatch"), "{refused}");
    let refused = gateway.kelson(SECRET, &["list", "--from=s3://nowhere"]).failure(1);
    assert!(refused.contains("cannot read s3://nowhere: NoSuchBucket"), "{refused}");
}

/// `KELSON_BACKUP_MOMENTS` sets the number of recovery points before the crashes, and of those after them.
#[tokio::test]
async fn any_recovery_point_comes_back_from_the_bucket() {
    let count = env_number("KELSON_BACKUP_MOMENTS").unwrap_or(2);
    let mut gateway = Gateway::start();
    let mut cluster =
        gateway.cluster(&["--backup-interval=3s", "--backup-keep=1000", "--backup-lag=1s"]);
    eventually("a first backup", || gateway.backup_of(1));
    let leader = cluster.leader().await;
    let channel = cluster.channel((leader + 1) % 3);
    let write = async || {
        let mut last = 0;
        for _ in 0..5 * count {
            let value = vec![fastrand::u8(..); fastrand::usize(..2000)];
            last = calls::put(&channel, request::put(format!("key{}", fastrand::u8(..30)), value))
                .await;
        }
        last
    };
    let from = "--from=s3://backups/etcd";
    for has_crashes in [false, true] {
        if has_crashes {
            write().await;
            gateway.kill();
            cluster.kill(leader);
            write().await;
            gateway.spawn();
        }
        let last = write().await;
        let is_saved =
            || gateway.kelson(SECRET, &["list", from]).out.contains(&format!(" 1 to {last}  "));
        eventually("the changes are saved", is_saved);
        for revision in fastrand::choose_multiple(2..=last, count) {
            let hash = calls::hash(&channel, revision).await.hash;
            let target = temp_dir();
            let data_dir = format!("--data-dir={}", target.path().join("data").display());
            let point = format!("--to-revision={revision}");
            gateway.kelson(SECRET, &["restore", from, &point, &data_dir, "--keep-revisions"]).ok();
            let found = kelson(["hashkv", &data_dir]).ok();
            assert!(
                found.contains(&format!("{hash}, {revision}, ")),
                "{found} instead of {hash} at {revision}"
            );
        }
    }
}

#[tokio::test]
async fn a_bucket_with_object_lock_takes_backups_and_lets_old_ones_go() {
    for binary in ["versitygw", "weed"] {
        let gateway = Gateway::locked(binary);
        let mut cluster = gateway.cluster(&["--backup-keep=1", "--backup-lag=1s"]);
        let mut last = 0;
        for index in 0..VALUES {
            let value = random_value(index as u64, VALUE_LEN);
            last =
                calls::put(&cluster.channel(0), request::put(format!("key{index}"), value)).await;
        }
        let endpoint = format!("--endpoints=127.0.0.1:{}", cluster.client_port(0));
        kelson(["backup", "now", &endpoint]).ok();
        let later = calls::put(&cluster.channel(0), request::put("later", "v")).await;
        let from = "--from=s3://backups/etcd";
        let list = || gateway.kelson(SECRET, &["list", from]).ok();
        let list = eventually("saved changes", || {
            Some(list()).filter(|it| it.contains(&format!(" {last} to {later}  ")))
        });
        assert_eq!(list.matches("  yes  ").count(), 1, "{binary}: {list}");
        (0..3).for_each(|index| cluster.kill(index));
        let versions =
            gateway.request("GET", "?versions=", "", "Accept: */*").expect("the versions");
        assert!(versions.contains("<DeleteMarker>"), "{binary}: {versions}");
        let target = temp_dir();
        let data_dir = format!("--data-dir={}", target.path().join("data").display());
        let said = gateway.kelson(SECRET, &["restore", from, "--latest", &data_dir]);
        assert!(said.err.contains(&format!("restoring revision {later}:")), "{binary}: {said:?}");
        said.ok();
    }
}

#[test]
fn a_command_waits_for_a_bucket_that_is_away() {
    let mut gateway = Gateway::start();
    let cluster = gateway.cluster(&[]);
    eventually("a backup", || gateway.backup_of(1));
    drop(cluster);
    gateway.kill();
    let mut list = Command::new(kelson_binary());
    list.args(["backup", "list"]).env("ETCD_BACKUP_TO", "s3://backups/etcd");
    list.env("ETCD_BACKUP_S3_ENDPOINT", format!("http://127.0.0.1:{}", gateway.port));
    list.env("AWS_ENDPOINT_URL", "http://127.0.0.1:1");
    list.env("AWS_ACCESS_KEY_ID", KEY_ID).env("AWS_SECRET_ACCESS_KEY", SECRET);
    // The client of S3 cannot parse this name.
    std::fs::write(gateway.repo().join("old\tsnapshot.db"), "x").expect("a foreign object");
    let list = list.stdout(Stdio::piped()).spawn().expect("runs");
    std::thread::sleep(std::time::Duration::from_secs(5));
    gateway.spawn();
    let output = list.wait_with_output().expect("ends");
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("  yes  "),
        "{output:?}"
    );
}
