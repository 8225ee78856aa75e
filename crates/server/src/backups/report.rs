//! Describes the backups in a report, for `kelson doctor` and the status page.

use std::collections::BTreeMap;

use kelson_backup::Keys;
use kelson_config::{Config, FLAGS};
use kelson_report::model::Backups;

use super::BackupState;
use super::leader::is_on_duty;

/// Returns `None` without `--backup-to`. `now` is in milliseconds since 1970. Reads files, so it
/// may block.
pub(crate) fn report(state: &BackupState, config: &Config, now: i64) -> Option<Backups> {
    let backups = (!config.backup_to.is_empty()).then(|| state.metrics())?;
    Some(Backups {
        interval_seconds: backups.interval.get(),
        age_seconds: Some(backups.verified_time.get())
            .filter(|time| *time > 0)
            .map(|time| now / 1000 - time),
        failures: backups.failures.get(),
        gaps: backups.gaps.get(),
        on_duty: is_on_duty(state),
        failing_seconds: state.health.failing_for().map(|time| time.as_secs()),
        unshared: state.health.unshared(),
        flags: backup_flags(config),
        keys: Keys::read(&config.backup_key_file).map(|keys| keys.prints()).unwrap_or_default(),
        held_retention: state.health.held_retention(),
    })
}

/// Returns the backup flags that should be equal on all members. The path of the key file may
/// differ between members, so the fingerprints of its keys are returned instead.
fn backup_flags(config: &Config) -> BTreeMap<String, String> {
    let is_common = |name: &str| {
        name.starts_with("backup-keep") || ["backup-interval", "backup-lag"].contains(&name)
    };
    let flags = FLAGS.iter().filter(|flag| is_common(flag.name));
    let keys = match config.backup_key_file.as_str() {
        "" => "none".to_owned(),
        path => Keys::read(path)
            .map_or("unreadable".to_owned(), |keys| format!("key {}", keys.prints().join("+"))),
    };
    let flags =
        flags.map(|flag| (flag.name, (flag.show)(config))).chain([("backup-key-file", keys)]);
    flags.map(|(name, value)| (format!("--{name}"), value)).collect()
}
