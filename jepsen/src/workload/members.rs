//! Membership workload: one client adds learners that never start, tries to promote them, which the
//! cluster must refuse, and removes them. The other clients write keys and list the members.

use super::{Board, Draw, Script};
use crate::call::PREFIX;
use crate::history::{Call, Op, Outcome};

/// A slot in the network that never has a member.
const NOBODY: usize = 99;

pub(super) struct Members {
    pub(super) keys: u64,
    /// Only one client changes the membership, because a cluster accepts few learners at a time.
    pub(super) admin: bool,
    /// The id of the learner that this client added.
    pub(super) learner: Option<u64>,
}

impl Script for Members {
    fn draw(&mut self, draw: &mut Draw<'_>) -> Call {
        let key = format!("{PREFIX}members/{}", draw.rng.below(self.keys));
        match draw.rng.below(100) {
            0..15 if self.admin => match self.learner {
                None => Call::MemberAdd { url: url(draw) },
                Some(id) if draw.rng.chance(0.3) => Call::MemberPromote { id },
                Some(id) => Call::MemberRemove { id },
            },
            0..40 => Call::Put { key, value: draw.value.clone() },
            40..60 => Call::Get { key, serializable: false },
            _ => Call::Members,
        }
    }

    fn learn(&mut self, op: &Op, board: &mut Board) {
        board.note(op);
        match (&op.call, op.outcome) {
            (Call::MemberAdd { .. }, Outcome::Ok) => self.learner = Some(op.detail.id),
            (Call::MemberRemove { .. }, Outcome::Ok | Outcome::Fail) => self.learner = None,
            // If the outcome of an addition or removal was unknown, the member list shows whether
            // the learner exists. Learners with other addresses belong to a fault.
            (Call::Members, Outcome::Ok) if self.admin => {
                let own = format!("http://{}:", kelson_fabric::address(NOBODY));
                let members = &mut op.detail.members.iter();
                let learner = members.find(|row| row.learner && row.url.starts_with(&own));
                self.learner = learner.map(|member| member.id);
            }
            _ => {}
        }
    }
}

/// A peer URL on which no process listens. Each attempt uses a different port.
fn url(draw: &mut Draw<'_>) -> String {
    draw.board.learners += 1;
    let number = draw.board.learners;
    format!("http://{}:{}", kelson_fabric::address(NOBODY), 1024 + number % 60_000)
}
