//! Restarts the process when its state is damaged, because a state is replaced only at startup.
//! Also records the members' addresses, which that repair needs.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use kelson_raft::Node;
use kelson_storage::{Addresses, DataDir, repair};

use super::again::{self, Reason, restart_process};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// False if the process was restarted because of damage and has not moved a damaged store aside
/// since. Another restart would only loop, whereas a supervisor backs off.
static MAY_RESTART: AtomicBool = AtomicBool::new(true);

/// The directory of the running member.
static DATA_DIR: OnceLock<Weak<DataDir>> = OnceLock::new();

/// The number of damaged stores that had been moved aside before this start.
pub(super) struct SetAside(Option<usize>);

impl SetAside {
    fn count(data_dir: &Path) -> Self {
        Self(repair::damaged_states(&data_dir.join("member")).ok().map(|all| all.len()))
    }
}

/// Installs a handler that restarts the process, without a supervisor, when the running member
/// detects damage.
pub(super) fn restart_at_damage(data_dir: &Path) -> SetAside {
    MAY_RESTART.store(again::restarted() != Some(Reason::Damage), Ordering::Relaxed);
    kelson_storage::on_damage(|| {
        if DATA_DIR.get().and_then(Weak::upgrade).is_some_and(|dir| dir.is_displaced()) {
            // Exit instead of restarting, because a restart would serve whatever is at that path
            // now.
            tracing::error!(
                "the data directory was moved, replaced or removed while this member ran"
            );
            std::process::exit(again::failure_code(true).into());
        }
        if MAY_RESTART.load(Ordering::Relaxed) {
            restart_process(Reason::Damage, "the state is damaged; starting again to repair it");
        }
    });
    SetAside::count(data_dir)
}

/// Records the member's data directory, and allows restarts again if this start has moved a damaged
/// store aside. Call it once the member has started.
pub(super) fn note_start(node: &Node, data_dir: &Path, before: &SetAside) {
    DATA_DIR.get_or_init(|| node.data_dir().as_ref().map(Arc::downgrade).unwrap_or_default());
    MAY_RESTART.fetch_or(SetAside::count(data_dir).0 > before.0, Ordering::Relaxed);
}

/// Writes the members' peer URLs to a file outside the state whenever they change, so that a repair
/// can find the members even if the state is damaged.
pub(super) async fn note_members(node: &Node) -> std::convert::Infallible {
    let mut noted = None;
    let mut ticker = node.ticker(CHECK_INTERVAL);
    loop {
        let reader = node.reader();
        let since = reader.membership().map(|(at, _)| at).unwrap_or_default();
        let peer_urls = reader.members().into_iter().map(|row| (row.id, row.peer_ur_ls)).collect();
        let members = Addresses { since, peer_urls };
        let Some(dir) = node.data_dir().filter(|_| !node.waits_for_majority()) else {
            std::future::pending().await
        };
        if noted.as_ref() != Some(&members) && !members.peer_urls.is_empty() {
            let write = move || {
                let is_there = Addresses::read_last_known(&dir).as_ref() == Some(&members);
                // A full disk is reported elsewhere, and the next check tries again.
                (is_there || members.write_last_known(&dir).is_ok()).then_some(members)
            };
            noted = tokio::task::spawn_blocking(write).await.ok().flatten();
        }
        ticker.tick().await;
    }
}
