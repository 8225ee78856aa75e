//! Which deletions belong together: Kubernetes deletes the contents of a namespace, the objects of a definition, and
//! the dependents of an owner.

use std::collections::HashMap;

use kelson_kubernetes::ObjectKey;

use super::index::{Deletion, Index, PAUSE_MAX};
use super::layout::Layout;

/// Longer chains of owners are circles.
pub(super) const DEPTH_MAX: usize = 16;

/// The deletions of one cluster in a history.
pub(crate) struct Deletions<'a> {
    pub(crate) index: &'a Index,
    pub(crate) layout: &'a Layout,
    /// In the order of their beginnings, each with the parts of its key.
    all: Vec<(&'a Deletion, ObjectKey<'a>)>,
    /// The deletion that has led to each, which may be itself.
    causes: Vec<usize>,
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
        let parent = |(own, key): &(&Deletion, ObjectKey<'_>)| {
            let last = |found: Option<&Vec<usize>>| {
                let found = found?;
                found[..found.partition_point(|at| all[*at].0.began <= own.began)].last().copied()
            };
            let of_key = |key: Option<String>| last(by_key.get(key?.as_bytes()));
            let lasts = |end: Option<i64>| end.is_none_or(|end| own.began <= end);
            let containers = [key.namespace_key(), key.definition_key()].map(of_key);
            let container = containers.into_iter().flatten().find(|at| lasts(all[*at].0.ended));
            let owners = own.object.owners.iter().map(|owner| last(by_id.get(owner)));
            let mut owners = owners.chain([of_key(key.service_key())]).flatten();
            // To delete a claim when it is scaled down, a StatefulSet makes its pod the owner. That is no routine.
            let is_scaled_down = |owner: &ObjectKey<'_>| {
                (key.resource.0, owner.resource.0) == ("persistentvolumeclaims", "pods")
                    && key.name.ends_with(owner.name)
            };
            container.or_else(|| {
                owners.find(|at| lasts(all[*at].0.undone) && !is_scaled_down(&all[*at].1))
            })
        };
        let parents = Vec::from_iter(all.iter().map(parent));
        let cause = |at| (0..DEPTH_MAX).fold(at, |at: usize, _| parents[at].unwrap_or(at));
        let causes = (0..all.len()).map(cause).collect();
        Self { index, layout, all, causes }
    }

    /// The last deletion of a key, and the one that has led to it.
    pub(crate) fn last_of(&self, key: &[u8]) -> Option<[&'a Deletion; 2]> {
        let at = self.all.iter().rposition(|(deletion, _)| *deletion.key == *key)?;
        Some([self.all[at].0, self.all[self.causes[at]].0])
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &'a Deletion> {
        self.all.iter().map(|it| it.0)
    }

    /// Those that somebody has asked for, each with the number and the bytes of all objects that it has taken.
    pub(crate) fn requested(&self) -> Vec<(&'a Deletion, ObjectKey<'a>, [usize; 2])> {
        let mut sizes = vec![[0, 0]; self.all.len()];
        for ((deletion, _), cause) in self.all.iter().zip(&self.causes) {
            sizes[*cause][0] += 1;
            sizes[*cause][1] += deletion.object.bytes;
        }
        let is_requested = |at: &usize| {
            let (deletion, key) = &self.all[*at];
            let is_routine = key.resource.is_made_for_owner() && !deletion.object.owners.is_empty();
            self.causes[*at] == *at && !is_routine && !key.resource.is_transient()
        };
        (0..self.all.len())
            .filter(is_requested)
            .map(|at| (self.all[at].0, self.all[at].1, sizes[at]))
            .collect()
    }

    /// The requested deletions of objects without an owner in a namespace.
    pub(crate) fn ownerless_in(&self, namespace: &str) -> Vec<&'a Deletion> {
        let own = self.requested().into_iter().filter(|it| it.1.namespace == Some(namespace));
        own.map(|it| it.0).filter(|deletion| deletion.object.owners.is_empty()).collect()
    }

    /// Whether one deletion follows another so closely that one command may have asked for both.
    pub(crate) fn follows(&self, earlier: &Deletion, later: &Deletion) -> bool {
        !self.index.clock.are_apart(earlier.began, later.began, PAUSE_MAX)
    }
}
