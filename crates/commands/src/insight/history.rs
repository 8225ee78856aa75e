//! `kelson history`: finds the versions of a key or of an object of Kubernetes, in a store or in another source.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

use bytes::Bytes;
use clap::ArgMatches;
use kelson_api::etcdserverpb::{RangeRequest, WatchCreateRequest};
use kelson_api::mvccpb::KeyValue;
use kelson_backup::{Until, UtcTime};
use kelson_kubernetes::{DEFINITIONS, ObjectKey, Resources, Value};
use kelson_report::text::shown;
use tokio::runtime::Runtime;

use super::replay::replay;
use super::versions::Printer;
use super::{text, wants_json};
use crate::live::Live;
use crate::objects::{Index, Layout, is_namespace, split_name};
use crate::sources::{self, Source};

/// Of a repository, the latest versions are shown that fit into this. Unit: bytes.
const BYTES_MAX: usize = 256 << 20;

pub(super) fn history(matches: &ArgMatches, runtime: &Runtime) -> Result<(), Box<dyn Error>> {
    let wanted = matches.get_one::<i64>("print-revision").copied();
    let mut printer = Printer::new(wants_json(matches), wanted);
    match matches.get_one::<String>("from") {
        Some(from) => {
            let source = Source::named(from, Until::Latest, None, matches, runtime)?;
            of_source(source, matches, &mut printer)?;
        }
        None => of_store(&Live::connect(matches, runtime)?, matches, &mut printer)?,
    }
    let name = shown(name(matches).as_bytes());
    match wanted {
        _ if printer.has_printed() => Ok(()),
        Some(revision) => {
            Err(format!("revision {revision} has written no value of {name}, or is compacted")
                .into())
        }
        None => Err(format!("there is no revision of {name}").into()),
    }
}

/// kubectl also takes the type and the name as two words.
fn name(matches: &ArgMatches) -> String {
    Vec::from_iter(matches.get_many::<String>("name").into_iter().flatten().cloned()).join("/")
}

fn namespace(matches: &ArgMatches) -> Option<&str> {
    matches.get_one::<String>("namespace").map(String::as_str)
}

/// The key that the words stand for, if they name an object of a cluster with one of these prefixes.
fn object_key(
    matches: &ArgMatches,
    prefixes: &BTreeSet<String>,
    resources: impl FnOnce(&Layout) -> Result<Resources, String>,
) -> Result<Option<Bytes>, String> {
    if prefixes.is_empty() && namespace(matches).is_none() {
        return Ok(None);
    }
    let layout =
        Layout::choose(prefixes, Some(text(matches, "etcd-prefix")).filter(|it| !it.is_empty()))?;
    Ok(layout.key_of(&resources(&layout)?, &name(matches), namespace(matches))?.map(Bytes::from))
}

/// Without `--namespace`, a key such as `shop/1` comes before an object.
fn may_be_object(matches: &ArgMatches) -> bool {
    namespace(matches).is_some() || split_name(&name(matches)).is_ok()
}

fn of_source(
    mut source: Source,
    matches: &ArgMatches,
    printer: &mut Printer,
) -> Result<(), Box<dyn Error>> {
    let plain = namespace(matches).is_none().then(|| name(matches));
    let mut versions: BTreeMap<i64, (KeyValue, Option<UtcTime>)> = BTreeMap::new();
    let mut bytes = 0;
    let mut is_cut = false;
    while let Some(history) = source.next(&sources::work_dir(matches))? {
        let index = Index::read(&history)?;
        let object = match may_be_object(matches) && !index.prefixes().is_empty() {
            true => object_key(matches, &index.prefixes(), |layout| Ok(index.resources(layout)))?,
            false => None,
        };
        history.for_each(|row, kv| {
            let is_meant =
                plain.as_ref().is_some_and(|key| kv.key == key) || object.as_ref() == Some(&kv.key);
            if is_meant
                && printer.wanted.is_none_or(|it| it == row.main)
                && !versions.contains_key(&row.main)
            {
                bytes += kv.value.len();
                versions.insert(row.main, (kv, index.clock.time_of(row.main)));
            }
            while bytes > BYTES_MAX {
                bytes -= versions.pop_first().map_or(bytes, |(_, (kv, _))| kv.value.len());
                is_cut = true;
            }
            Ok(())
        })?;
        if is_cut || printer.wanted.is_some_and(|it| it >= index.first || !versions.is_empty()) {
            break;
        }
    }
    if is_cut {
        eprintln!("there are earlier versions: --print-revision prints one");
    }
    let is_plain = |kv: &KeyValue| plain.as_ref().is_some_and(|key| kv.key == key);
    let has_plain = versions.values().any(|it| is_plain(&it.0));
    versions
        .values()
        .filter(|it| is_plain(&it.0) == has_plain)
        .for_each(|(kv, time)| printer.print(kv, *time));
    Ok(())
}

