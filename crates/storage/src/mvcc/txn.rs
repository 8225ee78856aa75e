//! Transactions: selects the branch, checks that it can run, and runs it. All compares, including
//! those of nested transactions, see the state before the transaction. If a check fails, the whole
//! transaction is refused, so that it never stops halfway.

use kelson_api::Error;
use kelson_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use kelson_api::mvccpb::KeyValue;

use super::range::range;
use super::span::KeySpan;
use super::state::{RequestError, State, count};
use super::walk::{FoundRow, KeyWalk, find_row};
use super::write::{CommandWriter, Put};

/// The branch that the compares of a transaction have selected, and the selected branches of its
/// nested transactions, in order.
pub(crate) struct SelectedBranch {
    pub(super) succeeded: bool,
    nested: Vec<SelectedBranch>,
    /// Number of the compares that were evaluated.
    compares: u64,
}

impl SelectedBranch {
    pub(super) fn operations<'a>(&self, txn: &'a TxnRequest) -> &'a [RequestOp] {
        if self.succeeded { &txn.success } else { &txn.failure }
    }

    /// Updates the metrics as etcd does: each compare counts as a range, and the transaction is
    /// counted only if this member executes more than one of its operations. This member runs the
    /// range operations only if a client waits for the reply.
    pub(super) fn count(&self, state: &State, txn: &TxnRequest, is_awaited: bool) {
        if self.count_operations(state, txn, is_awaited) > 1 {
            count(&state.counters.txns, 1);
        }
    }

    /// Like `count`, but for a read-only transaction, for which etcd also counts the compares as
    /// operations.
    pub(super) fn count_read(&self, state: &State, txn: &TxnRequest) {
        if self.count_operations(state, txn, true) as u64 + self.compares > 1 {
            count(&state.counters.txns, 1);
        }
    }

    fn count_operations(&self, state: &State, txn: &TxnRequest, is_awaited: bool) -> usize {
        count(&state.counters.ranges, self.compares);
        let mut nested = self.nested.iter();
        let operations = self.operations(txn).iter().map(|operation| match &operation.request {
            Some(Request::RequestRange(_)) => usize::from(is_awaited),
            Some(Request::RequestTxn(inner)) => {
                nested.next().map_or(0, |it| it.count_operations(state, inner, is_awaited))
            }
            other => usize::from(other.is_some()),
        });
        operations.sum()
    }
}

/// Evaluates the compares of the transaction and of those nested in the selected branch, at
/// `revision`.
pub(crate) fn select_branch(
    state: &State,
    txn: &TxnRequest,
    revision: i64,
) -> Result<SelectedBranch, RequestError> {
    let mut succeeded = true;
    let mut compares = 0;
    for compare in &txn.compare {
        compares += 1;
        if !compare_succeeds(state, compare, revision)? {
            succeeded = false;
            break;
        }
    }
    let mut branch = SelectedBranch { succeeded, nested: Vec::new(), compares };
    for operation in branch.operations(txn) {
        if let Some(Request::RequestTxn(inner)) = &operation.request {
            branch.nested.push(select_branch(state, inner, revision)?);
        }
    }
    Ok(branch)
}

fn compare_succeeds(state: &State, compare: &Compare, revision: i64) -> Result<bool, RequestError> {
    let span = KeySpan::new(&compare.key, &compare.range_end);
    // A missing key has no value to compare; all its numbers count as 0.
    let missing_key_matches =
        || compare.target != CompareTarget::Value as i32 && matches(compare, &KeyValue::default());
    if let Some(key) = span.single() {
        let Some(found) = find_row(state, key, revision)? else { return Ok(missing_key_matches()) };
        return row_matches(state, compare, &found, revision);
    }
    let mut walk = KeyWalk::new(span, revision);
    let mut found = Vec::new();
    let mut is_empty = true;
    while !walk.is_done() {
        walk.step(state, usize::MAX, &mut found)?;
        for found in found.drain(..) {
            is_empty = false;
            if !row_matches(state, compare, &found, revision)? {
                return Ok(false);
            }
        }
    }
    Ok(!is_empty || missing_key_matches())
}

/// Evaluates one compare for one key. Only a compare of values reads values from disk.
fn row_matches(
    state: &State,
    compare: &Compare,
    found: &FoundRow,
    revision: i64,
) -> Result<bool, RequestError> {
    let kv = if compare.target == CompareTarget::Value as i32 {
        found.resolve(state, revision)?
    } else {
        found.resolve_fields(state, revision)?.0
    };
    Ok(matches(compare, &kv))
}

/// Evaluates one compare for one key. As in etcd, an operand that does not match the target counts
/// as 0 or empty, an unknown target as equal, and an unknown result as true.
fn matches(compare: &Compare, kv: &KeyValue) -> bool {
    let operand = compare.target_union.as_ref();
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => {
            let value = match operand {
                Some(TargetUnion::Value(value)) => value.as_ref(),
                _ => &[],
            };
            kv.value.as_ref().cmp(value)
        }
        Ok(CompareTarget::Version) => kv.version.cmp(&match operand {
            Some(TargetUnion::Version(version)) => *version,
            _ => 0,
        }),
        Ok(CompareTarget::Create) => kv.create_revision.cmp(&match operand {
            Some(TargetUnion::CreateRevision(revision)) => *revision,
            _ => 0,
        }),
        Ok(CompareTarget::Mod) => kv.mod_revision.cmp(&match operand {
            Some(TargetUnion::ModRevision(revision)) => *revision,
            _ => 0,
        }),
        Ok(CompareTarget::Lease) => kv.lease.cmp(&match operand {
            Some(TargetUnion::Lease(lease)) => *lease,
            _ => 0,
        }),
        Err(_) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Err(_) => true,
    }
}

