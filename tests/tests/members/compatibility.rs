//! tests/COVERAGE.md lists etcd's whole API and names a test for each part. These tests check that
//! it has every method, message and field of proto/etcd, and that every test that it names exists.
//! Where the releases of etcd differ, so that no golden script can tell, the answer is checked here.

use std::collections::BTreeMap;

use kelson_api::{ETCD_DESCRIPTORS, etcdserverpb as pb};
use kelson_testkit::tree::rust_sources;
use kelson_tests::binaries::root;
use kelson_tests::{calls, request, start};
use prost_reflect::DescriptorPool;

fn page() -> String {
    std::fs::read_to_string(root().join("tests/COVERAGE.md")).expect("the page is readable")
}

/// Returns the cells of each row of the table under `heading`.
fn rows(page: &str, heading: &str) -> Vec<Vec<String>> {
    let (_, section) = page.split_once(&format!("## {heading}\n")).expect("the heading is there");
    let section = section.split("\n## ").next().unwrap_or_default();
    let lines = section.lines().filter(|line| line.starts_with("| ")).skip(1);
    lines
        .map(|line| {
            line.trim_matches('|').split(" | ").map(|cell| cell.trim().to_owned()).collect()
        })
        .collect()
}

fn pool() -> DescriptorPool {
    DescriptorPool::decode(ETCD_DESCRIPTORS).expect("descriptors")
}

#[test]
fn every_message_and_field_is_listed() {
    let page = page();
    let listed: BTreeMap<String, Vec<String>> = rows(&page, "Messages and fields")
        .into_iter()
        .map(|cells| {
            assert!(cells.len() == 3 && !cells[2].is_empty(), "{cells:?}");
            let fields = cells[1].split(", ").map(|field| field.trim_matches('`').to_owned());
            (cells[0].clone(), fields.filter(|field| field != "-").collect())
        })
        .collect();
    let pool = pool();
    for message in pool.all_messages() {
        let fields: Vec<_> = message.fields().map(|field| field.name().to_owned()).collect();
        let mut listed = listed.get(message.name()).cloned().unwrap_or_default();
        let mut sorted = fields.clone();
        listed.sort();
        sorted.sort();
        assert_eq!(listed, sorted, "{}: the row should be {}", message.name(), fields.join(", "));
    }
}

#[test]
fn every_method_is_listed() {
    let page = page();
    let rows = rows(&page, "RPCs");
    for service in pool().services() {
        let short = if service.package_name() == "grpc.health.v1" {
            service.package_name()
        } else {
            service.name()
        };
        for method in service.methods() {
            let is_listed = rows.iter().any(|cells| {
                cells[0] == short
                    && (cells[1] == "all" || cells[1].split(", ").any(|name| name == method.name()))
            });
            assert!(is_listed, "{}", method.full_name());
        }
    }
}

#[test]
fn every_test_exists() {
    let page = page();
    let scripts = root().join("tests/scripts");
    let groups: Vec<String> = std::fs::read_dir(&scripts)
        .expect("scripts")
        .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
        .collect();
    let packages = [
        ("server:", rust_sources(&root().join("crates/server"))),
        ("net:", rust_sources(&root().join("crates/net"))),
        ("storage:", rust_sources(&root().join("crates/storage"))),
        ("tests:", rust_sources(&root().join("tests/tests"))),
    ];
    let mut found = 0;
    for heading in ["RPCs", "HTTP", "Messages and fields", "Rules"] {
        for cells in rows(&page, heading) {
            let tests = cells.last().expect("a row has cells");
            // The source text of the package whose tests follow.
            let mut package = None;
            for word in tests.split([' ', ',', ';', '(', ')']) {
                if let Some((_, text)) = packages.iter().find(|(name, _)| *name == word) {
                    package = Some(text);
                    continue;
                }
                let (group, name) = word.split_once('/').unwrap_or((word, ""));
                let exists = if groups.iter().any(|known| known == group) {
                    scripts.join(group).join(name.trim_end_matches('*')).exists()
                } else if word.contains('/') && !word.contains('#') {
                    root().join(word.trim_end_matches(':')).exists()
                } else if let Some(text) = package.filter(|_| word.contains('_')) {
                    text.contains(&format!("fn {word}("))
                } else {
                    continue;
                };
                assert!(exists, "{word} in the row of {}", cells[0]);
                found += 1;
            }
        }
    }
    assert!(found > 300, "only {found} tests were found");
}

/// etcd 3.7 leaves the lease out. Vitess tells held locks by it.
#[tokio::test]
async fn keys_only_keeps_the_lease_as_before_etcd_3_7() {
    let mut member = start::member(&[]);
    let channel = member.channel();
    let leases = [calls::grant(&channel, 600).await, 0, calls::grant(&channel, 600).await];
    for lease in leases {
        calls::put(&channel, request::leased("lock", "holder", lease)).await;
    }
    // After the restart, only the disk has the older rows.
    for _ in 0..2 {
        for (revision, lease) in (2..).zip(leases) {
            for (range, min_mod_revision) in
                [(request::get("lock"), 0), (request::range("a", "z"), 1)]
            {
                let range =
                    pb::RangeRequest { keys_only: true, revision, min_mod_revision, ..range };
                let mut kv = pb::kv_client::KvClient::new(member.channel());
                // A stream takes no filter.
                let unfiltered = pb::RangeRequest { min_mod_revision: 0, ..range.clone() };
                let mut parts = kv.range_stream(unfiltered).await.expect("a stream").into_inner();
                let part = parts.message().await.expect("a part").and_then(|it| it.range_response);
                for answer in [calls::range(&member.channel(), range).await, part.expect("keys")] {
                    assert_eq!((answer.kvs[0].lease, answer.kvs[0].value.len()), (lease, 0));
                }
            }
        }
        member.stop();
        member.spawn();
    }
}
