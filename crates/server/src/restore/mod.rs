//! The checks that a restored, recovered or migrated member passes before it serves clients.
//!
//! `confirm` waits until a majority has the same revision, and `raise` raises the revision after a
//! restore.

mod confirm;
pub(crate) mod raise;

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::future::OptionFuture;
use kelson_storage::OpenError;
use tokio::sync::SetOnce;

use crate::migration::Migration;
use crate::migration::etcd_hashes::{self, DiffersFromEtcd};
pub(crate) use confirm::OtherRevision;

/// The longest wait for the first comparison of the keys. If the comparison takes longer, the
/// member starts serving without its result.
const FIRST_COMPARISON: Duration = Duration::from_secs(3);
/// The time between two comparisons while the members disagree.
const DISPUTE_PAUSE: Duration = Duration::from_secs(1);

/// The progress of the checks that a member with imported data passes before it serves clients.
#[derive(Default)]
pub(crate) struct RestoreState {
    /// True while this member was restored and the cluster has not raised the revision yet. The
    /// other members read it with the `Chain` RPC.
    pub(crate) awaits_raise: AtomicBool,
    /// True while this member has waited unusually long for a majority to confirm its revision.
    pub(crate) lacks_confirmation: AtomicBool,
    /// Set when all checks have passed. No backup may be made before that.
    pub(crate) has_checked_data: SetOnce<()>,
}

/// Why a member with imported data must not serve clients.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckError {
    #[error(transparent)]
    Revision(#[from] OtherRevision),
    #[error(transparent)]
    Keys(#[from] DiffersFromEtcd),
    #[error(transparent)]
    Mark(#[from] OpenError),
}

/// Compares data that was imported from a file with the data of the other members, and raises the
/// revision after a restore. `compares` is the feature gate CompareWithEtcd. `saved_revision`
/// resolves to the highest revision in the backup repository, and is awaited only if the revision
/// is to be raised.
pub(crate) async fn check_imported_data(
    migration: &Migration,
    state: &RestoreState,
    compares: bool,
    saved_revision: impl Future<Output = i64>,
) -> Result<(), CheckError> {
    let app = &migration.app;
    let is_unconfirmed = compares && etcd_hashes::is_unconfirmed(app).await;
    let revisions = OptionFuture::from(is_unconfirmed.then(|| confirm::confirm(app, state)));
    let keys = || tokio::time::timeout(FIRST_COMPARISON, etcd_hashes::compare(migration));
    // Both checks run concurrently, because an etcd member applies no writes while it serves either
    // request.
    let (revisions, keys) = tokio::join!(revisions, OptionFuture::from(compares.then(keys)));
    // A revision mismatch is reported first, because it is the cause if the keys differ as well.
    revisions.transpose()?;
    keys.and_then(Result::ok).transpose()?;
    let own = app.node.status().member_id;
    // While no majority has decided whose keys are correct, a restored member waits. A migrated
    // member does not wait: it has already served these keys as etcd, so waiting would only cause
    // an outage.
    let is_restored = is_unconfirmed && app.reader.restored_at().is_some();
    while is_restored && migration.comparisons.lock().doubts.contains_key(&own) {
        tokio::time::sleep(DISPUTE_PAUSE).await;
        etcd_hashes::compare(migration).await?;
    }
    raise::before_serving(migration, state, saved_revision).await?;
    let _is_first = state.has_checked_data.set(());
    Ok(())
}
