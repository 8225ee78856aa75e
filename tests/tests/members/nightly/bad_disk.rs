//! A full disk, and files that were damaged while the member was stopped: the member refuses to
//! start with a clear reason, or recovers completely. It never panics, hangs or returns wrong data.

use std::path::Path;
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::eventually;
use kelson_testkit::ledger::Ledger;
use kelson_testkit::member::Member;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::image::{Image, Kind};
use kelson_tests::tools::{copy_dir, files_below, temp_dir};
use kelson_tests::{request, runtime, start};
use pb::kv_client::KvClient;

async fn write_for(ledger: &mut Ledger, endpoint: &str, millis: u64) {
    let load = ledger.start(endpoint, 4);
    tokio::time::sleep(Duration::from_millis(millis)).await;
    ledger.finish(load).await;
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    FlippedByte(u64),
    CutTail,
    Zeroed,
    Missing,
}

fn damage(file: &Path, kind: Damage) -> bool {
    let mut bytes = std::fs::read(file).expect("read a file");
    if bytes.is_empty() {
        return false;
    }
    match kind {
        Damage::FlippedByte(percent) => {
            // Choose a byte in the used part of the file: everything after it is zero.
            let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
            let at = used * percent as usize / 100;
            bytes[at] ^= 0x10;
        }
        Damage::CutTail => {
            let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
            bytes.truncate(used.saturating_sub(3));
        }
        Damage::Zeroed => {
            let end = bytes.len().min(4096);
            bytes[..end].fill(0);
        }
        Damage::Missing => {
            std::fs::remove_file(file).expect("remove a file");
            return true;
        }
    }
    std::fs::write(file, bytes).expect("write a file");
    true
}

#[test]
fn every_damaged_file_is_refused_or_recovered() {
    let runtime = runtime();
    let mut server = start::member(&[]);
    let mut ledger = Ledger::with_real_sizes();
    runtime.block_on(write_for(&mut ledger, &server.endpoint(), 800));
    std::thread::sleep(Duration::from_millis(1500));
    runtime.block_on(write_for(&mut ledger, &server.endpoint(), 300));
    server.stop();
    let data = server.data_dir.clone();
    let pristine = temp_dir();
    copy_dir(&data, &pristine.path().join("data"));
    let kinds = [
        Damage::FlippedByte(30),
        Damage::FlippedByte(99),
        Damage::CutTail,
        Damage::Zeroed,
        Damage::Missing,
    ];
    let mut refused = 0;
    let mut recovered = 0;
    for name in files_below(&data) {
        let name = name.strip_prefix(&data).expect("below the directory").to_path_buf();
        for kind in kinds {
            std::fs::remove_dir_all(&data).expect("clear the directory");
            copy_dir(&pristine.path().join("data"), &data);
            if !damage(&data.join(&name), kind) {
                continue;
            }
            let _ = std::fs::remove_file(server.log_path.clone());
            match server.try_spawn() {
                Ok(()) => {
                    let verdict = runtime.block_on(ledger.check(&server.endpoint()));
                    verdict.unwrap_or_else(|violation| {
                        panic!("{kind:?} in {} went unnoticed: {violation}", name.display())
                    });
                    server.kill();
                    recovered += 1;
                }
                Err(log) => {
                    let clear = !log.contains("panicked") && !log.contains("hangs");
                    assert!(clear, "{kind:?} in {}: {log}", name.display());
                    assert!(
                        log.contains("exit status: 1"),
                        "{kind:?} in {}: {log}",
                        name.display()
                    );
                    refused += 1;
                }
            }
        }
    }
    println!("{refused} refused, {recovered} recovered");
    assert!(refused > 0 && recovered > 0, "{refused} refused, {recovered} recovered");
}

