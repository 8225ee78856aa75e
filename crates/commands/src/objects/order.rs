//! The order in which objects come back. Only kube-controller-manager is paused, so an operator must find all that it
//! has made when it hears of its resource: dependents come before their owners, and a namespace comes last. Until
//! then, kube-apiserver lets nobody create anything in it.
//!
//! So an object that exists tells that its dependents were written, also after an interruption.

use std::collections::BTreeSet;

use kelson_kubernetes::Value;

use super::deletions::DEPTH_MAX;
use super::saved::{Id, Snapshot};

/// Sorts objects so that each comes before what Kubernetes would delete it with.
pub(super) fn dependents_first(snapshot: &Snapshot<'_>, chosen: &BTreeSet<Id>) -> Vec<Id> {
    // Nothing links a workload or a custom resource to the claims and the Secrets that it uses.
    let least = |id: Id| match snapshot.resource(id) {
        resource if resource.0 == "namespaces" => 3 * DEPTH_MAX,
        resource if resource.group().is_some() => DEPTH_MAX,
        resource if matches!(resource.0, "configmaps" | "persistentvolumeclaims" | "secrets") => 0,
        _ => 1,
    };
    let mut levels = vec![0; snapshot.objects.len()];
    chosen.iter().for_each(|id| levels[*id] = least(*id));
    for _ in 0..DEPTH_MAX {
        let mut has_changed = false;
        for &id in chosen {
            for above in snapshot.above(id) {
                has_changed |= levels[above] <= levels[id];
                levels[above] = levels[above].max(levels[id] + 1);
            }
        }
        if !has_changed {
            break;
        }
    }
    let mut ordered = Vec::from_iter(chosen.iter().copied());
    // The owners of an opaque object are not known, but they are nearly always older.
    ordered.sort_by_key(|id| {
        (levels[*id], *snapshot.value(*id) != Value::Opaque, -snapshot.objects[*id].version.created)
    });
    ordered
}
