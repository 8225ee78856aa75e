//! Watch workload: clients put, delete and recreate keys in three groups. Some revisions have many
//! events, and a few are so large that the member must split the response if the watcher asked for
//! fragments. `sidewatch.rs` starts the watchers.

use kelson_random::Rng;

use super::{Board, Draw, Script};
use crate::call::{Range, Txn, TxnOp};
use crate::history::{Call, Op};
use crate::wire::long_value;

pub(crate) const PREFIX: &str = "k/watch/";
const GROUPS: u64 = 3;
const KEYS: u64 = 4;
/// With their previous values, these puts make 1.6 MB of events in one revision. That is more than
/// a member sends in one response with the flags from `Workload::flags`.
const LARGE: u64 = 20;
const LARGE_VALUE: usize = 40_000;

pub(super) struct Watch;

pub(crate) fn key(rng: &mut Rng) -> String {
    format!("{PREFIX}{}/{}", rng.below(GROUPS), rng.below(KEYS))
}

/// All keys, one group, or the large keys.
pub(crate) fn group(rng: &mut Rng) -> Range {
    match rng.below(5) {
        0 | 1 => Range::prefix(PREFIX),
        2 => Range::prefix(&format!("{PREFIX}large/")),
        _ => Range::prefix(&format!("{PREFIX}{}/", rng.below(GROUPS))),
    }
}

impl Script for Watch {
    fn draw(&mut self, draw: &mut Draw<'_>) -> Call {
        let [key, other] = [(); 2].map(|()| key(draw.rng));
        let value = draw.value.clone();
        match draw.rng.below(1000) {
            0..350 => Call::Put { key, value },
            350..450 if key != other => {
                let second = format!("{value}.b");
                Call::PutTwo { first: (key, value), second: (other, second) }
            }
            450..650 => Call::Delete { key },
            650..652 => large(&value),
            652..700 => clear(draw, &value),
            _ => Call::Get { key, serializable: draw.rng.chance(0.3) },
        }
    }

    fn learn(&mut self, op: &Op, board: &mut Board) {
        board.note(op);
    }
}

fn large(value: &str) -> Call {
    let put = |number| {
        let value = long_value(&format!("{value}.{number}"), LARGE_VALUE);
        TxnOp::put(&format!("{PREFIX}large/{number:02}"), &value)
    };
    Call::Txn(Txn { success: (0..LARGE).map(put).collect(), ..Default::default() })
}

/// Deletes a whole group in one revision. The put identifies the transaction in the log.
fn clear(draw: &mut Draw<'_>, value: &str) -> Call {
    let group = Range::prefix(&format!("{PREFIX}{}/", draw.rng.below(GROUPS)));
    let success = vec![
        TxnOp::Delete { key: group.key, end: group.end },
        TxnOp::put(&format!("{PREFIX}cleared"), value),
    ];
    Call::Txn(Txn { success, ..Default::default() })
}
