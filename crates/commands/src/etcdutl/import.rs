//! The command `import`: converts the files of an etcd member into a Kelson member ahead of time,
//! so that Kelson's first start on these files is quick.

use std::path::PathBuf;

use clap::ArgMatches;
use kelson_member::PreparedTakeover;
use kelson_storage::Imported;

use super::{ToolError, offline};

pub(super) fn import(matches: &ArgMatches) -> Result<(), ToolError> {
    let dir = offline::data_dir(matches).unwrap_or_default();
    let wal_dir = matches.get_one::<String>("wal-dir").filter(|dir| !dir.is_empty());
    let wal_dir = wal_dir.map(PathBuf::from);
    offline::must_exist(&dir)?;
    offline::refuse_other_owner(&dir).map_err(ToolError::new)?;
    let mut progress = offline::ImportProgress::default();
    let done = kelson_member::prepare_takeover(&dir, wal_dir.as_deref(), &mut |done| {
        progress.report(done)
    });
    drop(progress);
    let dir = dir.display();
    match done.map_err(ToolError::new)? {
        PreparedTakeover::Done(Imported { rows, revision, leases, users, .. }) => eprintln!(
            "imported revision {revision}: {rows} rows, {leases} leases, {users} users; the next start \
             of Kelson uses them, unless etcd runs before"
        ),
        PreparedTakeover::DoneBefore => eprintln!(
            "the data of etcd in {dir} were imported before, and etcd has not run since: nothing to do"
        ),
        PreparedTakeover::InPlace => eprintln!("{dir} already belongs to Kelson: nothing to do"),
    }
    Ok(())
}
