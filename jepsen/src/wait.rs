//! Waits for a condition.

use std::time::Duration;

/// The first value that `observe` gives, or none after `time`.
pub(crate) async fn within<T, F>(time: Duration, mut observe: impl FnMut() -> F) -> Option<T>
where
    F: Future<Output = Option<T>>,
{
    let deadline = tokio::time::Instant::now() + time;
    loop {
        let value = observe().await;
        if value.is_some() || tokio::time::Instant::now() > deadline {
            return value;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
