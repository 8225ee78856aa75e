//! Lock workload: a lock built from a lease and a key. Writes that compare the lock's create
//! revision (a fencing token) must never overlap with those of another holder. Writes without the
//! fence can overlap when a holder was asleep; those are counted but not checked.

use super::{Board, Draw, Script};
use crate::call::{Compare, Is, Operand, Txn, TxnOp};
use crate::history::{Call, Op, Outcome};

pub(crate) const LOCK: &str = "k/lock";
/// A value is the fence, a space and a unique suffix.
pub(crate) const FENCED: &str = "k/fenced";
pub(crate) const PLAIN: &str = "k/plain";
/// TTL of the lock's lease. It is short, so that a sleeping holder loses the lock during the run.
/// Unit: seconds.
const TTL: i64 = 2;

#[derive(Default)]
pub(super) struct Lock {
    lease: Option<i64>,
    /// Create revision of the lock key when this client acquired the lock.
    fence: Option<i64>,
    /// Number of calls for which the holder still sleeps. A sleeping holder does not renew its
    /// lease.
    asleep: u64,
    woke: bool,
}

/// The fence in the value of a write.
pub(crate) fn fence(value: &str) -> Option<i64> {
    value.split(' ').next()?.parse().ok()
}

impl Script for Lock {
    fn draw(&mut self, draw: &mut Draw<'_>) -> Call {
        if self.asleep > 0 {
            self.asleep -= 1;
            self.woke = self.asleep == 0;
            return Call::Get { key: FENCED.into(), serializable: false };
        }
        let Some(lease) = self.lease else { return Call::Grant { ttl: TTL } };
        let Some(fence) = self.fence else { return self.acquire(draw, lease) };
        if std::mem::take(&mut self.woke) {
            // The write that the holder was about to make when it fell asleep.
            return Call::Put { key: PLAIN.into(), value: format!("{fence} {}", draw.value) };
        }
        let mine = Compare::one(LOCK, Is::Equal, Operand::Create(fence));
        match draw.rng.below(100) {
            0..45 => Call::Txn(Txn {
                compare: vec![mine],
                success: vec![TxnOp::put(FENCED, &format!("{fence} {}", draw.value))],
                failure: vec![TxnOp::get(LOCK)],
            }),
            45..65 => Call::Put { key: PLAIN.into(), value: format!("{fence} {}", draw.value) },
            65..90 => Call::KeepAlive { lease },
            90..95 => Call::Txn(Txn {
                compare: vec![mine],
                success: vec![TxnOp::delete(LOCK)],
                failure: vec![TxnOp::get(LOCK)],
            }),
            95..98 => Call::Revoke { lease },
            _ => {
                // The usual rate is 30 calls a second, so the holder sleeps longer than the TTL.
                self.asleep = 90;
                Call::Get { key: LOCK.into(), serializable: false }
            }
        }
    }

    fn learn(&mut self, op: &Op, _: &mut Board) {
        match &op.call {
            Call::Grant { .. } if op.outcome == Outcome::Ok => self.lease = Some(op.detail.lease),
            Call::Revoke { .. } => *self = Self::default(),
            Call::KeepAlive { .. } if op.outcome == Outcome::Ok && !op.succeeded => {
                // The lease has expired. The client learns from its next fenced write that the lock
                // is lost.
                self.lease = None;
            }
            Call::Txn(txn) if txn.puts().iter().any(|(key, ..)| *key == LOCK) => {
                self.fence = op.wrote().then_some(op.revision);
                if op.outcome != Outcome::Ok {
                    self.lease = None;
                }
            }
            Call::Txn(txn) => {
                let released = op.succeeded && !txn.deletes().is_empty();
                if released || op.outcome != Outcome::Ok || !op.succeeded {
                    self.fence = None;
                }
            }
            _ => {}
        }
    }
}

impl Lock {
    fn acquire(&self, draw: &mut Draw<'_>, lease: i64) -> Call {
        if draw.rng.chance(0.3) {
            return Call::KeepAlive { lease };
        }
        let put = TxnOp::Put { key: LOCK.into(), value: draw.value.clone(), lease };
        Call::Txn(Txn {
            compare: vec![Compare::one(LOCK, Is::Equal, Operand::Create(0))],
            success: vec![put],
            failure: vec![TxnOp::get(LOCK)],
        })
    }
}
