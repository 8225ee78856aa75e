//! `put`, `get` and `del`. Transactions use their flags, too.

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use clap::Command;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kelson_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse};
use kelson_client::{CallError, Client};

use super::args::{command, number, switch, text};
use super::print::{Answer, Format};
use super::{Invocation, go, keys};
use crate::common::failure::{BAD_ARGUMENTS, BAD_FEATURE, Failure};

/// Pause before a range is deleted, in which the user can interrupt the command.
const REPENTANCE: Duration = Duration::from_secs(2);

const PUT_ARGUMENTS: &str = "put command needs 1 argument and input from stdin or 2 arguments";

pub(super) fn commands() -> [Command; 3] {
    let put = command(
        "put [options] <key> <value>",
        "Writes a key. Without <value>, the value is read from standard input.",
        &["put greeting hello", "put config < config.yaml", "put -- -key -value"],
    );
    let get = command(
        "get [options] <key> [range_end]",
        "Reads a key or a range of keys.",
        &["get greeting", "get config/ --prefix --keys-only", "get greeting --rev=5 -w json"],
    );
    let del = command(
        "del [options] <key> [range_end]",
        "Deletes a key or a range of keys.",
        &["del greeting", "del config/ --prefix --prev-kv"],
    );
    [
        put.arg(
            text("lease", "ID", "attach the key to this lease (hexadecimal)").default_value("0"),
        )
        .arg(switch("prev-kv", "print the previous value"))
        .arg(switch("ignore-value", "keep the value"))
        .arg(switch("ignore-lease", "keep the lease")),
        get.arg(switch("prefix", "read all keys that begin with <key>"))
            .arg(switch("from-key", "read <key> and all keys after it"))
            .arg(number("limit", "maximum number of keys to read"))
            .arg(number("rev", "read the state at this revision"))
            .arg(text("order", "ORDER", "ASCEND or DESCEND"))
            .arg(text("sort-by", "FIELD", "CREATE, KEY, MODIFY, VALUE or VERSION"))
            .arg(switch("keys-only", "leave out the values"))
            .arg(switch("count-only", "only count the keys; for -w fields"))
            .arg(switch("print-value-only", "print only the values; for -w simple"))
            .arg(text("consistency", "KIND", "l: linearizable, s: serializable").default_value("l"))
            .arg(number("min-create-rev", "omit keys created before this revision"))
            .arg(number("max-create-rev", "omit keys created after this revision"))
            .arg(number("min-mod-rev", "omit keys last changed before this revision"))
            .arg(number("max-mod-rev", "omit keys last changed after this revision"))
            .arg(switch("stream", "receive the keys in several parts")),
        del.arg(switch("prefix", "delete all keys that begin with <key>"))
            .arg(switch("from-key", "delete <key> and all keys after it"))
            .arg(switch("range", "delete up to <range_end> without the 2-second warning delay"))
            .arg(switch("prev-kv", "print what was deleted")),
    ]
}

pub(super) async fn put(invocation: Invocation<'_>) -> Result<(), Failure> {
    let request = put_request(&invocation)?;
    let (client, printer) = invocation.client_in_time().await?;
    printer.print(&Answer::Put(&client.call(request).await?))
}

pub(super) fn put_request(invocation: &Invocation<'_>) -> Result<PutRequest, Failure> {
    let words = invocation.words();
    let bad = |text: &str| Failure::new(BAD_ARGUMENTS, text);
    let key = words.first().cloned().ok_or_else(|| bad(PUT_ARGUMENTS))?;
    let ignore_value = invocation.is_set("ignore-value");
    if ignore_value && words.len() > 1 {
        return Err(bad("put command needs only 1 argument when 'ignore-value' is set"));
    }
    warn_about_rest(&words);
    let value = match words.get(1) {
        Some(value) => value.clone(),
        None if ignore_value => Bytes::new(),
        None => {
            let mut input = Vec::new();
            let read = std::io::stdin().lock().read_to_end(&mut input);
            if read.is_err() || input.is_empty() {
                return Err(bad(PUT_ARGUMENTS));
            }
            input.into()
        }
    };
    let lease = go::parse_int(&invocation.text("lease"), 16)
        .map_err(|error| bad(&format!("bad lease ID ({error}), expecting ID in Hex")))?;
    Ok(PutRequest {
        key,
        value,
        lease,
        prev_kv: invocation.is_set("prev-kv"),
        ignore_value,
        ignore_lease: invocation.is_set("ignore-lease"),
    })
}

pub(super) async fn get(invocation: Invocation<'_>) -> Result<(), Failure> {
    let request = range_request(&invocation)?;
    let (client, printer) = invocation.client_in_time().await?;
    let response = match invocation.is_set("stream") {
        true => client.in_time(range_stream(&client, request)).await?,
        false => client.call(request).await?,
    };
    let bad = |text: &str| Err(Failure::new(BAD_ARGUMENTS, text));
    if invocation.is_set("count-only") && printer.format() != Format::Fields {
        return bad("--count-only is only for `--write-out=fields`");
    }
    if !invocation.is_set("print-value-only") {
        return printer.print(&Answer::Range(&response));
    }
    if printer.format() != Format::Simple {
        return bad("print-value-only is only for `--write-out=simple`");
    }
    printer.with_values_only().print(&Answer::Range(&response))
}

/// Warns about surplus arguments. etcdctl ignores them without a warning.
fn warn_about_rest(words: &[Bytes]) {
    for word in words.iter().skip(2) {
        let word = go::quote(word);
        eprintln!("warning: {word} is ignored; a key or value with spaces needs quotes");
    }
}

