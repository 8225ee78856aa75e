//! The checks that a restored, recovered or migrated member passes before it serves clients.
//!
//! `confirm` waits until a majority has the same revision, and `raise` raises the revision after a restore.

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

/// Longest wait for the first comparison of the keys. With more data, the member serves before it knows.
const FIRST_COMPARISON: Duration = Duration::from_secs(3);
/// The time between two comparisons while the members disagree.
const DISPUTE_PAUSE: Duration = Duration::from_secs(1);

/// The progress of the checks.
#[derive(Default)]
pub(crate) struct RestoreState {
    /// True while this member was restored and the cluster has not raised the revision yet. The other members
    /// read it with the `Chain` RPC.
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

/// Compares data that come from a file with those of the other members, and raises the revision after a restore.
/// `compares` is the feature gate CompareWithEtcd. `saved_revision` resolves to the highest revision in the
/// backup repository, and is awaited only for a raise.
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
    // At once, because an etcd applies no write while it answers either question.
    let (revisions, keys) = tokio::join!(revisions, OptionFuture::from(compares.then(keys)));
    // Other revisions come first: they are the cause if the keys differ as well.
    revisions.transpose()?;
    keys.and_then(Result::ok).transpose()?;
    let own = app.node.status().member_id;
    // No majority says yet whose keys are right, so a restored member waits. A migrated member has served its keys
    // as etcd, and to hold it back would only cause an outage.
    let is_restored = is_unconfirmed && app.reader.restored_at().is_some();
    while is_restored && migration.comparisons.lock().doubts.contains_key(&own) {
        tokio::time::sleep(DISPUTE_PAUSE).await;
        etcd_hashes::compare(migration).await?;
    }
    raise::before_serving(migration, state, saved_revision).await?;
    let _is_first = state.has_checked_data.set(());
    Ok(())
}
