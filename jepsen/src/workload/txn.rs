//! Transaction workload: transfers between accounts, whose total must never change, and random
//! transactions with range deletes and nested transactions.

use super::{Board, Draw, Script};
use crate::call::{Compare, Is, Operand, Range, Txn, TxnOp};
use crate::history::{Call, Op, Outcome, Row};

/// Prefix of the accounts. A value is the balance, a space and a unique suffix.
pub(crate) const BANK: &str = "k/bank/";
pub(crate) const ACCOUNTS: u64 = 6;
/// Initial balance of each account.
pub(crate) const START: i64 = 100;

const PREFIX: &str = "k/txn/";
const KEYS: u64 = 8;

#[derive(Default)]
pub(super) struct Txns {
    /// The accounts as last read.
    accounts: Vec<Row>,
}

/// The balance in the value of an account.
pub(crate) fn balance(value: &str) -> Option<i64> {
    value.split(' ').next()?.parse().ok()
}

fn account(number: u64) -> String {
    format!("{BANK}{number}")
}

fn key(number: u64) -> String {
    format!("{PREFIX}{number}")
}

impl Script for Txns {
    fn draw(&mut self, draw: &mut Draw<'_>) -> Call {
        match draw.rng.below(100) {
            0..35 if self.accounts.len() as u64 == ACCOUNTS => self.transfer(draw),
            0..35 => found(draw),
            35..55 => {
                let serializable = draw.rng.chance(0.3);
                Call::Range(Range { serializable, ..Range::prefix(BANK) })
            }
            _ => Call::Txn(draw_txn(draw)),
        }
    }

    fn learn(&mut self, op: &Op, board: &mut Board) {
        board.note(op);
        if op.outcome != Outcome::Ok || op.wrote() {
            return;
        }
        let accounts = |row: &&Row| row.key.starts_with(BANK);
        let seen: Vec<Row> = op.shown().into_iter().filter(accounts).cloned().collect();
        if !seen.is_empty() {
            self.accounts = seen;
        }
    }
}

/// Creates all accounts, unless they exist.
fn found(draw: &Draw<'_>) -> Call {
    let open = |number| TxnOp::put(&account(number), &format!("{START} {}.{number}", draw.value));
    Call::Txn(Txn {
        compare: vec![Compare::one(&account(0), Is::Equal, Operand::Create(0))],
        success: (0..ACCOUNTS).map(open).collect(),
        failure: vec![TxnOp::Range(Range::prefix(BANK))],
    })
}

impl Txns {
    fn transfer(&self, draw: &mut Draw<'_>) -> Call {
        let from = draw.rng.below(ACCOUNTS) as usize;
        let to = (from + 1 + draw.rng.below(ACCOUNTS - 1) as usize) % ACCOUNTS as usize;
        let from = &self.accounts[from];
        let to = &self.accounts[to];
        let held = balance(&from.value).unwrap_or(0);
        let amount = draw.rng.below(1 + held.clamp(0, 20) as u64) as i64;
        let same = |row: &Row| Compare::one(&row.key, Is::Equal, Operand::Mod(row.modified));
        let now = |row: &Row, change: i64, mark: &str| {
            let balance = balance(&row.value).unwrap_or(0) + change;
            TxnOp::put(&row.key, &format!("{balance} {}.{mark}", draw.value))
        };
        Call::Txn(Txn {
            compare: vec![same(from), same(to)],
            success: vec![now(from, -amount, "a"), now(to, amount, "b")],
            failure: vec![TxnOp::Range(Range::prefix(BANK))],
        })
    }
}

/// A random transaction that the protocol allows.
fn draw_txn(draw: &mut Draw<'_>) -> Txn {
    let compare = (0..draw.rng.below(3)).map(|_| draw_compare(draw)).collect();
    let success = branch(draw, "s");
    let failure = branch(draw, "f");
    Txn { compare, success, failure }
}

fn draw_compare(draw: &mut Draw<'_>) -> Compare {
    let key = key(draw.rng.below(KEYS));
    let modified = draw.board.modified(&key);
    let to = match draw.rng.below(5) {
        0 => Operand::Version(draw.rng.below(3) as i64),
        1 => Operand::Create(modified),
        2 => Operand::Lease(0),
        3 => Operand::Value(draw.value.clone()),
        _ => Operand::Mod(modified),
    };
    let is = *draw.rng.pick(&[Is::Equal, Is::Equal, Is::Unequal, Is::Greater, Is::Less]);
    let end = if draw.rng.chance(0.15) { crate::call::end_of(PREFIX) } else { String::new() };
    Compare { key, end, is, to }
}

/// Random operations for one branch. No key is put twice, or both put and deleted, because etcd
/// refuses that.
fn branch(draw: &mut Draw<'_>, mark: &str) -> Vec<TxnOp> {
    let mut steps = Vec::new();
    let mut free: Vec<u64> = (0..KEYS).collect();
    let deletes = draw.rng.chance(0.35);
    if deletes {
        let from = draw.rng.below(KEYS - 1);
        let to = from + 1 + draw.rng.below(3.min(KEYS - 1 - from));
        free.retain(|number| !(from..to).contains(number));
        steps.push(TxnOp::Delete { key: key(from), end: key(to) });
    }
    for number in 0..1 + draw.rng.below(3) {
        let value = format!("{}.{mark}{number}", draw.value);
        match draw.rng.below(10) {
            0..5 => steps.push(TxnOp::put(&key(take(draw, &mut free)), &value)),
            5..8 => steps.push(TxnOp::Range(Range::prefix(PREFIX))),
            _ => {
                let outer = draw_compare(draw);
                steps.push(TxnOp::Txn(Txn {
                    compare: vec![outer],
                    success: vec![
                        TxnOp::put(&key(take(draw, &mut free)), &format!("{value}.t")),
                        TxnOp::Range(Range { limit: 3, ..Range::prefix(PREFIX) }),
                    ],
                    failure: vec![TxnOp::get(&key(draw.rng.below(KEYS)))],
                }));
            }
        }
    }
    if deletes {
        // A delete leaves no value in the log, so a put identifies the transaction.
        steps.push(TxnOp::put(&key(take(draw, &mut free)), &format!("{}.{mark}", draw.value)));
    }
    steps
}

/// Takes a random key that the branch has not used.
fn take(draw: &mut Draw<'_>, free: &mut Vec<u64>) -> u64 {
    free.swap_remove(draw.rng.below(free.len() as u64) as usize)
}
