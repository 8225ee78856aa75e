//! What Linux charges a member for a put, as `iotop` and `/proc/PID/io` show it.

use std::path::Path;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::member::Member;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::request;
use pb::kv_client::KvClient;

/// The bytes that the writer of the log has read from disks and written to them.
fn charged(member: &Member) -> [u64; 2] {
    let threads = std::fs::read_dir(format!("/proc/{}/task", member.pid().expect("it runs")));
    let mut threads = threads.expect("its threads").flatten().map(|thread| thread.path());
    let name = |thread: &Path| std::fs::read_to_string(thread.join("comm")).unwrap_or_default();
    let writer = threads.find(|thread| name(thread) == "log-writer\n").expect("the writer");
    let text = std::fs::read_to_string(writer.join("io")).expect("the kernel counts the bytes");
    ["read_bytes: ", "write_bytes: "].map(|name| {
        let value = text.lines().find_map(|line| line.strip_prefix(name));
        value.and_then(|value| value.parse().ok()).expect(name)
    })
}

/// The medians for one put.
async fn charged_for_puts(member: &Member, count: usize, bytes: usize) -> [u64; 2] {
    let mut kv = KvClient::connect(member.endpoint()).await.expect("a connection");
    let mut samples = Vec::new();
    for _ in 0..count {
        let before = charged(member);
        kv.put(request::put("key", vec![b'v'; bytes])).await.expect("a put");
        let after = charged(member);
        samples.push([after[0] - before[0], after[1] - before[1]]);
    }
    [0, 1].map(|column| {
        samples.sort_unstable_by_key(|sample| sample[column]);
        samples[count / 2][column]
    })
}

async fn assert_fair(member: &Member, when: &str) {
    let [read, written] = charged_for_puts(member, 101, 7000).await;
    let page = rustix::param::page_size() as u64;
    let fair = 7000..=7000 + 2 * page;
    assert!(fair.contains(&written), "{when}: {written} bytes written for a put of 7000");
    assert_eq!(read, 0, "{when}: a put reads from the disk");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_is_charged_the_pages_that_it_changes() {
    // The usual temporary directory may be in memory, where nothing is charged.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let mut member = Member::start_on(&kelson_binary(), &[], dir.path().join("data"));
    assert_fair(&member, "in the first segment").await;
    charged_for_puts(&member, 5, 1 << 20).await;
    assert_fair(&member, "in a former spare").await;
    member.kill();
    member.spawn();
    assert_fair(&member, "after a restart").await;
}
