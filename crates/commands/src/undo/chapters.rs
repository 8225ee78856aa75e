//! Reads the snapshots of a source, the newest first, and checks that they are of the running cluster.

use std::collections::HashSet;
use std::error::Error;
use std::ops::ControlFlow::Continue;
use std::path::Path;

use clap::ArgMatches;
use kelson_kubernetes::Value;

use super::sources::Source;
use crate::restore::live::Live;
use crate::restore::{History, Index, Layout, digest};

/// One snapshot, and what it has.
pub(super) struct Chapter {
    pub(super) history: History,
    pub(super) index: Index,
    pub(super) layout: Layout,
    pub(super) is_newest: bool,
    /// Some changes between it and the newest one are not known.
    pub(super) is_before_gap: bool,
    /// The changes right after it are not known.
    pub(super) ends_in_gap: bool,
}

impl Chapter {
    /// Where it begins, for people.
    pub(super) fn beginning(&self) -> String {
        let first = self.index.first;
        match self.index.clock.time_of(first) {
            Some(time) => format!("revision {first} at {time}"),
            None => format!("revision {first}"),
        }
    }
}

pub(super) struct Chapters<'a> {
    pub(super) source: Source,
    /// One of those that were read had a namespace.
    has_namespaces: bool,
    matches: &'a ArgMatches,
    work_dir: &'a Path,
    /// The first revision of the last one that was read, and whether that is before a gap.
    reached: Option<(i64, bool)>,
}

impl<'a> Chapters<'a> {
    pub(super) fn new(source: Source, matches: &'a ArgMatches, work_dir: &'a Path) -> Self {
        Self { source, has_namespaces: false, matches, work_dir, reached: None }
    }

    /// `key` is the one that the user has named, if it was no `TYPE/NAME`.
    pub(super) fn next(
        &mut self,
        live: &Live<'_>,
        key: Option<&[u8]>,
    ) -> Result<Option<Chapter>, Box<dyn Error>> {
        let Some(history) = self.source.next(self.work_dir)? else { return Ok(None) };
        let mut index = Index::read(&history)?;
        let is_newest = self.reached.is_none();
        let prefixes = index.prefixes();
        self.has_namespaces |= !prefixes.is_empty();
        let given = self.matches.get_one::<String>("etcd-prefix").map(String::as_str);
        let layout = match key.filter(|_| given.is_none()) {
            Some(key) => Layout::of_key(&prefixes, key).ok_or_else(|| {
                "that key does not belong to a Kubernetes object: for plain keys, use `kelson backup restore-keys`"
                    .to_owned()
            }),
            None => Layout::choose(&prefixes, given),
        };
        let layout = layout
            .and_then(|layout| self.refuse_other_cluster(live, &index, &layout).map(|()| layout));
        let layout = match layout {
            // It is from before this cluster of Kubernetes.
            Err(_) if !is_newest => return Ok(None),
            layout => layout?,
        };
        if matches!(self.source, Source::File(_)) {
            let mut present = HashSet::new();
            let prefix = format!("{}/", layout.prefix());
            live.list(&prefix, true, |kv| {
                present.insert(digest(&kv.key));
                Ok(Continue(()))
            })?;
            index.note_missing(|key| {
                key.starts_with(prefix.as_bytes()) && !present.contains(&digest(key))
            });
        }
        let ends_in_gap = self.reached.is_some_and(|(first, _)| index.last + 1 < first);
        let is_before_gap = ends_in_gap || self.reached.is_some_and(|(_, has_gap)| has_gap);
        self.reached = Some((index.first, is_before_gap));
        Ok(Some(Chapter { history, index, layout, is_newest, is_before_gap, ends_in_gap }))
    }

    /// For a search that has found nothing.
    pub(super) fn refuse_plain_keys(&self) -> Result<(), String> {
        match self.has_namespaces {
            true => Ok(()),
            false => Err(format!(
                "there are no Kubernetes namespaces in {}: for plain keys, use `kelson backup restore-keys`",
                self.source.name()
            )),
        }
    }

    /// The ids of stores repeat, and change with a restore. The UID of `kube-system` does neither.
    fn refuse_other_cluster(
        &self,
        live: &Live<'_>,
        index: &Index,
        layout: &Layout,
    ) -> Result<(), String> {
        let key = format!("{}/namespaces/kube-system", layout.prefix());
        if !index.is_living(key.as_bytes()) || self.matches.contains_id("cluster-id") {
            return Ok(());
        }
        let now =
            live.get(&[key.clone().into()], false)?.pop().flatten().map(|kv| Value::of(&kv.value));
        let is_other = now.is_none_or(|now| {
            now.object().is_some_and(|it| index.has_other_uid(key.as_bytes(), &it.uid))
        });
        match is_other {
            false => Ok(()),
            true => Err(format!(
                "the namespace kube-system has different UIDs at the endpoints and in {}, so the \
                 source belongs to another cluster: check --endpoints and --from",
                self.source.name()
            )),
        }
    }
}
