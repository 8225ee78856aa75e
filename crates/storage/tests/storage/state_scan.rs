//! Tests the scan of all rows that hashes and snapshots use.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{RequestOp, TxnRequest};
use kelson_storage::RevisionKey;
use kelson_storage::hooks::{append_row, next_revision_key};

use crate::support::{Fixture, put, put_op};

/// The threads of a scan divide the revisions, so the rows are spread very unevenly over those.
#[test]
fn a_scan_on_several_threads_finds_the_rows_of_a_scan_on_one() {
    let mut fixture = Fixture::with(|options| options.checkpoint_bytes = 100_000);
    let mut random = fastrand::Rng::with_seed(1);
    for (entry, (revisions, rows_each)) in
        [(1200, 1), (1, 6000), (30, 100), (2500, 1), (3, 1500)].into_iter().enumerate()
    {
        fixture.entry(Vec::from_iter((0..revisions).map(|revision| {
            let puts = (0..rows_each).map(|row| {
                let value = "v".repeat(if random.u8(..20) == 0 { 2000 } else { 10 });
                let put = put(&format!("{entry}/{revision}/{row}"), &value);
                RequestOp { request: Some(Request::RequestPut(put)) }
            });
            Op::Txn(TxnRequest { success: puts.collect(), ..TxnRequest::default() })
        })));
    }
    let rows = fixture.reader.view().unwrap().rows;
    fixture.ok(put_op("after the view", "v"));
    let mut expected = Vec::new();
    let mut from = RevisionKey::default();
    while let batch = rows.next(from).unwrap()
        && let Some(last) = batch.last()
    {
        from = next_revision_key(last.key);
        expected.extend(batch.iter().map(|it| (it.key, append_row(7, it.key, false, &it.kv))));
    }
    let mut found = Vec::new();
    rows.verify(|rows| found.extend(rows.iter().map(|it| (it.key, it.append_to(7))))).unwrap();
    assert!(expected.len() == 17_200 && found == expected, "{} rows", found.len());

    let mut steps = 0;
    let ended = rows.measure(|_| {
        steps += 1;
        if steps < 3 { Ok(()) } else { Err(std::io::Error::other("enough")) }
    });
    assert_eq!((ended.unwrap_err().to_string().as_str(), steps), ("enough", 3));
}
