//! Set workload: clients add unique elements to one value by compare and put, and read it back. No
//! acknowledged element may be missing. When a set is full, the clients start a new one, so that
//! values stay short.

use super::{Board, Draw, Script};
use crate::history::{Call, Op, Outcome, Row};

/// Prefix of the keys that hold sets.
pub(crate) const SETS: &str = "k/set/";
/// Number of elements after which the clients start a new set.
const FULL: usize = 100;

#[derive(Default)]
pub(super) struct Set {
    /// The key and last known value of the set.
    seen: Option<(String, Option<Row>)>,
}

impl Script for Set {
    fn draw(&mut self, draw: &mut Draw<'_>) -> Call {
        let key = format!("{SETS}{}", draw.board.set);
        let known = self.seen.take().filter(|(seen, _)| *seen == key);
        match known {
            Some((key, row)) if draw.rng.chance(0.8) => {
                let expect = row.as_ref().map_or(0, |row| row.modified);
                let value = match row {
                    Some(row) => format!("{} {}", row.value, draw.value),
                    None => draw.value.clone(),
                };
                Call::Cas { key, expect, value }
            }
            _ => Call::Get { key, serializable: false },
        }
    }

    fn learn(&mut self, op: &Op, board: &mut Board) {
        if op.outcome != Outcome::Ok || op.wrote() {
            return;
        }
        let (Call::Get { key, .. } | Call::Cas { key, .. }) = &op.call else { return };
        let row = op.rows.first().cloned();
        let full = row.as_ref().is_some_and(|row| row.value.split(' ').count() >= FULL);
        if full && *key == format!("{SETS}{}", board.set) {
            board.set += 1;
        }
        self.seen = Some((key.clone(), row));
    }
}
