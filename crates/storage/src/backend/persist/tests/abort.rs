//! Failures of the database, each of which must abort the process.

use super::*;

/// Runs the test with this name in a separate process, in which `body` must cause an abort.
fn dies(name: &str, body: impl FnOnce()) {
    const MARK: &str = "KELSON_TEST_DIES";
    if std::env::var(MARK).is_ok_and(|wanted| wanted == name) {
        body();
        return;
    }
    let path = format!("backend::persist::tests::abort::{name}");
    let output = std::process::Command::new(std::env::current_exe().expect("knows itself"))
        .args(["--exact", &path, "--nocapture"])
        .env(MARK, name)
        .output()
        .expect("starts");
    use std::os::unix::process::ExitStatusExt;
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.signal(), Some(6), "ended by SIGABRT: {:?} {text}", output.status);
}

/// Makes the call with this number fail, and waits for the process to end.
fn fail_at(call: usize) {
    let backend = FaultyBackend::default();
    backend.fail_at(call);
    let (log, _publisher) = durable(u64::MAX);
    let persister = start(&backend, config(1), log);
    for index in 1.. {
        persister.push(delta(index)).expect("open");
        std::thread::sleep(Duration::from_millis(5));
        assert!(index < 5000, "it must have ended by now");
    }
}

#[test]
fn a_failed_write_ends_the_process() {
    dies("a_failed_write_ends_the_process", || fail_at(0));
}

#[test]
fn a_failed_flush_ends_the_process() {
    // Each entry causes three database calls: a write of its rows, a write of the checkpoint's
    // pairs, and the flush.
    dies("a_failed_flush_ends_the_process", || fail_at(5));
}

#[test]
fn a_damaged_row_ends_the_process_when_it_is_read() {
    dies("a_damaged_row_ends_the_process_when_it_is_read", || {
        let mut backend = FaultyBackend::default();
        let key = keys::row_key(RevisionKey { main: 2, sub: 0 }, false);
        backend.write(vec![(key, b"not sealed".to_vec())]).expect("writes");
        let (log, _publisher) = durable(u64::MAX);
        let persister = start(&backend, config(1), log);
        let found = persister.get(&[RevisionKey { main: 2, sub: 0 }], Values::Read);
        panic!("it must not answer: {found:?}");
    });
}

/// After a read error in its metadata, sled opens an older state. The member must not mistake that
/// older state for the newest state.
#[test]
fn a_state_that_went_back_when_it_was_reopened_ends_the_process() {
    dies("a_state_that_went_back_when_it_was_reopened_ends_the_process", || {
        let temp = tempfile::tempdir().expect("a directory");
        let state_dir = state_dir(temp.path());
        let (log, _publisher) = durable(u64::MAX);
        let open = |dir: &PathBuf| Box::new(open_waiting_for_lock(dir, 1).expect("opens"));
        let start = |backend, generation_dir| {
            let config = PersistConfig { state_dir: Some(state_dir.clone()), ..config(1) };
            let at = beginning(generation_dir);
            Persister::start(backend, config, log.clone(), at).expect("threads start")
        };
        let older = temp.path().join("older");
        let persister = start(open(&older), older.clone());
        persister.push(delta(1)).expect("open");
        persister.shutdown();
        // The generation directory is `older`, so the reopening after the next checkpoint finds a
        // database that has only the first entry.
        let persister = start(open(&temp.path().join("newer")), older);
        for index in 2..100 {
            persister.push(Delta { bytes: 1 << 20, ..delta(index) }).expect("open");
            std::thread::sleep(Duration::from_millis(20));
        }
    });
}
