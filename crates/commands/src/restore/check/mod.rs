//! Decides what becomes of one selected key, from facts about the cluster as it is now. Nothing here reads or writes.

use kelson_kubernetes::{Address, ObjectKey, Stage, Value};
use kelson_report::text::shown;

use super::request::Policy;
use super::saved::Version;
use super::selection::{Doubt, Role, Selected};

#[cfg(test)]
mod tests;

/// What becomes of a selected key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The object is deleted or terminating, and the undo writes the saved version.
    Create,
    /// The object exists. The undo writes the saved content and keeps the present status.
    Revert,
    /// The undo overwrites another object or another value under the same key.
    Replace,
    /// The Job has failed because its pods were deleted. The undo restores its earlier status.
    Resume,
    /// The decision waits until the old pods of the object are deleted.
    Wait,
    /// The cluster has it.
    Exists,
    /// The cluster has other content, which stays without `--overwrite`.
    Conflict(&'static str),
    /// Why it need not come back.
    LeftOut(&'static str),
    /// It depends on a named object that was changed and not deleted, so it is no part of the plan.
    Unrelated,
    Refused(Refusal),
}

impl Fate {
    pub(super) fn is_written(&self) -> bool {
        matches!(self, Self::Create | Self::Revert | Self::Replace | Self::Resume)
    }
}

/// Why a key cannot come back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The history does not tell which version is meant.
    Doubt(Doubt),
    /// The names of the missing claims of a StatefulSet.
    Claims(Vec<String>),
    /// The object was recreated, and this other object has the new one as its owner.
    Dependent(String),
    /// The reason, and what the user can do.
    Because(String),
}

pub(super) fn refused(reason: impl Into<String>) -> Fate {
    Fate::Refused(Refusal::Because(reason.into()))
}

/// What the user must know about an object that is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Warning {
    /// Why a claim may not find its data. This makes the command fail.
    Data(String),
    /// A consequence.
    Note(&'static str),
}

/// The state of a namespace, a definition or an owner once the plan is carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// It was deleted, and comes back or has come back.
    Returns,
    /// It waits for its old pods.
    Waits,
    /// It exists.
    Stays,
    /// It is named, and was changed and not deleted.
    Changed,
    /// It is selected, but does not come back because of a conflict or a refusal.
    Blocked,
    /// It is missing or terminating, and is not written.
    Gone,
}

/// Everything that the decision on one key depends on. Names are for people.
pub(super) struct Facts<'a> {
    /// `None` for a plain key.
    pub(super) key: Option<ObjectKey<'a>>,
    pub(super) selected: &'a Selected,
    pub(super) saved: &'a Version,
    /// What the cluster has under the key.
    pub(super) now: Option<&'a Version>,
    /// Whether that differs from the saved version in more than its status and its identity.
    pub(super) differs: bool,
    /// Whether that differs from the saved version in more than its status and its metadata.
    pub(super) is_edited: bool,
    /// Its lease has ended.
    pub(super) has_expired: bool,
    /// Its namespace and its definition.
    pub(super) containers: Vec<(String, Standing)>,
    /// Its namespace or its definition is selected, too.
    pub(super) is_contained: bool,
    pub(super) owners: Vec<(String, Standing)>,
    /// A selected object that no controller makes has it as its owner.
    pub(super) has_dependents: bool,
    /// An object in the cluster that has, or may have, the present object under this key as its owner.
    pub(super) present_dependent: Option<String>,
    /// The versions that its definition has, if it is a custom resource.
    pub(super) defined_versions: Option<Vec<String>>,
    /// The versions in which the source may have stored the objects of that definition.
    pub(super) stored_versions: Vec<&'a str>,
    /// The objects in the cluster show that kube-apiserver uses its encryption key, and its version if that is alpha.
    pub(super) is_format_in_use: bool,
    /// One of its addresses that another object has.
    pub(super) taken_address: Option<(Address, String)>,
    /// The volume of a claim once the plan is carried out, or `None` if it is missing.
    pub(super) volume: Option<Value>,
    /// The claims of the pods of a StatefulSet that are missing, and do not come back.
    pub(super) missing_claims: Vec<String>,
    /// An unfinished pod of this Job is gone or terminating.
    pub(super) has_lost_pod: bool,
    /// One is terminating.
    pub(super) has_terminating_pod: bool,
    /// The command has already waited for terminating pods.
    pub(super) has_waited: bool,
}

