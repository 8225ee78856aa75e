//! The Snapshot call: sends a snapshot file in chunks of a fixed size, followed by the file's
//! SHA-256. The file is read in steps, so a client that pauses does not occupy a thread.

use std::io;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use kelson_api::Error;
use kelson_api::etcdserverpb::SnapshotResponse;
use kelson_etcd_files::SnapshotFile;
use tonic::Status;

use super::admission::LeaderWatch;
use super::caller::Caller;
use crate::clients::blocking::BlockingPool;
use crate::clients::budget::Use;
use crate::clients::job::Job;

/// Bytes in every chunk but the last. etcd sends 32 KiB, but tools depend only on the whole file. A
/// message must stay within 32 KiB, or grpc-go takes a buffer of 1 MiB for it, and clears all of it.
const CHUNK_BYTES: usize = 32 * 1024 - 512;
/// Number of chunks that are read in one step. The next step is read while these chunks are sent.
const STEP_CHUNKS: usize = 32;
/// Approximate memory use of a snapshot while it is being sent.
const MEMORY_BYTES: usize = 5 << 20;

/// The messages of one snapshot.
pub(super) type SnapshotMessages = BoxStream<'static, Result<SnapshotResponse, Status>>;

/// Starts a snapshot of the current state.
pub(super) async fn start(
    caller: &Caller,
    blocking: &BlockingPool,
    version: String,
    mut leader_watch: LeaderWatch,
) -> Result<SnapshotMessages, Status> {
    let reservation = caller.call.connection_budget.wait_for(Use::Response, MEMORY_BYTES).await?;
    let timer = caller.app.metrics.disk_backend_snapshot_duration.start_timer();
    let reader = caller.app.reader.clone();
    let revision = caller.app.reader.revision();
    let file = blocking.run(move || SnapshotFile::of(&reader)).await?.map_err(failure)?;
    tracing::info!("total-bytes" = file.total_bytes, "sending database snapshot to client");
    let mut notes = caller.call.notes();
    notes.response = Some(reservation);
    notes.pinned = Some(revision);
    let mut lost = Box::pin(async move {
        let _timer = timer;
        leader_watch.lost().await;
    });
    let mut messages = messages(file.chunks, file.total_bytes, version, blocking.clone());
    let start = std::time::Instant::now();
    // tonic ends the stream at its first error.
    Ok(Box::pin(stream::poll_fn(move |context| match lost.as_mut().poll(context).is_ready() {
        true => Some(Err(Error::NoLeader.into())).into(),
        false => messages.poll_next_unpin(context).map(|message| {
            if message.is_none() {
                let took = start.elapsed();
                tracing::info!(?took, "successfully sent database snapshot to client");
            }
            message
        }),
    })))
}

fn failure(error: impl ToString) -> Status {
    let error = error.to_string();
    tracing::error!(error, "a snapshot could not be read");
    Status::unknown(error)
}

/// Cuts the parts of a file into the blobs of the messages.
struct Blobs {
    parts: Box<dyn Iterator<Item = io::Result<Bytes>> + Send>,
    /// The bytes of the current part of the file that are not in a blob yet.
    pending: Bytes,
}

impl Blobs {
    /// Reads the blobs in steps on the blocking pool.
    fn read(self, blocking: BlockingPool) -> BoxStream<'static, Result<Bytes, Status>> {
        let step = move |mut blobs: Self| {
            let blocking = blocking.clone();
            let read = move || {
                let next = std::iter::repeat_with(|| blobs.next_blob().map_err(failure));
                let step = next.take_while(|blob| !blob.as_ref().is_ok_and(Bytes::is_empty));
                (Vec::from_iter(step.take(STEP_CHUNKS)), blobs)
            };
            Job::spawn(async move { blocking.run(read).await })
        };
        let steps = stream::try_unfold((step(self), step), |(read, step)| async move {
            let (read, blobs) = read.await??;
            Ok::<_, Status>((!read.is_empty()).then(|| (stream::iter(read), (step(blobs), step))))
        });
        steps.try_flatten().boxed()
    }

    /// The bytes of the next chunk, which are empty at the end. Only a chunk that spans parts is copied.
    fn next_blob(&mut self) -> io::Result<Bytes> {
        if self.pending.len() >= CHUNK_BYTES {
            return Ok(self.pending.split_to(CHUNK_BYTES));
        }
        let mut blob = BytesMut::from(&std::mem::take(&mut self.pending)[..]);
        while blob.len() < CHUNK_BYTES
            && let Some(part) = self.parts.next()
        {
            self.pending = part?;
            let len = self.pending.len().min(CHUNK_BYTES - blob.len());
            blob.extend_from_slice(&self.pending.split_to(len));
        }
        Ok(blob.freeze())
    }
}

