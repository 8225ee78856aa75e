//! `kelson import` and `kelson export --in-place`: the two steps of a migration that need no
//! running member.

use std::path::Path;

use kelson_etcd_files::{QuotaNeed, QuotaRule, Takeover};
use kelson_migration::{ExportError, HandBack, TakeoverError};
use kelson_raft::NodeConfig;
use kelson_storage::Imported;

use crate::files::gather::{Reading, gather};
use crate::files::open::{open_files, plan_offline};
use crate::plan::Plan;
use crate::plan::facts::Own;

/// What [`prepare_takeover`] has found or done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PreparedTakeover {
    /// The new member is complete. The next start uses it.
    Done(Imported),
    /// It was complete before, and etcd has not run since.
    DoneBefore,
    /// The directory already belongs to Kelson.
    InPlace,
}

/// Makes the new member of a data directory of etcd before the first start of Kelson on it. etcd's
/// files stay in place. Calls `progress` regularly. Blocks.
///
/// # Errors
/// See [`TakeoverError`]. A process uses the directory, or nothing in it belongs to etcd.
pub fn prepare_takeover(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    progress: &mut dyn FnMut(Imported),
) -> Result<PreparedTakeover, TakeoverError> {
    let config =
        NodeConfig { etcd_wal_dir: wal_dir.map(Path::to_owned), ..NodeConfig::for_tool(data_dir) };
    let mut found = gather(&config, Reading::TOOL);
    match plan_offline(&found.facts) {
        Plan::TakeOver { .. } => {
            drop(found.state.take());
            let imported = found.read_etcd(&config)?.import(progress)?;
            Ok(imported.map_or(PreparedTakeover::DoneBefore, PreparedTakeover::Done))
        }
        Plan::FinishMove => {
            Takeover::find(data_dir)?;
            prepare_takeover(data_dir, wal_dir, progress)
        }
        _ if matches!(found.facts.own, Own::Empty(_)) && found.dir.is_none() => {
            Err(TakeoverError::Refused(format!("{} holds no data of etcd", data_dir.display())))
        }
        Plan::Refuse(refusal) => {
            Err(TakeoverError::Refused(found.refusal(&config, refusal).to_string()))
        }
        _ => Ok(PreparedTakeover::InPlace),
    }
}

/// Opens a stopped member as a start does, for [`kelson_migration::hand_back`]. Blocks.
///
/// # Errors
/// See [`ExportError`].
pub fn hand_back(
    data_dir: &Path,
    version: &str,
    quota: QuotaRule,
) -> Result<(HandBack, Option<QuotaNeed>), ExportError> {
    let open = || open_files(&NodeConfig::for_tool(data_dir), Reading::TOOL);
    kelson_migration::hand_back(data_dir, version, quota, open)
}
