//! Tests that the journal orders each change of a lease or a role relative to the revisions, and
//! that it returns `None` for positions that it no longer covers.

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::{
    AuthRoleAddRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
};
use kelson_storage::{Position, TableChange};

use crate::support::Fixture;

fn grant(id: i64) -> Op {
    Op::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })
}

fn revoke(id: i64) -> Op {
    Op::LeaseRevoke(LeaseRevokeRequest { id })
}

#[test]
fn changes_of_one_entry_lie_between_its_revisions() {
    let mut state = Fixture::new();
    let start = state.reader.position();
    let put = Op::Put(PutRequest { key: "k".into(), lease: 7, ..PutRequest::default() });
    state.entry(vec![grant(7), put, grant(8), revoke(7)]);
    state.ok(revoke(8));
    let end = state.reader.position();
    let changes = state.reader.table_changes(start, end).expect("it has all");
    let positions: Vec<_> = changes.iter().map(|change| (change.revision, change.entry)).collect();
    assert_eq!(positions, [(1, 1), (2, 1), (3, 0), (3, 2)]);
    let digest = |at| state.reader.tables_digest(at).expect("it has all");
    assert_eq!(digest(start), digest(end), "no lease is left");
    assert_ne!(digest(start), digest(Position::at(3)));
    state.ok(Op::RoleAdd(AuthRoleAddRequest { name: "r".to_owned() }));
    let with_role = state.reader.tables_digest(state.reader.position());
    assert_ne!(with_role, state.reader.tables_digest(end));
    state.reopen();
    assert_eq!(state.reader.tables_digest(state.reader.position()), with_role);
    assert_eq!(state.reader.table_changes(end, state.reader.position()), None);
}

#[test]
fn a_full_journal_forgets_its_oldest_changes() {
    let mut state = Fixture::new();
    let first = state.reader.position();
    for entry in 0..100 {
        state.entry((1..=100).map(|id| grant(entry * 100 + id)).collect());
    }
    let start = state.reader.journal_start();
    let end = state.reader.position();
    assert_eq!(state.reader.table_changes(first, end), None);
    let changes = state.reader.table_changes(start, end).expect("the rest");
    assert_eq!(changes.len() as u64, (end.entry - start.entry) * 100);
    assert_eq!(changes.last().map(TableChange::position), Some(end));
}
