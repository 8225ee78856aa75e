//! `kelson inspect`: shows which keys take up the space in a snapshot, a backup or a data
//! directory.

use std::collections::HashMap;
use std::error::Error;
use std::path::Path;

use clap::ArgMatches;
use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_backup::{BackupName, RestorePlan, RestoreTarget, Until};
use kelson_etcd_files::Database;
use kelson_report::{fill, tables};
use kelson_storage::Usage;
use tokio::runtime::Runtime;

use super::{print, text, wants_json};
use crate::backup;
use crate::common::failure::Failure;
use crate::common::print::{human, out};
use crate::common::progress::report_io;
use crate::etcdutl::read_member;
use crate::undo::sources;

pub(super) fn inspect(matches: &ArgMatches, runtime: &Runtime) -> Result<(), Failure> {
    let usage = report_io(|| read(matches, runtime)).map_err(Failure::error)?;
    let fill = fill(&usage, None, |_, _| true);
    if wants_json(matches) {
        out(&print::json(&fill));
        return Ok(());
    }
    let total = usage.total();
    let [size, history] =
        [total.bytes, total.history_bytes].map(|bytes| human(bytes.unsigned_abs()));
    out(&format!(
        "{} keys with {size}; {} revisions with {history}\n",
        total.keys, total.revisions
    ));
    let rows = matches.get_one("rows").copied().unwrap_or(0);
    tables::of_fill(&fill, false).iter().for_each(|table| out(&print::table(table, rows)));
    Ok(())
}

fn read(matches: &ArgMatches, runtime: &Runtime) -> Result<Usage, Box<dyn Error>> {
    let given = text(matches, "from");
    let path = Path::new(given);
    let is_bucket = given.starts_with("s3://");
    // Only its repository can read a backup in a bucket, or an encrypted one.
    let name = BackupName::of_path(given)
        .filter(|_| is_bucket || given.ends_with(".age") || !path.exists());
    if name.is_some() || is_bucket || path.is_dir() && !path.join("member").try_exists()? {
        let place =
            if name.is_some() { given.rsplit_once('/').map_or(".", |it| it.0) } else { given };
        let repository = backup::open_repository(place, matches, runtime)?;
        let catalog = backup::catalog(&repository)?;
        if catalog.backups.is_empty() {
            return Err(format!("{place} is not a data directory, and has no backups").into());
        }
        let target = RestoreTarget { backup: name, ..backup::origin(matches) };
        let until = if name.is_some() { Until::Backup } else { Until::Latest };
        let mut plan = RestorePlan::choose(&repository, &catalog, &target, until)?;
        return count(&backup::open_point(&repository, &mut plan, &std::env::temp_dir())?.database);
    }
    if !path.is_dir() {
        let history = sources::open_file(path, &std::env::temp_dir())?;
        let counted = count(&history.database);
        history.finish_checks()?;
        return counted;
    }
    if !path.join("member/identity").try_exists()? || kelson_etcd_files::is_etcd_dir(path) {
        return count(&Database::open(&path.join("member/snap/db"))?);
    }
    let (stopped, _) = read_member(path).map_err(|error| error.text)?;
    Ok(stopped.reader.usage())
}

fn count(database: &Database) -> Result<Usage, Box<dyn Error>> {
    let mut usage = Usage::default();
    let mut sizes = HashMap::new();
    database.for_each_row::<Box<dyn Error>>(|row| {
        let size = u32::try_from(row.kv.len())?;
        let damaged = |error| format!("revision {} is damaged: {error}", row.key.main);
        let key = KeyValue::decode(row.kv).map_err(damaged)?.key;
        // `--bump-revision` writes a row without a key.
        if !key.is_empty() {
            let replaced = if row.tombstone {
                sizes.remove(&key[..])
            } else {
                sizes.insert(key.to_vec(), size)
            };
            usage.record(&key, size, !row.tombstone, replaced);
        }
        Ok(())
    })?;
    Ok(usage)
}
