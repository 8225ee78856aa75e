//! The access patterns of kube-apiserver: creates, updates and deletes objects if their mod
//! revision is unchanged, lists them page by page at a fixed revision, and coordinates compaction
//! through a key. `cache.rs` contains the watch caches.

use super::{Board, Draw, Script};
use crate::call::{Compare, Is, Operand, Range, Txn, TxnOp};
use crate::history::{Call, Op, Outcome, Row};

/// Prefix of the objects.
pub(crate) const REGISTRY: &str = "k/registry/pods/";
const NAMESPACES: u64 = 3;
const NAMES: u64 = 8;
const COMPACT: &str = "k/compact_rev_key";
/// Number of objects per page.
pub(crate) const PAGE: i64 = 5;

#[derive(Default)]
pub(super) struct Kube {
    /// The object to update or delete next, as last read.
    object: Option<Row>,
    page: Option<Range>,
    rounds: Rounds,
}

/// The state of a client's compactor between two rounds.
#[derive(Default)]
struct Rounds {
    /// Expected version of the compaction key in the next round.
    version: i64,
    /// Store revision at the last round. The next round compacts to it.
    revision: i64,
    /// The compactor won this round and must compact to this revision.
    due: Option<i64>,
}

impl Script for Kube {
    fn draw(&mut self, draw: &mut Draw<'_>) -> Call {
        if let Some(revision) = self.rounds.due.take().filter(|revision| *revision > 0) {
            // Do not compact events that no watcher has received.
            return Call::Compact { revision: revision.min(draw.board.watched.max(1)) };
        }
        if let Some(page) = self.page.take() {
            return Call::Range(page);
        }
        if let Some(row) = self.object.take() {
            return if draw.rng.chance(0.75) {
                guarded(&row.key, row.modified, TxnOp::put(&row.key, &draw.value))
            } else {
                guarded(&row.key, row.modified, TxnOp::delete(&row.key))
            };
        }
        let space = draw.rng.below(NAMESPACES);
        let name = draw.rng.below(NAMES);
        let key = format!("{REGISTRY}{space}/{name}");
        match draw.rng.below(100) {
            0..30 => Call::Txn(Txn {
                compare: vec![Compare::one(&key, Is::Equal, Operand::Mod(0))],
                success: vec![TxnOp::put(&key, &draw.value)],
                failure: Vec::new(),
            }),
            30..70 => Call::Range(Range { limit: 1, ..Range::one(&key) }),
            // The read for a consistent list, after which the caches get a progress notification.
            70..80 => Call::Range(Range::one(REGISTRY.trim_end_matches('/'))),
            80..92 => Call::Range(Range { limit: PAGE, ..Range::prefix(REGISTRY) }),
            92..97 => Call::Range(Range { count_only: true, ..Range::prefix(REGISTRY) }),
            97 => self.rounds.next(draw),
            _ => {
                let space = format!("{REGISTRY}{space}/");
                Call::Range(Range { limit: PAGE, ..Range::prefix(&space) })
            }
        }
    }

    fn learn(&mut self, op: &Op, board: &mut Board) {
        board.note(op);
        if op.outcome != Outcome::Ok {
            return;
        }
        match &op.call {
            Call::Compact { revision } => board.compacted = board.compacted.max(*revision),
            Call::Txn(txn) if txn.compare.iter().any(|compare| compare.key == COMPACT) => {
                self.rounds.learn(op);
            }
            // Another client changed the object first. Try again with the value from the answer.
            Call::Txn(_) if !op.succeeded => self.object = op.shown().first().copied().cloned(),
            Call::Range(asked) if asked.end.is_empty() => self.object = op.rows.first().cloned(),
            Call::Range(asked) => self.page = next_page(asked, op),
            _ => {}
        }
    }
}

/// Runs `step` if the object is unchanged, else reads the object.
fn guarded(key: &str, modified: i64, step: TxnOp) -> Call {
    Call::Txn(Txn {
        compare: vec![Compare::one(key, Is::Equal, Operand::Mod(modified))],
        success: vec![step],
        failure: vec![TxnOp::get(key)],
    })
}

/// The request for the next page, if the count in the answer shows that keys are missing.
pub(crate) fn next_page(asked: &Range, op: &Op) -> Option<Range> {
    let last = op.rows.last().filter(|_| op.detail.count > op.rows.len() as i64)?;
    let revision = if asked.revision > 0 { asked.revision } else { op.revision };
    Some(Range { key: format!("{}\0", last.key), revision, ..asked.clone() })
}

impl Rounds {
    fn next(&self, draw: &Draw<'_>) -> Call {
        let value = format!("{} {}", self.revision, draw.value);
        Call::Txn(Txn {
            compare: vec![Compare::one(COMPACT, Is::Equal, Operand::Version(self.version))],
            success: vec![TxnOp::put(COMPACT, &value)],
            failure: vec![TxnOp::get(COMPACT)],
        })
    }

    fn learn(&mut self, op: &Op) {
        if op.succeeded {
            self.due = Some(self.revision);
            self.version += 1;
        } else if let Some(row) = op.shown().first() {
            self.version = row.version;
        }
        self.revision = op.revision;
    }
}
