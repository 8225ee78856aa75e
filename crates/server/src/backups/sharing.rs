//! Checks that this member's repository contains the newest backup of the member on duty (the
//! member that is responsible for the backups). This detects members that each write to a separate
//! directory, where every directory would look complete by itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kelson_backup::{BackupError, Repository};

use super::BackupState;
use super::leader::{POLL_INTERVAL, is_on_duty};

/// The pause before a missing backup is looked for again. Only the second miss is reported, because
/// an NFS client may see new files late.
const RETRY: Duration = Duration::from_secs(3);

/// Looks for each new backup in the repository, and checks the same backup again after `interval`.
/// Runs until the future is dropped.
pub(super) async fn run<F>(state: Arc<BackupState>, repository: F, interval: Duration)
where
    F: Fn() -> Result<Repository, BackupError> + Clone + Send + 'static,
{
    let health = &state.health;
    let mut checked = String::new();
    let mut due = Instant::now();
    let mut has_missed = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let reported_newest = health.take_reported_newest();
        if is_on_duty(&state) {
            // This member makes the backups itself, so only the other members need to look for
            // them.
            health.set_unshared(None);
            due = Instant::now();
            continue;
        }
        health.set_newest(None);
        let Some(name) =
            reported_newest.filter(|name| Instant::now() >= due || *name != checked && !has_missed)
        else {
            continue;
        };
        checked.clone_from(&name);
        let repository = repository.clone();
        let check = tokio::task::spawn_blocking(move || lack(repository(), &name));
        let lack = check.await.unwrap_or_else(|error| Some(error.to_string()));
        due = Instant::now() + if lack.is_some() && !has_missed { RETRY } else { interval };
        let is_missing = lack.is_some();
        health.set_unshared(lack.filter(|_| has_missed));
        has_missed = is_missing;
    }
}

fn lack(repository: Result<Repository, BackupError>, name: &str) -> Option<String> {
    let check = |repository: Repository| {
        let path = repository.backend().path().display();
        let lack = format!("{path} lacks the backup {name}, which the member on duty has made");
        Ok((!repository.has_since(name)?).then_some(lack))
    };
    repository.and_then(check).unwrap_or_else(|error| Some(format!("It {error}")))
}
