//! The findings about members whose keys differ.

use crate::majority::{UNDECIDED, replacement};
use crate::model::{Finding, Member, Report, State};

/// Each member that is wrong, and those between which nothing is decided.
pub(crate) fn differences(report: &Report) -> Vec<Finding> {
    let named_in = |list: fn(&State) -> &Vec<String>| -> Vec<&Member> {
        let is_named = |id| report.states().any(|(_, state)| list(state).contains(id));
        report.members.iter().filter(|member| is_named(&member.id)).collect()
    };
    let finding = |title, evidence: &str, fix: &str| Finding {
        code: "different-keys".to_owned(),
        is_urgent: true,
        is_remark: false,
        title,
        evidence: evidence.to_owned(),
        fix: format!("Do not migrate or roll back a member now. {fix}"),
    };
    let wrong = named_in(|state| &state.wrong_keys);
    let each = wrong.iter().map(|Member { id, name, etcd_version, .. }| {
        let binary = if etcd_version.is_empty() { "" } else { "The etcd on " };
        let evidence =
            "The hash of its keys differs from that of a majority of the voters. Clients of this \
             member may read wrong values.";
        finding(format!("{binary}{name} has wrong keys"), evidence, &replacement(id))
    });
    let mut found: Vec<Finding> = each.collect();
    let disputed = named_in(|state| &state.disputed_keys);
    if wrong.is_empty() && !disputed.is_empty() {
        let names: Vec<&str> = disputed.iter().map(|member| member.name.as_str()).collect();
        let title = format!("The keys of {} are not all the same", names.join(", "));
        found.push(finding(title, "No hash has a majority of the voters.", UNDECIDED));
    }
    found
}

/// The fix for a CORRUPT alarm.
pub(crate) fn alarm_fix(report: &Report, id: &str) -> String {
    if report.members.iter().all(|member| member.id != id) {
        let check =
            "If `kelson endpoint hashkv --cluster` shows one hash, run `kelson alarm disarm`.";
        return format!("The alarm names no member of the cluster. {check} If not: {UNDECIDED}");
    }
    // A leading etcd names the members that differ from itself, also if it is the damaged one.
    if report.members.iter().any(|member| member.state.is_none()) {
        return "Run `kelson endpoint hashkv --cluster`. Remove only a member whose hash differs from that \
                of a majority, and run `kelson alarm disarm`."
            .to_owned();
    }
    format!("Run `kelson member remove {id}` and `kelson alarm disarm`.")
}
