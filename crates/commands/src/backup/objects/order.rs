//! The order in which objects come back, so that the controllers leave them alone.
//!
//! - kube-apiserver refuses to create or update objects in a namespace that does not exist. So its contents come
//!   first, and no controller makes a replacement for what is still missing.
//! - The garbage collector deletes an object whose owner does not exist. So owners come first.
//! - It also remembers the UIDs of deleted owners. If it hears of a pod before its ReplicaSet, it examines that
//!   one, finds its Deployment in that memory, and deletes it. So an owner that has an owner comes a wave before
//!   its dependents. Those of an object without one come with it.

use std::collections::{BTreeMap, BTreeSet};

use super::saved::{Id, Snapshot};

/// Deeper chains of owners are circles.
const DEPTH_MAX: usize = 16;

/// Objects that are written without a pause, each after its owners.
pub(super) type Wave = Vec<Id>;

/// The waves before the namespaces are back, and those from then on.
pub(super) fn waves(snapshot: &Snapshot, chosen: &BTreeSet<Id>) -> [Vec<Wave>; 2] {
    let object = |id: Id| &snapshot.objects[id];
    let above = |id: Id| {
        let above = snapshot.owners[id].iter().copied().chain(snapshot.definition_of(id));
        above.filter(|above| chosen.contains(above))
    };
    let mut by_age = Vec::from_iter(chosen.iter().copied());
    by_age.sort_by_key(|id| object(*id).created);
    // Whether each needs a namespace as its owner, and its depth.
    let mut ranks =
        BTreeMap::from_iter(by_age.iter().map(|id| (*id, (object(*id).is_namespace(), 0))));
    for _ in 0..DEPTH_MAX {
        let mut has_changed = false;
        for &id in &by_age {
            let below = above(id).map(|above| (ranks[&above].0, ranks[&above].1 + 1));
            let (is_late, depth) = below.fold(ranks[&id], Ord::max);
            let rank = (is_late, depth.min(DEPTH_MAX));
            has_changed |= ranks.insert(id, rank) != Some(rank);
        }
        if !has_changed {
            break;
        }
    }
    // The owners of an opaque object are not known, but they are nearly always older. One watch tells of the objects
    // of one resource, in their order.
    let known: BTreeSet<Id> = by_age.iter().flat_map(|id| above(*id)).collect();
    let is_unknown = |id: &Id| {
        object(*id).is_opaque()
            && object(*id).lease == 0
            && !object(*id).is_namespace()
            && !known.contains(id)
    };
    let placed = ranks.iter().filter(|(id, rank)| !rank.0 && !is_unknown(id));
    let first = placed.map(|(_, rank)| rank.1 + 1).max().unwrap_or(0);
    by_age.retain(is_unknown);
    let runs = by_age.chunk_by(|one, next| object(*one).resource() == object(*next).resource());
    for (run, depth) in runs.zip(first..) {
        ranks.extend(run.iter().map(|id| (*id, (false, depth))));
    }
    let mut ordered = Vec::from_iter(chosen.iter().copied());
    ordered.sort_by_key(|id| (ranks[id], object(*id).created));
    let wave = |id: &Id| (ranks[id].0, ranks[id].1.max(1));
    let mut phases = [Vec::new(), Vec::new()];
    for ids in ordered.chunk_by(|one, next| wave(one) == wave(next)) {
        phases[usize::from(wave(&ids[0]).0)].push(ids.to_vec());
    }
    phases
}