/// Returns the messages for a file of `total_bytes` that consists of `parts`. A blob is hashed when it
/// is sent, so that hashing overlaps with the reading of the next step.
fn messages(
    parts: impl Iterator<Item = io::Result<Bytes>> + Send + 'static,
    total_bytes: u64,
    version: String,
    blocking: BlockingPool,
) -> SnapshotMessages {
    let blobs = Blobs { parts: Box::new(parts.fuse()), pending: Bytes::new() }.read(blocking);
    let first = Some((blobs, Context::new(&SHA256), total_bytes));
    let hashed = stream::try_unfold(first, |state| async move {
        let Some((mut blobs, mut digest, left)) = state else { return Ok(None) };
        let Some(blob) = blobs.try_next().await? else {
            if left > 0 {
                return Err(failure("snapshot is shorter than announced"));
            }
            return Ok(Some(((Bytes::copy_from_slice(digest.finish().as_ref()), 0), None)));
        };
        let left = left.checked_sub(blob.len() as u64);
        let left = left.ok_or_else(|| failure("snapshot is longer than announced"))?;
        digest.update(&blob);
        // Hashing takes time, so the other tasks of this thread must get their turn.
        tokio::task::consume_budget().await;
        Ok(Some(((blob, left), Some((blobs, digest, left)))))
    });
    let response = move |(blob, remaining_bytes)| SnapshotResponse {
        header: None,
        remaining_bytes,
        blob,
        version: version.clone(),
    };
    hashed.map_ok(response).boxed()
}

#[cfg(test)]
mod tests {
    use kelson_api::Message;
    use sha2::{Digest, Sha256};

    use super::*;

    async fn collect(
        total: u64,
        parts: Vec<io::Result<Bytes>>,
    ) -> Vec<Result<SnapshotResponse, Status>> {
        messages(parts.into_iter(), total, "3.7.0".to_owned(), BlockingPool::new()).collect().await
    }

    #[tokio::test]
    async fn chunks_have_a_fixed_size_and_a_digest_ends_them() {
        let data: Vec<u8> = (0..100_000_u32).map(|n| (n % 251) as u8).collect();
        let parts = data.chunks(7_000).map(|part| Ok(Bytes::copy_from_slice(part))).collect();
        let messages = collect(100_000, parts).await;
        let messages: Vec<SnapshotResponse> =
            messages.into_iter().collect::<Result<_, _>>().expect("no error");
        let sizes: Vec<usize> = messages.iter().map(|m| m.blob.len()).collect();
        assert_eq!(sizes, [32_256, 32_256, 32_256, 3_232, 32]);
        assert!(messages.iter().all(|m| m.encoded_len() <= 32 << 10));
        let left: Vec<u64> = messages.iter().map(|m| m.remaining_bytes).collect();
        assert_eq!(left, [67_744, 35_488, 3_232, 0, 0]);
        assert!(messages.iter().all(|m| m.version == "3.7.0" && m.header.is_none()));
        let sent: Vec<u8> = messages[..4].iter().flat_map(|m| m.blob.to_vec()).collect();
        assert_eq!(sent, data);
        assert_eq!(messages[4].blob[..], Sha256::digest(&data)[..]);
    }

    #[tokio::test]
    async fn a_broken_snapshot_ends_without_a_digest() {
        let half = || Ok(Bytes::from(vec![1; CHUNK_BYTES]));
        let failed = collect(65_536, vec![half(), Err(io::Error::other("torn"))]).await;
        assert!(failed[0].is_ok() && failed[1].is_err() && failed.len() == 2);
        let short = collect(65_536, vec![half()]).await;
        assert!(short[0].is_ok() && short[1].is_err() && short.len() == 2);
        let long = collect(10, vec![half()]).await;
        assert!(long[0].is_err() && long.len() == 1);
    }

    /// If reading panics, the stream must end with an error, so that the client does not mistake
    /// the incomplete snapshot for a complete one.
    #[tokio::test]
    async fn a_panic_is_no_end() {
        let parts = std::iter::from_fn(|| panic!("on purpose"));
        let mut chunks = messages(parts, 0, String::new(), BlockingPool::new());
        let status = chunks.next().await.expect("an answer").expect_err("an error");
        assert_eq!(status.code(), tonic::Code::Internal);
        assert!(chunks.next().await.is_none());
    }
}