pub(super) fn check(facts: &Facts<'_>, policy: Policy) -> (Fate, Option<Warning>) {
    let Some(key) = &facts.key else { return (of_plain_key(facts, policy), None) };
    let fate = match by_itself(facts, key, policy) {
        _ if is_unrelated(facts) => Fate::Unrelated,
        fate @ (Fate::Exists | Fate::Refused(_)) => fate,
        fate => obstacle(facts, key, &fate).unwrap_or(fate),
    };
    match (lost_data(facts), fate) {
        (Some(loss), Fate::Replace | Fate::Conflict(RECREATED)) => {
            (refused(format!("{loss}. The new claim stays")), None)
        }
        (Some(loss), Fate::Create) => (Fate::Create, Some(Warning::Data(loss))),
        (_, fate) => {
            let note = consequence(facts, key, &fate);
            (fate, note.map(Warning::Note))
        }
    }
}

const RECREATED: &str = "it was recreated";

fn of_plain_key(facts: &Facts<'_>, policy: Policy) -> Fate {
    match facts.now {
        Some(now) if now.digest == facts.saved.digest => Fate::Exists,
        // Kubernetes' events are plain keys in this sense.
        None if facts.has_expired
            && facts.saved.value != Value::Other
            && facts.selected.role != Role::Named =>
        {
            Fate::LeftOut("their leases have ended")
        }
        _ if facts.has_expired => refused("its lease has ended"),
        None => Fate::Create,
        Some(_) if policy.overwrites => Fate::Replace,
        Some(_) => Fate::Conflict("it has another value"),
    }
}

/// What an object has deleted while it lived is no part of the undo of a change.
fn is_unrelated(facts: &Facts<'_>) -> bool {
    let has_owner = |wanted| facts.owners.iter().any(|it| it.1 == wanted);
    facts.selected.role == Role::Linked
        && !facts.is_contained
        && has_owner(Standing::Changed)
        && !has_owner(Standing::Returns)
}

/// Compares the saved version with the present one.
fn by_itself(facts: &Facts<'_>, key: &ObjectKey<'_>, policy: Policy) -> Fate {
    let Facts { saved, selected, .. } = *facts;
    let wait = |pod: &str| match facts.has_waited {
        false => Fate::Wait,
        true => {
            refused(format!("{pod} is still terminating: repeat the command when that pod is gone"))
        }
    };
    let is_job = key.resource.0 == "jobs" && saved.value.stage() == Stage::Active;
    let is_same = facts.now.is_none_or(|now| now.is_same_object(saved));
    let is_deleted = facts.now.is_none_or(|now| now.value.is_terminating());
    if is_job && is_same && facts.has_terminating_pod && (is_deleted || selected.is_latest) {
        return wait("one of its old pods");
    }
    let Some(now) = facts.now else { return Fate::Create };
    let conflict = |reason, fate| if policy.overwrites { fate } else { Fate::Conflict(reason) };
    if now.digest == saved.digest {
        return Fate::Exists;
    }
    // A kubelet cannot call off the termination of a pod.
    if key.resource.0 == "pods" && now.value.is_terminating() {
        return wait("the old pod");
    }
    if !is_same {
        return match facts.differs || facts.has_dependents || now.value.is_marked() {
            true => conflict(RECREATED, Fate::Replace),
            false => Fate::Exists,
        };
    }
    // An operator may have given a terminating volume the policy `Retain`. The spec of a namespace has only finalizers.
    if now.value.is_terminating() && facts.is_edited && key.resource.0 != "namespaces" {
        return conflict(
            "it is terminating, and was changed after its saved version",
            Fate::Create,
        );
    }
    if now.value.is_marked() {
        return Fate::Create;
    }
    if is_job && selected.is_latest && facts.has_lost_pod && now.value.stage() == Stage::Failed {
        return Fate::Resume;
    }
    // These have no generation, and are hardly ever terminating.
    let is_data = matches!(key.resource.0, "configmaps" | "secrets");
    if now.value == Value::Opaque || saved.value == Value::Opaque {
        let is_emptied = facts.containers.iter().any(|it| it.1 == Standing::Returns);
        if is_emptied && key.resource.0 == "pods" {
            return wait("the old pod is encrypted, and perhaps");
        } else if is_emptied && !is_data {
            return Fate::Create;
        } else if !is_data && selected.role == Role::Named && !selected.is_latest {
            return conflict(
                "it has changed, and encryption hides whether it is terminating",
                Fate::Create,
            );
        }
    }
    // A namespace or a definition is also named to get its contents back.
    let is_meant = match key.resource.0 {
        "namespaces" => false,
        kelson_kubernetes::DEFINITIONS => policy.compares,
        _ => true,
    };
    if selected.is_latest || !facts.differs {
        Fate::Exists
    } else if policy.reverts && is_meant && selected.role != Role::Linked {
        Fate::Revert
    } else if policy.compares || is_meant {
        conflict("it has changed", Fate::Revert)
    } else {
        Fate::Exists
    }
}

