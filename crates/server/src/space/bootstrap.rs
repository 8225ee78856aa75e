//! Implements `--bootstrap-defrag-threshold-megabytes`.

use kelson_config::Config;
use kelson_storage::{DefragmentError, Reader, StoreMaintenance};

/// Returns the disk space of removed data to the system before clients are served, if that space
/// reaches the flag's threshold.
///
/// # Errors
/// The reason why the store has stopped during the defragmentation.
pub(crate) async fn defragment_at_start(config: &Config, reader: &Reader) -> Result<(), String> {
    let threshold = config.bootstrap_defrag_threshold_megabytes.saturating_mul(1024 * 1024);
    if threshold == 0 {
        return Ok(());
    }
    let sizes = reader.sizes();
    let unused = u64::try_from(sizes.total.saturating_sub(sizes.in_use)).unwrap_or(0);
    if unused < threshold {
        tracing::info!(
            "current-db-size-bytes" = sizes.total,
            "current-db-size-in-use-bytes" = sizes.in_use_of_total(),
            "bootstrap-defrag-threshold-bytes" = threshold,
            "Skipping defragmentation"
        );
        return Ok(());
    }
    let reader = reader.clone();
    let done = tokio::task::spawn_blocking(move || {
        (StoreMaintenance::of(&reader).defragment(), reader.sizes())
    })
    .await;
    let (result, after) = done.map_err(|_| "the task died".to_owned())?;
    match result {
        Ok(_) => tracing::info!(
            "previous-db-size-bytes" = sizes.total,
            "current-db-size-bytes" = after.total,
            "finished defragmenting"
        ),
        Err(DefragmentError::Stopped(error)) => return Err(error.to_string()),
        // The member can still serve after a failed defragmentation.
        Err(error) => tracing::warn!(%error, "defragmentation failed"),
    }
    Ok(())
}
