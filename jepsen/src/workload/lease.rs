//! Lease workload: clients grant leases, attach keys, renew the leases for a while, and then revoke
//! them or let them expire. They also move keys between leases and use expired leases, which the
//! member must refuse.

use super::{Board, Draw, Script};
use crate::call::{Range, Txn, TxnOp};
use crate::history::{Call, Op, Outcome};

/// Prefix of the keys that clients attach to leases.
const LEASED: &str = "k/lease/";
const KEYS: u64 = 24;

#[derive(Default)]
pub(super) struct Leases {
    /// The lease in use.
    lease: Option<i64>,
    /// A lease that was left to expire.
    left: Option<i64>,
}

impl Script for Leases {
    fn draw(&mut self, draw: &mut Draw<'_>) -> Call {
        let key = format!("{LEASED}{:02}", draw.rng.below(KEYS));
        if draw.rng.chance(0.3) {
            return match draw.rng.below(3) {
                0 => Call::Get { key, serializable: false },
                1 => Call::Range(Range::prefix(LEASED)),
                _ => Call::Delete { key },
            };
        }
        let Some(lease) = self.lease else {
            return Call::Grant { ttl: 2 + draw.rng.below(3) as i64 };
        };
        match draw.rng.below(100) {
            0..45 => self.attach(draw, &key, lease),
            45..85 => Call::KeepAlive { lease },
            85..92 => Call::TimeToLive { lease },
            92..95 => Call::Revoke { lease },
            _ => {
                // The client stops renewing this lease, so it must expire.
                self.left = self.lease.take();
                Call::Grant { ttl: 2 + draw.rng.below(3) as i64 }
            }
        }
    }

    fn learn(&mut self, op: &Op, _: &mut Board) {
        match (&op.call, op.outcome) {
            (Call::Grant { .. }, Outcome::Ok) => self.lease = Some(op.detail.lease),
            // Without an answer, the client does not know the id of the new lease, or whether the
            // old one still exists.
            (Call::Grant { .. } | Call::Revoke { .. }, _) => self.lease = None,
            (Call::KeepAlive { lease }, Outcome::Ok) if !op.succeeded => self.forget(*lease),
            (Call::Txn(txn), Outcome::Fail) => {
                txn.puts().into_iter().for_each(|(_, _, lease)| self.forget(lease));
            }
            _ => {}
        }
    }
}

impl Leases {
    /// Puts one or two keys with the lease, or sometimes with one that may have expired.
    fn attach(&self, draw: &mut Draw<'_>, key: &str, lease: i64) -> Call {
        let lease = self.left.filter(|_| draw.rng.chance(0.1)).unwrap_or(lease);
        let put = |key: &str, value: String| TxnOp::Put { key: key.to_owned(), value, lease };
        let mut success = vec![put(key, draw.value.clone())];
        let other = format!("{LEASED}{:02}", draw.rng.below(KEYS));
        if other != key && draw.rng.chance(0.5) {
            success.push(put(&other, format!("{}.b", draw.value)));
        }
        Call::Txn(Txn { success, ..Default::default() })
    }

    fn forget(&mut self, lease: i64) {
        self.lease = self.lease.filter(|own| *own != lease);
        self.left = self.left.filter(|own| *own != lease);
    }
}
