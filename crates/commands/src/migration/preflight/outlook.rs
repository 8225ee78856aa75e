//! Estimates what the migration and a rollback need: disk space, time, and etcd's quota.

use std::path::Path;

use kelson_config::{Config, show_duration};
use kelson_etcd_files::{QuotaRule, RollbackWindow};
use kelson_report::text::human;
use kelson_storage::{DiskSpace, volume_bytes};

use super::answers::Answers;
use super::cluster::Cluster;
use super::pages::Metrics;

/// What a takeover was measured to need; docs/internals/MIGRATION.md has the conditions.
const BYTES_PER_SECOND: u64 = 50_000_000;
const ROWS_PER_SECOND: u64 = 40_000;
const START_SECONDS: u64 = 3;
/// Room for the first segments of the log, which are smaller on a small volume.
const LOG_BYTES: u64 = 256 << 20;
const LOG_PART_MAX: u64 = 8;

pub(super) fn check(
    config: &Config,
    location: &Path,
    cluster: &Cluster,
    metrics: &Metrics,
    answers: &mut Answers,
) {
    let Some(bytes) = metrics.get("etcd_mvcc_db_total_size_in_use_in_bytes") else {
        let fix = "Give the same --listen-client-urls and --listen-metrics-urls as etcd has.";
        answers.no("disk", "the metrics do not have the size of etcd's database", fix);
        return;
    };
    let has_window = !config.rollback_window.is_zero() && cluster.release.is_peer();
    disk(location, bytes, has_window, answers);
    let number = |name: &str| metrics.get(&format!("etcd_debugging_mvcc_{name}")).unwrap_or(0);
    // Most revisions have one row.
    let rows = number("keys_total")
        .max(number("current_revision").saturating_sub(number("compact_revision")));
    let seconds = START_SECONDS + bytes / BYTES_PER_SECOND + rows / ROWS_PER_SECOND;
    let text = format!("the member is down for about {seconds} s, to convert {}", human(bytes));
    if cluster.members.iter().filter(|member| !member.is_learner).count() < 3 {
        answers.note(
            "time",
            format!(
                "{text}. With fewer than three voters, the cluster does not serve while one voter \
                 is down"
            ),
        );
    } else {
        answers.yes("time", text);
    }
    rollback(config, cluster, bytes, has_window, answers);
}

fn disk(location: &Path, bytes: u64, has_window: bool, answers: &mut Answers) {
    let shown = location.display();
    let Some(DiskSpace { free_bytes, wanted_bytes, .. }) = DiskSpace::of(location) else {
        let fix = "Move the data directory to a local file system.";
        answers.no(
            "disk",
            format!("the file system of {shown} does not report its free space"),
            fix,
        );
        return;
    };
    // Values may not compress at all. etcd's files stay.
    let copy = bytes + bytes / 3;
    let needed = copy + LOG_BYTES.min(volume_bytes(location) / LOG_PART_MAX) + wanted_bytes;
    let text = format!(
        "Kelson needs up to {} in {shown}, and {} are free",
        human(needed),
        human(free_bytes)
    );
    if free_bytes < needed {
        let fix = format!(
            "Free {} there, enlarge the disk, or compact and defragment etcd.",
            human(needed - free_bytes)
        );
        answers.no("disk", text, fix);
        return;
    }
    answers.yes("disk", text);
    if has_window {
        // Each renewal writes a new database beside the old one, while the log grows.
        let more = bytes + bytes / 2 + RollbackWindow::free_bytes_min(wanted_bytes) - wanted_bytes;
        let text = format!("the rollback window needs up to {} in all", human(needed + more));
        match (needed + more).checked_sub(free_bytes).filter(|lack| *lack > 0) {
            None => answers.yes("rollback", text),
            Some(lack) => answers.note(
                "rollback",
                format!(
                    "{text}. Free {}, or this member may give up its rollback window",
                    human(lack)
                ),
            ),
        }
    } else if free_bytes < needed + bytes {
        answers.note(
            "rollback",
            "the export needs room for one more copy: delete member.etcd before the export",
        );
    }
}

fn rollback(config: &Config, cluster: &Cluster, bytes: u64, has_window: bool, answers: &Answers) {
    let release = cluster.release;
    let dir = &config.data_dir;
    if has_window {
        let length = show_duration(config.rollback_window);
        answers.yes(
            "rollback",
            format!("put etcd {release} back, until {length} after the last member is migrated. After that:"),
        );
    }
    answers.yes(
        "rollback",
        format!("if all members run Kelson, first `kelson hand-back NAME --etcd-version {release}`; then on each member:"),
    );
    answers.yes(
        "rollback",
        format!("kelson export --in-place --etcd-version {release} --data-dir {dir}"),
    );
    if let Ok(need) = QuotaRule::IGNORE.check(Some(config.quota_flag()), bytes) {
        answers.note(
            "rollback",
            format!(
                "{need}. Kelson's quota counts compressed files, and so lets the data grow further"
            ),
        );
    }
    if !config.wal_dir.is_empty() {
        let text = format!(
            "Kelson keeps its log in {dir}, not in --wal-dir. Give the export --wal-dir {}",
            config.wal_dir
        );
        answers.note("rollback", text);
    }
}
