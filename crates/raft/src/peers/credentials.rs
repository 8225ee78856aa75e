//! What a member says about itself and about the receiver, in the metadata of each call.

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
/// Id of the receiver's data directory, as the sender knows it.
pub(super) const KNOWN_STORAGE: &str = "kelson-known";
/// The sender knows that the receiver has served, but not with which directory. The value is `both` if
/// the sender has served, too.
pub(super) const SERVED: &str = "kelson-served";
/// The sender has served, and knows nothing of the receiver.
pub(super) const SERVED_ALONE: &str = "kelson-served-alone";
/// The last entry that a sender without a leader has applied, as `TERM.INDEX`.
pub(super) const APPLIED: &str = "kelson-applied";
/// The sender's incarnation, if it knows it.
pub(super) const INCARNATION: &str = "kelson-incarnation";
/// The sender's peer URLs lead to a proxy, so a refused connection does not show that it has ended.
pub(crate) const PROXIED: &str = "kelson-proxied";
/// The epoch that the sender's log belongs to. Older versions do not tell it.
pub(super) const EPOCH: &str = "kelson-history";

/// After this time without a leader, a member tells the others what it has applied.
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
        // Its own row first: once that is applied, so are all that were published before it.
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
    // In this order, because a snapshot may be installed meanwhile.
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
