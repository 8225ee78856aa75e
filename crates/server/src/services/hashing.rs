//! Hashes and checks passwords. Both operations are slow by design, and any client can request a
//! check. The work therefore runs on separate threads and on at most half of the CPUs, so that the
//! member stays responsive, and the number of waiting requests is limited. The queue alternates
//! between the newest and the oldest request: during a burst of logins, the oldest request's client
//! may time out before its check ends, but a client that keeps waiting must not starve.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kelson_api::Error;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;

/// Most bytes of a password that bcrypt takes into account.
const PASSWORD_MAX: usize = 72;

/// Maximum number of queued passwords. Further requests fail with `too many requests`. The limit is
/// high because all clients may log in at once, for example after a restart, and each client may
/// wait indefinitely.
const WAITING_MAX: usize = 10_000;

/// Hashes passwords and checks them.
pub(super) struct PasswordHasher {
    /// The bcrypt cost, which is the logarithm of the number of rounds.
    cost: u32,
    waiting_max: usize,
    queue: Arc<Mutex<Queue>>,
}

struct Queue {
    /// The queued jobs, keyed by their arrival number.
    waiting: BTreeMap<u64, Box<dyn FnOnce() + Send>>,
    arrivals: u64,
    /// The number of additional worker threads that may be started.
    idle_threads: usize,
}

/// A guard that removes a job from the queue if its client cancels the request.
struct Queued<'a>(&'a Mutex<Queue>, u64);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.lock().waiting.remove(&self.1);
    }
}

/// Runs queued jobs, alternating between the oldest and the newest, until the queue is empty.
fn drain(queue: &Mutex<Queue>) {
    for takes_oldest in [true, false].into_iter().cycle() {
        let mut queue = queue.lock();
        let next = if takes_oldest { queue.waiting.pop_first() } else { queue.waiting.pop_last() };
        let Some((_, work)) = next else { return queue.idle_threads += 1 };
        drop(queue);
        // If the job panics, its caller sees a closed result channel.
        let _panicked = catch_unwind(AssertUnwindSafe(work));
    }
}

impl PasswordHasher {
    pub(super) fn new(cost: u32) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, |count| count.get());
        Self::with(cost, (processors / 2).max(1), WAITING_MAX)
    }

    fn with(cost: u32, at_once: usize, waiting_max: usize) -> Self {
        let queue = Queue { waiting: BTreeMap::new(), arrivals: 0, idle_threads: at_once };
        Self { cost, waiting_max, queue: Arc::new(Mutex::new(queue)) }
    }

    /// Hashes a password. Returns the hash in base64, as the `hashed_password` field of a request
    /// requires.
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
        // The hash uses the same bcrypt version as etcd.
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
        let (sender, result) = oneshot::channel();
        let _queued = self.enqueue(Box::new(move || drop(sender.send(work()))))?;
        result.await.map_err(|_| Status::internal("the hashing of a password ended unexpectedly"))
    }

    fn enqueue(&self, work: Box<dyn FnOnce() + Send>) -> Result<Queued<'_>, Error> {
        let mut queue = self.queue.lock();
        if queue.waiting.len() >= self.waiting_max {
            return Err(Error::TooManyRequests);
        }
        queue.arrivals += 1;
        let number = queue.arrivals;
        queue.waiting.insert(number, work);
        if queue.idle_threads > 0 {
            queue.idle_threads -= 1;
            let queue = Arc::clone(&self.queue);
            tokio::task::spawn_blocking(move || drain(&queue));
        }
        Ok(Queued(&self.queue, number))
    }
}

/// Returns the prefix of a password that bcrypt takes into account. Clients may send long
/// passwords, which would otherwise occupy memory while they are queued.
pub(super) fn significant(password: &str) -> Bytes {
    let length = password.len().min(PASSWORD_MAX);
    Bytes::copy_from_slice(&password.as_bytes()[..length])
}

#[cfg(test)]
mod tests {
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
    async fn only_so_many_wait_and_the_newest_and_the_oldest_take_turns() {
        let hasher = PasswordHasher::with(4, 1, 5);
        let (open, gate) = std::sync::mpsc::channel::<()>();
        let mut first = Box::pin(hasher.run(move || gate.recv().is_ok()));
        assert!(futures::poll!(&mut first).is_pending());
        while !hasher.queue.lock().waiting.is_empty() {
            tokio::task::yield_now().await;
        }
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut queued = Vec::new();
        for number in 0..5 {
            let order = Arc::clone(&order);
            let mut call = Box::pin(hasher.run(move || order.lock().push(number)));
            assert!(futures::poll!(&mut call).is_pending(), "one at a time");
            queued.push(call);
        }
        let refused = hasher.run(|| true).await.expect_err("no place is left");
        assert_eq!(refused.message(), Error::TooManyRequests.text());
        drop(queued.remove(1));
        open.send(()).expect("the first one waits for it");
        assert!(first.await.expect("done"));
        futures::future::try_join_all(queued).await.expect("done");
        assert_eq!(*order.lock(), [4, 0, 3, 2]);
        assert!(hasher.run(|| true).await.expect("there is room again"));
    }
}
