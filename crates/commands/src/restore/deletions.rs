//! Which deletions follow from others: Kubernetes deletes the contents of a namespace, the objects of a definition, the
//! dependents of an owner, and the Endpoints of a Service.

use std::collections::HashMap;

use kelson_kubernetes::ObjectKey;

use super::index::{Deletion, Index};
use super::layout::Layout;

/// Longer chains of owners are circles.
pub(super) const DEPTH_MAX: usize = 16;

/// A deletion, and its links to others. The links are positions in [`Deletions::all`].
pub(super) struct Linked<'a> {
    pub(super) deletion: &'a Deletion,
    pub(super) key: ObjectKey<'a>,
    /// The deletion of its namespace or its definition, if that was in progress.
    pub(super) container: Option<usize>,
    /// That deletion, and those of its owners.
    pub(super) causes: Vec<usize>,
}

impl Linked<'_> {
    /// Whether a user or a tool has asked for it, and not a controller of Kubernetes as part of its routine.
    pub(super) fn is_requested(&self) -> bool {
        let Self { deletion: Deletion { object, .. }, key, causes, .. } = self;
        let is_routine = object.is_generated
            || key.is_published()
            || key.resource.is_transient()
            || key.resource.is_made_for_owner() && !object.owners.is_empty();
        causes.is_empty() && object.is_object() && !is_routine
    }

    /// The namespace that it is in, or that it deletes.
    pub(super) fn namespace(&self) -> Option<&str> {
        self.key.namespace.or(self.key.is_namespace().then_some(self.key.name))
    }
}

/// The deletions of one cluster in a history.
pub(crate) struct Deletions<'a> {
    pub(crate) index: &'a Index,
    pub(crate) layout: &'a Layout,
    /// In the order of their beginnings.
    pub(super) all: Vec<Linked<'a>>,
}

impl<'a> Deletions<'a> {
    pub(crate) fn of(index: &'a Index, layout: &'a Layout) -> Self {
        let is_recent = |it: &&Deletion| it.ended.is_none_or(|ended| ended > index.first);
        let all = index.deletions.iter().filter(is_recent);
        let mut all = Vec::from_iter(all.filter_map(|it| Some((it, layout.parse(&it.key)?))));
        all.sort_by_key(|(deletion, _)| deletion.began);
        let mut by_key: HashMap<&[u8], Vec<usize>> = HashMap::new();
        let mut by_id: HashMap<u64, Vec<usize>> = HashMap::new();
        for (at, (deletion, _)) in all.iter().enumerate() {
            by_key.entry(&deletion.key).or_default().push(at);
            by_id.entry(deletion.object.id).or_default().push(at);
        }
        let link = |&(deletion, key): &(&'a Deletion, ObjectKey<'a>)| {
            let last = |found: Option<&Vec<usize>>| {
                let found = found?;
                let begun = found.partition_point(|at| all[*at].0.earliest() <= deletion.began);
                found[..begun].last().copied()
            };
            let of_key = |key: Option<String>| last(by_key.get(key?.as_bytes()));
            let lasts = |end: Option<i64>| end.is_none_or(|end| deletion.began <= end);
            let containers = [key.namespace_key(), key.definition_key()].map(of_key);
            let containers = containers.into_iter().flatten().filter(|at| lasts(all[*at].0.ended));
            let mut causes = Vec::from_iter(containers);
            let container = causes.first().copied();
            let owners = deletion.object.owners.iter().map(|owner| last(by_id.get(owner)));
            let owners = owners.chain([of_key(key.service_key())]).flatten();
            // To delete a claim when it is scaled down, a StatefulSet makes its pod the owner. That is no routine.
            let is_scaled_down = |owner: &ObjectKey<'_>| {
                (key.resource.0, owner.resource.0) == ("persistentvolumeclaims", "pods")
                    && key.name.ends_with(owner.name)
            };
            causes.extend(
                owners.filter(|at| lasts(all[*at].0.undone) && !is_scaled_down(&all[*at].1)),
            );
            Linked { deletion, key, container, causes }
        };
        Self { index, layout, all: all.iter().map(link).collect() }
    }

    /// The deletion that has led to another one, which may be that one itself.
    pub(super) fn origin(&self, at: usize) -> usize {
        (0..DEPTH_MAX).fold(at, |at, _| self.all[at].causes.first().copied().unwrap_or(at))
    }

    /// The deletions of a key, the oldest first.
    pub(crate) fn of_key(&self, key: &[u8]) -> Vec<&'a Deletion> {
        self.all.iter().map(|it| it.deletion).filter(|it| *it.key == *key).collect()
    }

    /// Whether a deletion is one of those that [`Index::note_missing`] has added.
    pub(crate) fn is_after_end(&self, deletion: &Deletion) -> bool {
        deletion.began > self.index.last
    }

    /// The command that undoes exactly one deletion. `flags` are those for the source and the connection.
    pub(crate) fn command(&self, deletion: &Deletion, flags: &str) -> String {
        let words = self.layout.words(&deletion.key, &deletion.object.kind);
        match self.is_after_end(deletion) {
            true => format!("kelson undo {words}{flags}"),
            false => format!("kelson undo {words} --since {0} --until {0}{flags}", deletion.began),
        }
    }
}