/// Refuses the selected operations if one of them would fail.
pub(crate) fn check(
    state: &State,
    txn: &TxnRequest,
    branch: &SelectedBranch,
    revision: i64,
) -> Result<(), RequestError> {
    let mut nested = branch.nested.iter();
    for operation in branch.operations(txn) {
        match &operation.request {
            Some(Request::RequestRange(request)) => check_range(state, request, revision)?,
            Some(Request::RequestPut(request)) => {
                check_ignore_flags(state, request, revision)?;
                check_lease(state, request)?;
            }
            Some(Request::RequestTxn(inner)) => {
                let branch = nested.next().expect("one choice for each nested transaction");
                check(state, inner, branch, revision)?;
            }
            Some(Request::RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

/// Checks that the revision of a range operation is neither compacted nor in the future. Only
/// revision 0 is exempt: as in etcd, a negative revision is compared with the compaction revision.
fn check_range(state: &State, request: &RangeRequest, revision: i64) -> Result<(), Error> {
    match request.revision {
        0 => Ok(()),
        requested if requested > revision => Err(Error::FutureRevision),
        requested => state.compaction.check_readable(requested),
    }
}

/// With `ignore_value` or `ignore_lease` the key must exist.
pub(crate) fn check_ignore_flags(
    state: &State,
    request: &PutRequest,
    revision: i64,
) -> Result<(), RequestError> {
    let needs_key = request.ignore_value || request.ignore_lease;
    if needs_key && find_row(state, &request.key, revision)?.is_none() {
        return Err(Error::KeyNotFound.into());
    }
    Ok(())
}

/// Checks that the lease of a put exists, if the put has a lease.
pub(crate) fn check_lease(state: &State, request: &PutRequest) -> Result<(), Error> {
    if request.lease != 0 && !state.loaded_leases().contains(request.lease) {
        return Err(Error::LeaseNotFound);
    }
    Ok(())
}

/// Runs the operations of the selected branch. The caller has already checked them.
pub(crate) fn run(
    writer: &mut CommandWriter<'_>,
    txn: &TxnRequest,
    branch: &SelectedBranch,
) -> Result<TxnResponse, RequestError> {
    let mut nested = branch.nested.iter();
    let mut responses = Vec::new();
    for operation in branch.operations(txn) {
        let response = match &operation.request {
            Some(Request::RequestRange(_)) if !writer.is_awaited => None,
            Some(Request::RequestRange(request)) => {
                let revision = writer.revision();
                count(&writer.state.counters.ranges, 1);
                let mut response = range(writer.state, request, revision)?;
                response.header = header(revision);
                Some(Response::ResponseRange(response))
            }
            Some(Request::RequestPut(request)) => {
                let mut response = put(writer, request)?;
                response.header = header(writer.revision());
                Some(Response::ResponsePut(response))
            }
            Some(Request::RequestDeleteRange(request)) => {
                let mut response = delete_range(writer, request)?;
                response.header = header(writer.revision());
                Some(Response::ResponseDeleteRange(response))
            }
            Some(Request::RequestTxn(inner)) => {
                let branch = nested.next().expect("one choice for each nested transaction");
                let mut response = run(writer, inner, branch)?;
                response.header = Some(ResponseHeader::default());
                Some(Response::ResponseTxn(response))
            }
            None => None,
        };
        responses.push(ResponseOp { response });
    }
    Ok(TxnResponse { header: None, succeeded: branch.succeeded, responses })
}

#[expect(clippy::unnecessary_wraps, reason = "the field it fills is an Option")]
pub(super) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// Runs a put that the caller has already checked.
pub(crate) fn put(
    writer: &mut CommandWriter<'_>,
    request: &PutRequest,
) -> Result<PutResponse, RequestError> {
    let change = Put {
        value: (!request.ignore_value).then_some(request.value.as_ref()),
        lease: (!request.ignore_lease).then_some(request.lease),
        wants_prev: request.prev_kv && writer.is_awaited,
    };
    let prev_kv = writer.put(&request.key, &change)?;
    Ok(PutResponse { header: None, prev_kv })
}

/// Runs a `DeleteRange` request.
pub(crate) fn delete_range(
    writer: &mut CommandWriter<'_>,
    request: &DeleteRangeRequest,
) -> Result<DeleteRangeResponse, RequestError> {
    count(&writer.state.counters.deletes, 1);
    let span = KeySpan::new(&request.key, &request.range_end);
    let (deleted, prev_kvs) = writer.delete_range(span, request.prev_kv && writer.is_awaited)?;
    Ok(DeleteRangeResponse { header: None, deleted, prev_kvs })
}

/// Whether a transaction contains a put in either branch, at any depth. The quota applies only to
/// such transactions.
pub(crate) fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(inner)) => has_put(inner),
        _ => false,
    })
}
