//! Checks whether the keys fit into the memory that Kelson will have. Kelson reserves enough memory
//! to delete all keys at once, so it holds fewer keys than etcd does.

use std::path::Path;
use std::time::Duration;

use kelson_config::groups::Groups;
use kelson_config::{Config, memory};
use kelson_etcd_files::Database;
use kelson_report::text::human;

use super::answers::Answers;
use super::pages::Metrics;

const SUBJECT: &str = "memory";
/// The keys must leave a tenth of their room: for the error of the estimate, and for the writes until a compaction.
const FILL_TENTHS: u64 = 9;
/// etcd writes its database ten times a second.
const READ_PAUSE: Duration = Duration::from_millis(200);
const READS: usize = 5;

/// `pid` is that of etcd, if it is known.
pub(super) fn check(config: &Config, pid: Option<i32>, metrics: &Metrics, answers: &mut Answers) {
    let path = Path::new(&config.data_dir).join("member/snap/db");
    let keys = metrics.get("etcd_debugging_mvcc_keys_total");
    let read = |_| {
        let need = Database::open(&path).ok().zip(keys).and_then(|(it, keys)| it.keys_memory(keys));
        if need.is_none() {
            std::thread::sleep(READ_PAUSE);
        }
        need
    };
    let Some(need) = (0..READS).find_map(read) else {
        let text =
            format!("cannot determine from {} how much memory the keys need", path.display());
        answers.no(SUBJECT, text, "Run this command again while etcd writes less.");
        return;
    };
    let groups = pid.map_or_else(Groups::own, |pid| Groups::of(&pid.to_string()));
    let available = memory::available(&groups);
    let whose = if pid.is_some() {
        "etcd may use"
    } else {
        "this command may use (with --pid, etcd's limit is checked)"
    };
    let limit_within = |available: u64| match config.memory_limit.0 {
        0 => memory::default_limit(available),
        flag => flag.min(available),
    };
    let fits = |limit| need <= memory::keys_bytes(limit) / 10 * FILL_TENTHS;
    let limit = limit_within(available);
    let text = format!(
        "keys and leases need about {} of memory, and get {}: {whose} {}, and --memory-limit is {}",
        human(need),
        human(memory::keys_bytes(limit)),
        human(available),
        human(limit)
    );
    if fits(limit) {
        return answers.yes(SUBJECT, text);
    }
    let mut sizes = (1..1 << 20).map(|step: u64| step * (64 << 20));
    let enough = sizes.find(|size| fits(memory::default_limit(*size))).unwrap_or(u64::MAX);
    let flag = if config.memory_limit.0 == 0 { "" } else { ", and remove --memory-limit" };
    let fix = format!(
        "Give the member {} of memory or more{flag}; or delete keys and compact. Otherwise Kelson raises NOSPACE, \
         and the whole cluster refuses writes.",
        human(enough)
    );
    answers.no(SUBJECT, text, fix);
}