/// Receives a range in parts and joins them.
async fn range_stream(client: &Client, request: RangeRequest) -> Result<RangeResponse, CallError> {
    let mut kv =
        KvClient::new(client.connected().await).max_decoding_message_size(client.receive_max());
    let mut parts = kv.range_stream(request).await?.into_inner();
    let mut whole = RangeResponse::default();
    while let Some(part) = parts.message().await? {
        let Some(part) = part.range_response else { continue };
        whole.header = part.header.or(whole.header);
        whole.kvs.extend(part.kvs);
        whole.more |= part.more;
        whole.count = whole.count.max(part.count);
    }
    Ok(whole)
}

pub(super) fn range_request(invocation: &Invocation<'_>) -> Result<RangeRequest, Failure> {
    let bad = |text: &str| Failure::new(BAD_ARGUMENTS, text);
    let words = invocation.words();
    if words.is_empty() {
        return Err(bad(
            "get command needs one argument as key and an optional argument as range_end",
        ));
    }
    warn_about_rest(&words);
    check_flags(invocation)?;
    let keys_only = invocation.is_set("keys-only");
    let count_only = invocation.is_set("count-only");
    if keys_only && count_only {
        return Err(bad(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    let serializable = is_serializable(&invocation.text("consistency"))?;
    let (key, range_end) = range(invocation, &words)?;
    let (sort_order, sort_target) =
        sorting(&invocation.text("order"), &invocation.text("sort-by"))?;
    let revision = |flag: &str| invocation.number(flag).max(0);
    let request = RangeRequest {
        key,
        range_end,
        limit: invocation.number("limit"),
        revision: revision("rev"),
        sort_order: sort_order.into(),
        sort_target: sort_target.into(),
        serializable,
        keys_only,
        count_only,
        min_mod_revision: revision("min-mod-rev"),
        max_mod_revision: revision("max-mod-rev"),
        min_create_revision: revision("min-create-rev"),
        max_create_revision: revision("max-create-rev"),
    };
    let ranges = [
        ("Create", request.min_create_revision, request.max_create_revision),
        ("Mod", request.min_mod_revision, request.max_mod_revision),
    ];
    for (kind, min, max) in ranges {
        if max > 0 && min > max {
            let text = format!("getMin{kind}Rev(={min}) > getMax{kind}Rev(={max})");
            return Err(Failure::new(BAD_FEATURE, text));
        }
    }
    Ok(request)
}

/// Reads the flag `--consistency`.
///
/// # Errors
/// The value is neither `l` nor `s`.
pub(super) fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(Failure::new(BAD_FEATURE, format!("unknown consistency flag {other:?}"))),
    }
}

fn sorting(order: &str, target: &str) -> Result<(SortOrder, SortTarget), Failure> {
    let bad = |what, value| Err(Failure::new(BAD_FEATURE, format!("bad sort {what} {value}")));
    let sort_order = match order.to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return bad("order", order),
    };
    let sort_target = match target.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return bad("target", target),
    };
    Ok(match (sort_order, sort_target) {
        // The server returns keys in this order anyway. If a request names it, the server reads and
        // sorts the whole range before it applies the limit.
        (SortOrder::Ascend, SortTarget::Key) => (SortOrder::None, SortTarget::Key),
        sorting => sorting,
    })
}

pub(super) async fn del(invocation: Invocation<'_>) -> Result<(), Failure> {
    let request = delete_request(&invocation)?;
    if let [first, end] = &invocation.words()[..]
        && !invocation.is_set("range")
    {
        eprintln!(
            "Warning: Keys between {} and {} will be deleted. Please interrupt the command within \
             next 2 seconds to cancel. You can provide `--range` flag to avoid the delay.",
            go::quote(first),
            go::quote(end)
        );
        tokio::time::sleep(REPENTANCE).await;
    }
    let (client, printer) = invocation.client_in_time().await?;
    printer.print(&Answer::Delete(&client.call(request).await?))
}

pub(super) fn delete_request(invocation: &Invocation<'_>) -> Result<DeleteRangeRequest, Failure> {
    let words = invocation.words();
    if words.is_empty() || words.len() > 2 {
        let text = "del command needs one argument as key and an optional argument as range_end";
        return Err(Failure::new(BAD_ARGUMENTS, text));
    }
    check_flags(invocation)?;
    let (key, range_end) = range(invocation, &words)?;
    Ok(DeleteRangeRequest { key, range_end, prev_kv: invocation.is_set("prev-kv") })
}

/// Reads key and range end from the arguments and the flags `--prefix` and `--from-key`.
///
/// # Errors
/// Both flags are set, or one together with a range end.
fn range(invocation: &Invocation<'_>, words: &[Bytes]) -> Result<(Bytes, Bytes), Failure> {
    let is_prefix = invocation.is_set("prefix");
    let is_from_key = invocation.is_set("from-key");
    let key = words.first().cloned().unwrap_or_default();
    if let Some(end) = words.get(1) {
        if is_prefix || is_from_key {
            let text = "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";
            return Err(Failure::new(BAD_ARGUMENTS, text));
        }
        return Ok((key, end.clone()));
    }
    Ok(match (is_prefix, is_from_key) {
        (false, false) => (key, Bytes::new()),
        // An empty key stands for all keys.
        _ if key.is_empty() => (keys::ZERO, keys::ZERO),
        (true, _) => (key.clone(), keys::prefix_end(&key)),
        (false, true) => (key, keys::ZERO),
    })
}

/// # Errors
/// `--prefix` and `--from-key` are both set.
fn check_flags(invocation: &Invocation<'_>) -> Result<(), Failure> {
    if invocation.is_set("prefix") && invocation.is_set("from-key") {
        let text = "`--prefix` and `--from-key` cannot be set at the same time, choose one";
        return Err(Failure::new(BAD_ARGUMENTS, text));
    }
    Ok(())
}
