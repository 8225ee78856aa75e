//! Starts the process again when its state has to be replaced by another member's, which only a start does,
//! and keeps what that start needs.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kelson_raft::Node;
use kelson_storage::{Addresses, repair};

use super::again::start_again;

/// Holds the number of damaged states at the last restart for damage.
const RESTARTED: &str = "restarted-for-damage";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// So many checks in a row must find that the member cannot catch up.
const STUCK_CHECKS: u32 = 3;

/// Has damage that the running member finds lead to a new start, which needs no supervisor.
pub(super) fn restart_at_damage(data_dir: &Path) {
    let member_dir: PathBuf = data_dir.join("member");
    kelson_storage::on_damage(move || {
        let Ok(damaged) = repair::damaged_states(&member_dir) else { return };
        let count = damaged.len().to_string();
        let path = member_dir.join(RESTARTED);
        // The last such start has found no damage, so another one would only loop. A supervisor backs off.
        if fs::read_to_string(&path).is_ok_and(|before| before == count) {
            let _stays = fs::remove_file(&path);
        } else if fs::write(&path, count).is_ok() {
            start_again("the state is damaged; starting again to repair it");
        }
    });
}

/// Forgets the last restart for damage, once a start has set a state aside: the operator may delete that.
pub(super) fn note_start(data_dir: &Path) {
    let member_dir = data_dir.join("member");
    let path = member_dir.join(RESTARTED);
    let count = repair::damaged_states(&member_dir).map(|damaged| damaged.len().to_string());
    if let (Ok(before), Ok(count)) = (fs::read_to_string(&path), count)
        && before != count
    {
        let _stays = fs::remove_file(&path);
    }
    if kelson_storage::is_reading_abandoned() {
        start_again("starting again to end the thread that reads the damaged state");
    }
}

/// Notes the members outside the state whenever they change. Returns when the next start should replace the
/// state, because the disk has no room for the member to catch up.
pub(super) async fn until_state_is_in_the_way(node: &Node) {
    let mut noted = None;
    let mut stuck_checks = 0;
    let mut ticker = node.ticker(CHECK_INTERVAL);
    loop {
        let reader = node.reader();
        let since = reader.membership().map(|(at, _)| at).unwrap_or_default();
        let peer_urls = reader.members().into_iter().map(|row| (row.id, row.peer_ur_ls)).collect();
        let members = Addresses { since, peer_urls };
        let Some(dir) = node.data_dir().filter(|_| !node.waits_for_majority()) else {
            return std::future::pending().await;
        };
        stuck_checks = if node.would_fit_another_state().await { stuck_checks + 1 } else { 0 };
        if stuck_checks >= STUCK_CHECKS {
            match tokio::task::spawn_blocking(move || dir.set_wants_state()).await {
                Ok(Ok(())) => return,
                failed => tracing::warn!(error = ?failed, "cannot ask the next start for a state"),
            }
        } else if noted.as_ref() != Some(&members) && !members.peer_urls.is_empty() {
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