fn of_store(
    live: &Live<'_>,
    matches: &ArgMatches,
    printer: &mut Printer,
) -> Result<(), Box<dyn Error>> {
    if namespace(matches).is_none() {
        let key = Bytes::from(name(matches));
        of_key(live, &key, ObjectKey::parse(&key).map(|it| it.prefix), printer)?;
    }
    if printer.has_printed() || !may_be_object(matches) {
        return Ok(());
    }
    let mut keys = Vec::new();
    match live.list("/", true, |kv| {
        keys.push(kv.key.to_vec());
        Ok(())
    }) {
        // A user with rights to a few plain keys has asked for one of them.
        Err(_) if namespace(matches).is_none() => return Ok(()),
        listed => listed?,
    }
    let namespaces = keys.iter().filter_map(|key| ObjectKey::of_namespace(key));
    let mut prefixes = BTreeSet::new();
    for key in
        BTreeMap::from_iter(namespaces.map(|key| ((key.prefix, key.name == "kube-system"), key)))
            .values()
    {
        let value =
            live.get(&[key.join().into()], false)?.pop().flatten().map(|kv| Value::of(&kv.value));
        if value.is_some_and(|it| {
            it != Value::Other && is_namespace(key, it.object().map_or("", |it| &it.kind))
        }) {
            prefixes.insert(key.prefix.to_owned());
        }
    }
    let mut prefix = String::new();
    let resources = |layout: &Layout| {
        layout.prefix().clone_into(&mut prefix);
        let mut resources = Resources::default();
        keys.iter()
            .filter_map(|key| layout.parse(key))
            .for_each(|key| resources.add(key.resource, key.namespace.is_some()));
        live.list(&format!("{prefix}/{DEFINITIONS}/"), false, |kv| {
            if let Some((key, definition)) =
                layout.parse(&kv.key).zip(Value::of(&kv.value).object())
            {
                resources.define(key.name, definition.defined_names.clone());
            }
            Ok(())
        })?;
        Ok(resources)
    };
    match object_key(matches, &prefixes, resources)? {
        Some(key) => of_key(live, &key, Some(&prefix), printer),
        None => Ok(()),
    }
}

/// `prefix` is that of kube-apiserver, if it may be a key of Kubernetes.
fn of_key(
    live: &Live<'_>,
    key: &Bytes,
    prefix: Option<&str>,
    printer: &mut Printer,
) -> Result<(), Box<dyn Error>> {
    let read =
        |revision| live.range(RangeRequest { key: key.clone(), revision, ..Default::default() });
    let now = read(0)?;
    let last = now
        .kvs
        .first()
        .map(|kv| kv.mod_revision)
        .or(now.header.map(|header| header.revision))
        .unwrap_or(0);
    let mut start = Some(1);
    while let Some(start_revision) = start {
        let request = WatchCreateRequest { key: key.clone(), start_revision, ..Default::default() };
        let mut print = |kv: KeyValue| {
            printer.print(&kv, prefix.and_then(|it| time_of(live, it, kv.mod_revision)))
        };
        // The times are read by calls that block.
        let each = |kv| tokio::task::block_in_place(|| print(kv));
        start = live
            .runtime()
            .block_on(replay(live.client(), request, last, each))?
            .map(|compacted| compacted + 1);
        if let Some(compacted) = start.map(|start| start - 1) {
            eprintln!("the history before revision {compacted} is compacted");
            read(compacted)?.kvs.into_iter().for_each(print);
        }
    }
    Ok(())
}

/// A deletion and an encrypted object tell no time. The Leases of the control plane at their revision do.
fn time_of(live: &Live<'_>, prefix: &str, revision: i64) -> Option<UtcTime> {
    let [key, range_end] = ['/', '0'].map(|end| format!("{prefix}/leases/kube-system{end}").into());
    let leases = live
        .range(RangeRequest { key, range_end, revision, limit: 32, ..Default::default() })
        .ok()?
        .kvs;
    UtcTime::from_seconds(
        leases.iter().filter_map(|kv| Value::of(&kv.value).object()?.stamped_at).max()?,
    )
}
