//! Measures how many entries per second the raft log makes durable, for small and large entries and
//! for different numbers of appends in flight, and how near this is to the limit of the device.
//!
//! Limit: with one append in flight, the log cannot be faster than the bare device: a write and an
//! fdatasync of as many bytes, in a zero-filled file in the same directory. Many appends in
//! flight share one fdatasync, so their rate should reach (fdatasyncs per second) x (appends in
//! flight), until the processor or the disk's bandwidth limits it. `KELSON_BENCH_DIR` sets the
//! directory; the default is the target directory.

use std::fs::OpenOptions;
use std::hint::black_box;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use kelson_storage::LogId;
use kelson_storage::log::{Entry, Log, LogOptions};

/// Bytes between two purges. Purging lets the log recycle its segments, as it does in production.
const PURGE_BYTES: usize = 64 << 20;

/// The sizes of a small value, a pod and the largest values, each with the most appends in flight.
const SIZES: [(usize, u64); 3] = [(256, 512), (7000, 512), (1 << 20, 1)];

fn bench_dir() -> PathBuf {
    let dir = std::env::var_os("KELSON_BENCH_DIR").map(PathBuf::from);
    dir.unwrap_or_else(|| PathBuf::from(env!("CARGO_TARGET_TMPDIR")))
}

/// Keeps a fixed number of appends in flight: each one that completes starts the next.
struct Load {
    log: Log,
    payload: Bytes,
    next: u64,
    answers: (Sender<()>, Receiver<()>),
}

impl Load {
    fn new(log: Log, bytes: usize) -> Load {
        let (sender, receiver) = channel();
        let vote = sender.clone();
        log.save_vote(
            Bytes::from_static(b"vote"),
            Box::new(move |result| {
                result.expect("the vote is saved");
                vote.send(()).expect("the bench is waiting");
            }),
        );
        receiver.recv().expect("the vote is saved");
        Load { log, payload: Bytes::from(vec![0x5A; bytes]), next: 1, answers: (sender, receiver) }
    }

    fn run(&mut self, appends: u64, in_flight: u64) -> Duration {
        let begun = Instant::now();
        let first = appends.min(in_flight);
        (0..first).for_each(|_| self.append());
        for done in 0..appends {
            self.answers.1.recv().expect("every append is answered");
            if done + first < appends {
                self.append();
            }
        }
        begun.elapsed()
    }

    fn append(&mut self) {
        let id = LogId { term: 1, index: self.next };
        let sender = self.answers.0.clone();
        let done = move |result: Result<(), _>| {
            result.expect("the append is durable");
            sender.send(()).expect("the bench is waiting");
        };
        let entry = Entry { id, kind: 0, payload: self.payload.clone() };
        self.log.append(vec![entry], Box::new(done));
        let purge_every = (PURGE_BYTES / self.payload.len()) as u64;
        if self.next.is_multiple_of(purge_every) {
            let upto = LogId { term: 1, index: self.next - purge_every / 2 };
            self.log.purge(upto, Box::new(|result| result.expect("the purge is durable")));
        }
        self.next += 1;
    }
}

fn log_append(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("log_append");
    group.sample_size(20).measurement_time(Duration::from_secs(4));
    group.warm_up_time(Duration::from_secs(1));
    group.throughput(Throughput::Elements(1));
    let dir = tempfile::tempdir_in(bench_dir()).expect("a directory to write in");
    let bare = bare_file(&dir.path().join("bare"));
    for (bytes, most) in SIZES {
        let record = vec![0x5A; bytes];
        let mut offsets = (0..BARE_BLOCKS * 4096 - bytes as u64).step_by(bytes).cycle();
        group.bench_function(
            BenchmarkId::new(format!("{bytes} bytes"), "bare device"),
            |bencher| {
                bencher.iter(|| {
                    let offset = offsets.next().expect("the offsets are endless");
                    bare.write_all_at(black_box(&record), offset).expect("the record is written");
                    bare.sync_data().expect("the record is durable");
                });
            },
        );
        for in_flight in [1, 64, 512].into_iter().filter(|in_flight| *in_flight <= most) {
            let dir = tempfile::tempdir_in(bench_dir()).expect("a directory to write in");
            let opened = Log::open(LogOptions::new(dir.path().join("wal"), [1; 16]));
            let mut load = Load::new(opened.expect("a new log opens").log, bytes);
            let id = BenchmarkId::new(format!("{bytes} bytes"), format!("{in_flight} in flight"));
            group.bench_function(id, |bencher| {
                bencher.iter_custom(|appends| load.run(appends, in_flight));
            });
            load.log.shutdown();
        }
    }
    group.finish();
}

const BARE_BLOCKS: u64 = 4096;

/// Creates a file whose blocks are all written, like those of a log segment.
fn bare_file(path: &std::path::Path) -> std::fs::File {
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create_new(true).open(path).expect("a new file");
    for block in 0..BARE_BLOCKS {
        file.write_all_at(&[0; 4096], block * 4096).expect("the file is filled");
    }
    file.sync_all().expect("the file is durable");
    file
}

criterion_group!(benches, log_append);
criterion_main!(benches);