/// What stands against writing an object. A conflict is checked too, so that `--overwrite` is advised only if it helps.
fn obstacle(facts: &Facts<'_>, key: &ObjectKey<'_>, fate: &Fate) -> Option<Fate> {
    let Facts { saved, selected, .. } = *facts;
    let is_named = selected.role == Role::Named;
    let is_generated = key.is_published() || saved.value.object().is_some_and(|it| it.is_generated);
    if is_generated && !(is_named && *fate == Fate::Revert) {
        return Some(match is_named {
            true => refused("a controller creates it. If its owner is deleted, restore the owner"),
            false => Fate::LeftOut("controllers recreate them"),
        });
    }
    if let Some(fate) = by_owners(facts, key) {
        return Some(fate);
    }
    match &selected.doubt {
        Some(Doubt::DeletedAgain) if !is_named => {
            return Some(Fate::LeftOut(
                "they were restored earlier, and have been deleted again since",
            ));
        }
        Some(doubt) => return Some(Fate::Refused(Refusal::Doubt(doubt.clone()))),
        None => {}
    }
    let is_missing = |it: &&(String, Standing)| matches!(it.1, Standing::Blocked | Standing::Gone);
    if let Some((title, _)) = facts.containers.iter().find(is_missing) {
        return Some(refused(format!("its {title} is deleted: restore that first")));
    }
    if !facts.missing_claims.is_empty() {
        return Some(Fate::Refused(Refusal::Claims(facts.missing_claims.clone())));
    }
    if let Some(dependent) = facts.present_dependent.as_ref() {
        return Some(Fate::Refused(Refusal::Dependent(dependent.clone())));
    }
    if let Some((address, other)) = &facts.taken_address {
        return Some(refused(format!(
            "{other} has its {address} now: free that, and repeat the command"
        )));
    }
    if saved.value.stage() == Stage::Reclaiming {
        return Some(refused(
            "it was released with the reclaim policy Delete, so its disk is probably deleted. If the disk exists, \
             restore the volume with a --to-time before its claim was deleted",
        ));
    }
    unreadable(facts, key).map(refused)
}

/// The garbage collector deletes an object whose owners are all gone.
fn by_owners(facts: &Facts<'_>, key: &ObjectKey<'_>) -> Option<Fate> {
    let (title, _) = facts.owners.first()?;
    let has = |wanted| facts.owners.iter().any(|it| it.1 == wanted);
    let role = facts.selected.role;
    let is_routine = key.resource.is_made_for_owner() && role != Role::Named;
    if has(Standing::Returns) {
        None
    } else if has(Standing::Stays) || has(Standing::Changed) {
        let is_emptied = facts.containers.iter().any(|it| it.1 == Standing::Returns);
        let is_obsolete = is_routine && !is_emptied && key.service_key().is_none();
        is_obsolete.then_some(Fate::LeftOut("their owners exist, and manage them"))
    } else if has(Standing::Waits) {
        Some(Fate::Wait)
    } else if is_routine || role == Role::Linked && !has(Standing::Blocked) {
        Some(Fate::LeftOut("their owners are not restored"))
    } else {
        Some(refused(format!("its owner {title} is deleted or was recreated: restore that first")))
    }
}

