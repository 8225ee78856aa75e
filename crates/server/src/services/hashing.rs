//! Hashes passwords and checks them. Both are slow by design, and every client may ask for a check.
//! So the work runs on separate threads and on half of the CPUs at most, to keep the member
//! reachable for the others, and the number of waiting requests is limited.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kelson_api::Error;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::activity::blocking::BlockingPool;

/// Most bytes of a password that bcrypt takes into account.
const PASSWORD_MAX: usize = 72;

/// Most passwords that wait or are being computed; another one fails with `too many requests`. All
/// clients may log in at once, as after a restart, and each may wait as long as it likes.
const WAITING_MAX: usize = 10_000;

/// Hashes passwords and checks them.
pub(super) struct PasswordHasher {
    /// Logarithm of the number of rounds.
    cost: u32,
    blocking: BlockingPool,
    waiting: Semaphore,
}

impl PasswordHasher {
    pub(super) fn new(cost: u32) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, |count| count.get());
        Self::with(cost, (processors / 2).max(1), WAITING_MAX)
    }

    fn with(cost: u32, at_once: usize, waiting: usize) -> Self {
        Self { cost, blocking: BlockingPool::with(at_once), waiting: Semaphore::new(waiting) }
    }

    /// Hashes a password, in the encoding that a request uses.
    ///
    /// # Errors
    /// `PasswordTooLong`, `TooManyRequests`.
    pub(super) async fn hash(&self, password: String) -> Result<String, Status> {
        if password.len() > PASSWORD_MAX {
            return Err(Error::PasswordTooLong.into());
        }
        let cost = self.cost;
        let hashed = self.run(move || bcrypt::hash_with_result(password, cost)).await?;
        let parts = hashed.map_err(|error| {
            tracing::error!(%error, "a password cannot be hashed");
            Status::unknown(format!("bcrypt: {error}"))
        })?;
        // The bcrypt version that etcd writes.
        Ok(STANDARD.encode(parts.format_for_version(bcrypt::Version::TwoA)))
    }

    /// Whether a password matches a hash. A malformed hash matches no password.
    ///
    /// # Errors
    /// `TooManyRequests`.
    pub(super) async fn check(&self, password: Bytes, hash: Bytes) -> Result<bool, Status> {
        self.run(move || {
            let hash = str::from_utf8(&hash).unwrap_or_default();
            bcrypt::verify(password, hash).unwrap_or(false)
        })
        .await
    }

    async fn run<T, F>(&self, work: F) -> Result<T, Status>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let _permit = self.waiting.try_acquire().map_err(|_| Error::TooManyRequests)?;
        self.blocking.run(work).await
    }
}

/// Returns the part of a password that bcrypt takes into account. Clients may send long ones, which
/// would take memory while they wait.
pub(super) fn significant(password: &str) -> Bytes {
    let length = password.len().min(PASSWORD_MAX);
    Bytes::copy_from_slice(&password.as_bytes()[..length])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn a_hash_fits_its_password_alone() {
        let hasher = PasswordHasher::new(4);
        let hashed = hasher.hash("secret".to_owned()).await.expect("a hash");
        let hash = Bytes::from(STANDARD.decode(hashed).expect("base64"));
        assert!(hash.starts_with(b"$2a$04$"), "{hash:?}");
        for (password, is_right) in [("secret", true), ("Secret", false), ("", false)] {
            let found = hasher.check(significant(password), hash.clone()).await;
            assert_eq!(found.expect("checked"), is_right, "{password}");
        }
        for none in ["", "secret", "$2a$04$short"] {
            let found =
                hasher.check(significant("secret"), Bytes::from_static(none.as_bytes())).await;
            assert!(!found.expect("checked"), "{none}");
        }
        let long = hasher.hash("x".repeat(PASSWORD_MAX + 1)).await.expect_err("too long");
        assert_eq!(long.message(), Error::PasswordTooLong.text());
    }

    #[tokio::test]
    async fn only_so_many_wait() {
        let hasher = Arc::new(PasswordHasher::with(4, 1, 2));
        let (open, gate) = std::sync::mpsc::channel::<()>();
        let slow = Arc::clone(&hasher);
        let first = tokio::spawn(async move { slow.run(move || gate.recv().is_ok()).await });
        while hasher.waiting.available_permits() > 1 {
            tokio::task::yield_now().await;
        }
        let queued = Arc::clone(&hasher);
        let second = tokio::spawn(async move { queued.run(|| true).await });
        while hasher.waiting.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        let third = hasher.run(|| true).await.expect_err("no place is left");
        assert_eq!(third.message(), Error::TooManyRequests.text());
        assert!(!second.is_finished(), "one at a time");
        open.send(()).expect("the first one waits for it");
        assert!(first.await.expect("no panic").expect("done"));
        assert!(second.await.expect("no panic").expect("done"));
        assert!(hasher.run(|| true).await.expect("there is room again"));
    }
}
