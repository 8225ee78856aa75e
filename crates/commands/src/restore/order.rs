//! The order in which objects come back. Only kube-controller-manager is paused, so an operator must find all that it
//! has made when it hears of its resource: dependents come before their owners, and a namespace comes last. Until
//! then, kube-apiserver lets nobody create anything in it.
//!
//! So an object that exists tells that its dependents were written, also after an interruption.

use kelson_kubernetes::Value;

use super::deletions::DEPTH_MAX;
use super::saved::{Id, Saved};

/// Sorts objects so that each comes before what Kubernetes would delete it with. Plain keys keep the order in which they
/// were written.
pub(super) fn dependents_first(saved: &Saved<'_>) -> Vec<Id> {
    // Nothing links a workload or a custom resource to the claims and the Secrets that it uses.
    let least = |id: Id| match saved.resource(id) {
        resource if resource.0 == "namespaces" => 3 * DEPTH_MAX,
        resource if resource.group().is_some() => DEPTH_MAX,
        resource if matches!(resource.0, "configmaps" | "persistentvolumeclaims" | "secrets") => 0,
        _ => 1,
    };
    let mut levels = Vec::from_iter(saved.ids().map(least));
    let links =
        saved.ids().flat_map(|id| saved.above(id).into_iter().map(move |above| (id, above)));
    let links = Vec::from_iter(links);
    for _ in 0..DEPTH_MAX {
        let mut has_changed = false;
        for &(id, above) in &links {
            has_changed |= levels[above] <= levels[id];
            levels[above] = levels[above].max(levels[id] + 1);
        }
        if !has_changed {
            break;
        }
    }
    let mut ordered = Vec::from_iter(saved.ids());
    ordered.sort_by_cached_key(|&id| {
        let item = &saved.items[id];
        // The owners of an opaque object are not known, but they are nearly always older.
        let age = saved.parts(id).map_or(item.selected.version, |_| -item.version.created);
        (levels[id], item.version.value != Value::Opaque, age)
    });
    ordered
}
