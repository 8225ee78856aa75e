//! The metadata of each RPC between members, which describes the sender and the sender's record of
//! the receiver.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use kelson_storage::{Identity, LogId, Reader};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::admission::Incarnation;
use crate::core::progress::Progress;

/// Metadata keys of the calls between members. Ids are lower-case hex.
pub(super) const CLUSTER: &str = "kelson-cluster";
pub(crate) const SENDER: &str = "kelson-from";
pub(super) const RECEIVER: &str = "kelson-to";
/// Id of the sender's data directory, in requests and replies.
pub(super) const STORAGE: &str = "kelson-storage";
/// The id of the receiver's data directory, as recorded in the sender's state.
pub(super) const KNOWN_STORAGE: &str = "kelson-known";
/// Present if the sender's state shows that the receiver has served clients, but not with which
/// data directory. The value is `both` if the sender has served clients too.
pub(super) const SERVED: &str = "kelson-served";
/// Present if the sender has served clients and has no record of the receiver.
pub(super) const SERVED_ALONE: &str = "kelson-served-alone";
/// The last entry that a sender without a leader has applied, as `TERM.INDEX`.
pub(super) const APPLIED: &str = "kelson-applied";
/// The incarnation of the sender's cluster, if known: the revision at which the cluster was
/// restored, or a fixed value if it was bootstrapped.
pub(super) const INCARNATION: &str = "kelson-incarnation";
/// Present if the sender's peer URLs lead to a proxy, so that a refused connection does not prove
/// that the sender has crashed.
pub(crate) const PROXIED: &str = "kelson-proxied";
/// The epoch of the sender's log: a range of terms that begins with a restore or recovery. Older
/// versions do not send this key.
pub(super) const EPOCH: &str = "kelson-history";

/// After this time without a leader, a member includes its last applied entry in its RPCs.
const LEADERLESS: Duration = Duration::from_millis(500);

/// The part of the credentials that may change between two calls.
#[derive(PartialEq)]
pub(crate) struct Claims {
    epoch: u64,
    is_proxied: bool,
    has_served: bool,
    receiver_has_served: bool,
    receiver_directory: Option<Bytes>,
    applied: Option<LogId>,
    incarnation: Option<Incarnation>,
}

/// The metadata that this member adds to each call to one other member: its own identity, and the
/// id of the other member's data directory, if known.
#[derive(Clone)]
pub struct Credentials {
    values: [(&'static str, MetadataValue<Ascii>); 4],
    from: u64,
    to: u64,
    began_empty: bool,
    reader: Reader,
    progress: Arc<Progress>,
}

impl Credentials {
    pub(crate) fn new(
        from: Identity,
        storage_uuid: [u8; 16],
        to: u64,
        reader: Reader,
        progress: Arc<Progress>,
    ) -> Credentials {
        Credentials {
            values: [
                (CLUSTER, ascii(&format!("{:x}", from.cluster_id))),
                (SENDER, ascii(&format!("{:x}", from.member_id))),
                (RECEIVER, ascii(&format!("{to:x}"))),
                (STORAGE, ascii(&hex(&storage_uuid))),
            ],
            from: from.member_id,
            to,
            began_empty: false,
            reader,
            progress,
        }
    }

    pub(super) fn with_began_empty(self, began_empty: bool) -> Self {
        Self { began_empty, ..self }
    }

    pub(crate) fn claims(&self) -> Claims {
        // Read the sender's own row first: once that row is applied, so are all rows that were
        // published before it.
        let has_served = self.reader.has_served(self.from);
        let receiver_has_served = self.reader.has_served(self.to);
        Claims {
            epoch: self.progress.epoch(),
            is_proxied: self.progress.is_proxied.load(Relaxed),
            has_served,
            receiver_has_served,
            receiver_directory: self.reader.storage_uuid(self.to),
            applied: (!self.progress.has_leader_within(LEADERLESS)).then(|| self.reader.applied()),
            incarnation: incarnation_of(&self.reader, self.began_empty),
        }
    }
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let claims = self.claims();
        let metadata = request.metadata_mut();
        for (name, value) in &self.values {
            metadata.insert(*name, value.clone());
        }
        metadata.insert(EPOCH, ascii(&format!("{:x}", claims.epoch)));
        if claims.is_proxied {
            metadata.insert(PROXIED, 1.into());
        }
        if let Some(known) = claims.receiver_directory {
            metadata.insert(KNOWN_STORAGE, ascii(&hex(&known)));
        } else if claims.receiver_has_served {
            metadata.insert(SERVED, ascii(if claims.has_served { "both" } else { "receiver" }));
        } else if claims.has_served {
            metadata.insert(SERVED_ALONE, 1.into());
        }
        if let Some(LogId { term, index }) = claims.applied {
            metadata.insert(APPLIED, ascii(&format!("{term}.{index}")));
        }
        if let Some(incarnation) = claims.incarnation {
            metadata.insert(INCARNATION, incarnation.0.into());
        }
        Ok(request)
    }
}

pub(super) fn incarnation_of(reader: &Reader, began_empty: bool) -> Option<Incarnation> {
    // Read the voters first, then whether the state is imported, and the restore revision last,
    // because a snapshot may be installed between these reads.
    let is_founded = began_empty && !reader.voters().is_empty() && !reader.is_imported();
    reader.restored_at().map(Incarnation).or(is_founded.then_some(Incarnation::FOUNDED))
}

pub(super) fn ascii(text: &str) -> MetadataValue<Ascii> {
    text.parse().expect("hex digits are ASCII")
}

pub(super) fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}
