//! Register workload: puts, reads and compares of single keys. No operation spans keys, and few
//! clients use a key at the same time, so that the linearizability check can decide every key.

use super::{Board, Draw, Script};
use crate::call::PREFIX;
use crate::history::{Call, Op};

pub(super) struct Register {
    pub(super) keys: u64,
}

impl Script for Register {
    fn draw(&mut self, draw: &mut Draw<'_>) -> Call {
        let Draw { rng, board, value } = draw;
        let key = format!("{PREFIX}register/{}", rng.below(self.keys));
        let value = value.clone();
        match rng.below(100) {
            0..25 => Call::Put { key, value },
            25..55 => {
                let expect = board.modified(&key);
                Call::Cas { key, expect, value }
            }
            _ => Call::Get { key, serializable: false },
        }
    }

    fn learn(&mut self, op: &Op, board: &mut Board) {
        board.note(op);
    }
}