/// Why kube-apiserver could not decode the saved value. One such value makes each list of its resource fail.
fn unreadable(facts: &Facts<'_>, key: &ObjectKey<'_>) -> Option<String> {
    let saved = &facts.saved.value;
    let text = |it: &str| shown(it.as_bytes());
    if !saved.fits(key) {
        return Some(match saved.object() {
            Some(object) => format!(
                "its value is of the kind {}, which does not match its key",
                text(&object.kind)
            ),
            None => "its value is in an unknown format".to_owned(),
        });
    }
    let version = saved.object().and_then(|it| it.api_version.rsplit('/').next());
    let candidates = version.map_or_else(|| facts.stored_versions.clone(), |it| vec![it]);
    if let Some(defined) = &facts.defined_versions
        && let Some(dropped) = candidates.iter().find(|it| !defined.iter().any(|own| own == *it))
    {
        return Some(format!(
            "it {} stored in the version {}, which its definition no longer has: add that version to the definition, \
             and repeat the command",
            if version.is_some() { "is" } else { "may be" },
            text(dropped)
        ));
    }
    let now = facts.now.and_then(|it| it.value.object());
    if let Some((saved, now)) = saved.object().zip(now)
        && let Some(added) = now.stored_versions.iter().find(|it| !saved.versions.contains(it))
    {
        return Some(format!(
            "objects may be stored in its version {}, which the saved definition lacks",
            text(added)
        ));
    }
    if facts.is_format_in_use {
        return None;
    }
    let format = match (&facts.saved.encryption_key, saved.object()) {
        (Some(name), _) => format!("encrypted with the key {}", shown(name)),
        (None, Some(object)) => {
            format!("unencrypted, in the version {}", text(&object.api_version))
        }
        (None, None) => "unencrypted".to_owned(),
    };
    Some(format!(
        "it is stored {format}, and no object in the cluster shows that kube-apiserver still \
         reads that format. Let kube-apiserver store one object of this resource in the same \
         way, and repeat the command"
    ))
}

/// Why a claim may not find its data.
fn lost_data(facts: &Facts<'_>) -> Option<String> {
    let claim = facts.saved.value.object().filter(|it| it.kind == "PersistentVolumeClaim")?;
    let name = shown(claim.bound_to.as_ref()?.as_bytes());
    let state = match &facts.volume {
        None => format!("was deleted. If its disk still exists, restore persistentvolume/{name} too"),
        Some(volume) if volume.is_terminating() => {
            format!("is being deleted: restore persistentvolume/{name} too")
        }
        Some(volume) if volume.object()?.bound_to.as_ref().is_some_and(|uid| *uid != claim.uid) => {
            "has another claim now".to_owned()
        }
        Some(volume) if volume.stage() == Stage::Reclaiming => {
            "is released and has the reclaim policy Delete, so its disk is about to be deleted. Set the policy to \
             Retain at once, and check the disk"
                .to_owned()
        }
        Some(_) => return None,
    };
    Some(format!("its volume {name} {state}"))
}

fn consequence(facts: &Facts<'_>, key: &ObjectKey<'_>, fate: &Fate) -> Option<&'static str> {
    let is_behind = !facts.selected.is_latest && facts.saved.value.stage() == Stage::Active;
    match (key.resource.0, fate) {
        ("persistentvolumeclaims", Fate::Replace) => Some(
            "Kubernetes releases the volume of the new claim. A running pod keeps that volume, so delete the pods that \
             use the claim",
        ),
        ("cronjobs", Fate::Create | Fate::Replace) if is_behind => Some(
            "its status lacks the runs since the recovery point, so it will repeat its last scheduled run at once",
        ),
        ("jobs" | "pods", Fate::Create | Fate::Replace) if is_behind => Some(
            "it was unfinished at the recovery point, so it runs again even if it has finished since",
        ),
        _ => None,
    }
}
