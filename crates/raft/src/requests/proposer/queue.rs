//! The commands that wait for a log entry. While the next round of replication can carry all of
//! them, they keep their order of arrival, which is the cheapest order. Only a longer backlog goes
//! through the fair queue.

use std::collections::VecDeque;

use kelson_api::command::Command;

use crate::fair::{FairQueue, Flow, Held};

/// Maximum number of commands in one entry.
pub(super) const BATCH_COMMANDS: usize = 256;
/// Maximum bytes of commands in one entry. A single larger command gets its own entry.
pub(super) const BATCH_BYTES: usize = 256 * 1024;
/// Maximum number of entries in flight. More would make batches smaller without adding throughput.
pub(super) const ENTRIES_IN_FLIGHT: usize = 4;
/// The cost of a command in addition to its size. Small commands then fill an entry at the same
/// total cost as large ones. Unit: bytes.
pub(super) const COMMAND_COST: usize = BATCH_BYTES / BATCH_COMMANDS;
/// The total cost that one round of replication carries.
const ROUND_COST: usize = ENTRIES_IN_FLIGHT * BATCH_BYTES;

pub(super) struct QueuedCommand {
    pub(super) command: Command,
    /// The size of the encoded command.
    pub(super) bytes: usize,
    /// The estimated time to apply the command, from `Reader::apply_cost`. It is expressed in
    /// bytes, and counts toward the size of a batch.
    pub(super) apply_cost: usize,
}

impl QueuedCommand {
    fn size(&self) -> usize {
        self.bytes + self.apply_cost
    }

    /// The part of a round that the command takes, by its size or by the limit on the number of
    /// commands.
    fn round_cost(&self) -> usize {
        self.size().max(COMMAND_COST)
    }
}

#[derive(Default)]
pub(super) struct CommandQueue {
    /// The commands of the next round, and their total [`QueuedCommand::round_cost`].
    next_round: VecDeque<QueuedCommand>,
    next_round_cost: usize,
    /// The later commands. They are boxed, because each insertion and removal moves its neighbors.
    backlog: FairQueue<Box<QueuedCommand>>,
}

impl CommandQueue {
    pub(super) fn push(&mut self, flow: Flow, queued: QueuedCommand) {
        if self.backlog.count() == 0 && self.next_round_cost + queued.round_cost() <= ROUND_COST {
            self.next_round_cost += queued.round_cost();
            self.next_round.push_back(queued);
        } else {
            self.backlog.push(flow, COMMAND_COST + queued.size(), Box::new(queued));
        }
    }

    /// Puts a command before all others.
    pub(super) fn push_front(&mut self, queued: QueuedCommand) {
        self.next_round_cost += queued.round_cost();
        self.next_round.push_front(queued);
    }

    pub(super) fn count(&self) -> usize {
        self.next_round.len() + self.backlog.count()
    }

    /// The cost of the commands of a connection, and of its client, that wait for later rounds.
    pub(super) fn backlog(&self, flow: Flow) -> Held {
        self.backlog.backlog(flow)
    }

    /// See [`Proposer::is_backlogged`](super::Proposer::is_backlogged).
    pub(super) fn is_backlogged(&self, flow: Flow, bytes: usize) -> bool {
        self.backlog(flow).client > ROUND_COST && self.backlog.is_heavy(flow, COMMAND_COST + bytes)
    }

    /// Takes the commands for one entry.
    pub(super) fn take_batch(&mut self) -> Vec<QueuedCommand> {
        let mut count = 0;
        let mut size = 0;
        let mut fits = |queued: &QueuedCommand| {
            count += 1;
            size += queued.size();
            count == 1 || count <= BATCH_COMMANDS && size <= BATCH_BYTES
        };
        let first = self.next_round.iter().take_while(|queued| fits(queued)).count();
        let mut batch = Vec::from_iter(self.next_round.drain(..first));
        self.next_round_cost -= batch.iter().map(QueuedCommand::round_cost).sum::<usize>();
        let mut later = Vec::new();
        while self.next_round.is_empty() {
            let Some((ticket, flow, _)) = self.backlog.iter().next().filter(|it| fits(it.2)) else {
                break;
            };
            later.extend(self.backlog.take(ticket).map(|queued| (flow.connection, queued)));
        }
        // The fair queue alternates between connections. If the results were delivered in that
        // order, each connection would wake up and write to its socket many times per entry.
        later.sort_by_key(|(connection, _)| *connection);
        batch.extend(later.into_iter().map(|(_, queued)| *queued));
        batch
    }
}
