//! `kelson history`: finds the versions of a key or of an object of Kubernetes, in a store or in
//! another source.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::ops::ControlFlow::Continue;

use bytes::Bytes;
use clap::ArgMatches;
use kelson_api::etcdserverpb::RangeRequest;
use kelson_api::mvccpb::KeyValue;
use kelson_backup::{Until, UtcTime};
use kelson_kubernetes::{DEFINITIONS, ObjectKey, Resource, Resources, Value, built_in_plural};
use kelson_report::text::shown;
use tokio::runtime::Runtime;

use super::past::Past;
use super::versions::Printer;
use super::{text, wants_json};
use crate::restore::live::Live;
use crate::restore::{Index, Layout, is_namespace, split_name};
use crate::undo::sources::{self, Source};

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
        Some(revision) => Err(format!(
            "{name} was not written at revision {revision}, or that revision was compacted"
        )
        .into()),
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

fn given_prefix(matches: &ArgMatches) -> Option<&str> {
    Some(text(matches, "etcd-prefix")).filter(|it| !it.is_empty())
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
            true => {
                let layout = Layout::choose(&index.prefixes(), given_prefix(matches))?;
                layout
                    .key_of(&index.resources(&layout), &name(matches), namespace(matches))?
                    .map(Bytes::from)
            }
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
        eprintln!("there are earlier versions: use --print-revision to print one of them");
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
    let prefixes = match prefixes(live, matches) {
        // A user with rights to a few plain keys has asked for one of them.
        Err(_) if namespace(matches).is_none() => return Ok(()),
        Ok(none) if none.is_empty() && namespace(matches).is_none() => return Ok(()),
        found => found?,
    };
    let layout = Layout::choose(&prefixes, given_prefix(matches))?;
    let prefix = layout.prefix();
    let name = name(matches);
    let mut print = |resources: &Resources| -> Result<bool, Box<dyn Error>> {
        if let Some(key) = layout.key_of(resources, &name, namespace(matches))? {
            of_key(live, &key.into(), Some(prefix), printer)?;
        }
        Ok(printer.has_printed())
    };
    let word = split_name(&name)?.0;
    if !Resources::default().find(word).is_empty() {
        return print(&Resources::default()).map(drop);
    }
    // The last object of a resource may be deleted, so its keys are derived from its name. That does not tell whether
    // it is namespaced.
    let scopes = [namespace(matches).is_some(), namespace(matches).is_none()];
    if let Some(plural) = built_in_plural(word) {
        for is_namespaced in scopes {
            let mut resources = Resources::default();
            resources.add(Resource(&plural), is_namespaced);
            if print(&resources)? {
                return Ok(());
            }
        }
    }
    let mut definitions = Vec::new();
    live.list(&format!("{prefix}/{DEFINITIONS}/"), false, |kv| {
        let names = Value::of(&kv.value).object().map(|it| it.defined_names.clone());
        definitions.extend(
            layout.parse(&kv.key).map(|key| (key.name.to_owned(), names.unwrap_or_default())),
        );
        Ok(Continue(()))
    })?;
    // The definition may be deleted, too.
    if let Some((kind, group)) = word.split_once('.').filter(|it| it.1.contains('.')) {
        definitions
            .extend(built_in_plural(kind).map(|plural| (format!("{plural}.{group}"), Vec::new())));
    }
    for is_namespaced in scopes {
        let mut resources = Resources::default();
        for (definition, names) in definitions.iter().rev() {
            let Some((plural, group)) = definition.split_once('.') else { continue };
            resources.add(Resource(&format!("{group}/{plural}")), is_namespaced);
            resources.define(definition, names.clone());
        }
        if print(&resources)? {
            break;
        }
    }
    Ok(())
}

/// The prefixes that have namespaces. All keys are listed only if the given or the usual prefix has none.
fn prefixes(live: &Live<'_>, matches: &ArgMatches) -> Result<BTreeSet<String>, String> {
    let likely = Layout::choose(&BTreeSet::new(), given_prefix(matches))?;
    let mut prefixes = BTreeSet::new();
    for below in [&format!("{}/namespaces/", likely.prefix()), "/"] {
        live.list(below, true, |kv| {
            let Some(key) =
                ObjectKey::of_namespace(&kv.key).filter(|it| !prefixes.contains(it.prefix))
            else {
                return Ok(Continue(()));
            };
            let value = live.get(std::slice::from_ref(&kv.key), false)?.pop().flatten();
            if value.map(|kv| Value::of(&kv.value)).is_some_and(|it| {
                it != Value::Other && is_namespace(&key, it.object().map_or("", |it| &it.kind))
            }) {
                prefixes.insert(key.prefix.to_owned());
            }
            Ok(Continue(()))
        })?;
        if !prefixes.is_empty() {
            break;
        }
    }
    Ok(prefixes)
}

/// `prefix` is that of kube-apiserver, if it may be a key of Kubernetes.
fn of_key(
    live: &Live<'_>,
    key: &Bytes,
    prefix: Option<&str>,
    printer: &mut Printer,
) -> Result<(), Box<dyn Error>> {
    let past = Past::of(live, key)?;
    let versions = match printer.wanted {
        Some(revision) => Vec::from_iter(past.version(revision)?),
        None => past.versions()?,
    };
    for kv in versions {
        printer.print(&kv, prefix.and_then(|it| time_of(live, it, kv.mod_revision)));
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