/// A member that returns with older files has lost writes. If the ledger missed that, all tests
/// that rely on it would prove nothing.
#[test]
fn the_ledger_finds_lost_writes() {
    let runtime = runtime();
    let mut server = start::member(&[]);
    let mut ledger = Ledger::default();
    runtime.block_on(write_for(&mut ledger, &server.endpoint(), 300));
    let kept = ledger.acknowledged();
    server.kill();
    let older = temp_dir();
    copy_dir(&server.data_dir, &older.path().join("data"));
    server.spawn();
    runtime.block_on(write_for(&mut ledger, &server.endpoint(), 300));
    let lost = ledger.acknowledged() - kept;
    assert!(kept > 0 && lost > 0, "{kept} writes before the copy, {lost} after it");
    server.kill();
    std::fs::remove_dir_all(server.data_dir.clone()).expect("clear the directory");
    copy_dir(&older.path().join("data"), &server.data_dir);
    server.spawn();
    let verdict = runtime.block_on(ledger.check(&server.endpoint()));
    let violation = verdict.expect_err("an older revision went unnoticed");
    assert!(violation.starts_with("revision went back"), "{violation}");
    // Write at least as much as was lost. The revision is then as high as before the loss, so the
    // ledger must find the missing writes themselves.
    eventually("the writers write", || {
        runtime.block_on(write_for(&mut ledger, &server.endpoint(), 300));
        ledger.acknowledged() >= kept + 2 * lost
    });
    let verdict = runtime.block_on(ledger.check(&server.endpoint()));
    let violation = verdict.expect_err("lost writes went unnoticed");
    assert!(violation.starts_with("lost: "), "{violation}");
}

#[test]
fn a_full_disk_refuses_writes_and_loses_nothing() {
    let runtime = runtime();
    let mut image = Image::new(Kind::Ext4, 400);
    let mut server = Member::start_on(&kelson_binary(), &[], image.mount_point().join("data"));
    let mut ledger = Ledger::default();
    runtime.block_on(write_for(&mut ledger, &server.endpoint(), 300));
    let filler = image.mount_point().join("filler");
    fill(&filler);
    // The writers continue until their writes are refused.
    runtime.block_on(write_for(&mut ledger, &server.endpoint(), 3000));
    server.kill();
    // The disk is still full: the member starts, or reports clearly why it cannot.
    if let Err(log) = server.try_spawn() {
        assert!(!log.contains("panicked") && !log.contains("hangs"), "{log}");
    }
    server.kill();
    std::fs::remove_file(&filler).expect("make room again");
    server.try_spawn().expect("it starts once there is room");
    let verdict = runtime.block_on(ledger.check(&server.endpoint()));
    verdict.expect("nothing acknowledged was lost");
    server.kill();
    image.unmount();
}

/// Writes to a file until the disk is full.
fn fill(path: &Path) {
    use std::io::Write;
    let mut file = std::fs::File::create(path).expect("make the filler");
    let mut chunk = vec![1_u8; 1 << 20];
    while !chunk.is_empty() {
        if file.write_all(&chunk).is_err() {
            chunk.truncate(chunk.len() / 2);
        }
    }
    let _ = file.sync_all();
}

/// Changes one byte of a text in the log of a stopped member, without correcting the checksum.
fn change_in_log(data_dir: &Path, text: &str) {
    let logs = files_below(&data_dir.join("member/wal"));
    for path in logs.iter().filter(|path| path.extension().is_some_and(|it| it == "wal")) {
        let mut bytes = std::fs::read(path).expect("read a log file");
        let found = bytes.windows(text.len()).position(|window| window == text.as_bytes());
        if let Some(at) = found {
            bytes[at] ^= 1;
            return std::fs::write(path, bytes).expect("write a log file");
        }
    }
    panic!("{text} is in no log file");
}

#[test]
fn a_damaged_entry_that_a_start_needs_is_not_believed() {
    // Without checkpoints, a restart after SIGKILL reads everything from the log.
    let mut server = start::member(&["--backend-batch-interval=1h"]);
    let runtime = runtime();

    let put = |number: usize| request::put(format!("key-{number}"), format!("needle-{number:04}"));
    runtime.block_on(async {
        let mut kv = KvClient::new(server.channel());
        for number in 0..50 {
            kv.put(put(number)).await.expect("a put");
        }
    });
    server.kill();
    change_in_log(&server.data_dir, "needle-0020");
    match server.try_spawn() {
        Err(log) => {
            assert!(log.contains("exit status: 1") && log.contains(".wal"), "{log}");
        }
        Ok(()) => runtime.block_on(async {
            let mut kv = KvClient::new(server.channel());
            let found = kv.range(request::get("key-20")).await.expect("a range").into_inner().kvs;
            panic!("started on a damaged log and answers {found:?}");
        }),
    }
}
