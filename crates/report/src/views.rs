//! Merges the reports of several members into one report. The reports differ while members cannot
//! reach each other, because an isolated member reports all other members as down.

use crate::findings;
use crate::model::{Member, Report};

/// Returns the view that has a leader and the most members. It names those that run but are missing in it.
#[must_use]
pub fn combine(first: Report, others: Vec<Report>) -> Report {
    let weight = |view: &Report| {
        let has_leader = view.states().any(|(_, state)| state.has_leader);
        (has_leader, view.states().count(), !view.is_restricted)
    };
    // Another cluster may have taken the address of a member.
    let others = Vec::from_iter(others.into_iter().filter(|it| it.cluster_id == first.cluster_id));
    let views = || std::iter::once(&first).chain(&others);
    let running = Vec::from_iter(views().flat_map(ids_with_state));
    let heavier = |best, view| if weight(view) > weight(best) { view } else { best };
    let mut best = views().fold(&first, heavier).clone();
    let named = views().find(|view| !view.is_anonymous()).filter(|_| best.is_anonymous());
    if let Some(named) = named {
        take_names(&mut best, named);
    }
    let is_cut_off = |member: &&mut Member| member.state.is_none() && running.contains(&member.id);
    best.members.iter_mut().filter(is_cut_off).for_each(|member| member.is_cut_off = true);
    // An unchanged view keeps the findings of its member, which may be of a newer version.
    if named.is_some()
        || best.members.iter().any(|member| {
            member.is_cut_off || member.is_unreachable || !member.client_error.is_empty()
        })
    {
        best.findings = findings::find(&best);
    }
    best
}

/// A member that is not ready shows no names to anybody, but its view may be the fullest.
fn take_names(anonymous: &mut Report, named: &Report) {
    for member in &mut anonymous.members {
        let Some(known) = named.members.iter().find(|it| it.id == member.id) else { continue };
        if anonymous.served_by == member.id {
            anonymous.served_by.clone_from(&known.name);
        }
        member.name.clone_from(&known.name);
        member.client_urls.clone_from(&known.client_urls);
        member.peer_urls.clone_from(&known.peer_urls);
    }
}

fn ids_with_state(view: &Report) -> Vec<String> {
    view.members
        .iter()
        .filter(|member| member.state.is_some())
        .map(|member| member.id.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::State;

    /// What the first of the `reached` members reports. `a` leads those that it reaches.
    fn view(reached: &str) -> Report {
        let round_trips_ms = reached.chars().map(|id| (id.to_string(), 1.0)).collect();
        let state = State { has_leader: reached.contains('a'), round_trips_ms, ..State::default() };
        let members = ["a", "b", "c"].map(|id| Member {
            id: id.to_owned(),
            name: id.to_owned(),
            state: reached.contains(id).then(|| State { is_leader: id == "a", ..state.clone() }),
            ..Member::default()
        });
        let mut view = Report {
            members: members.into(),
            served_by: reached[..1].to_owned(),
            ..Report::default()
        };
        view.findings = findings::find(&view);
        view
    }

    fn titles(first: Report, others: Vec<Report>) -> Vec<String> {
        combine(first, others).findings.into_iter().map(|finding| finding.title).collect()
    }

    #[test]
    fn a_member_that_is_cut_off_is_told_from_a_dead_one() {
        assert_eq!(titles(view("b"), vec![view("ac"), view("ca")]), ["b runs, but is cut off"]);
        assert_eq!(titles(view("ca"), vec![view("b")]), ["b runs, but is cut off"]);
        assert_eq!(titles(view("ca"), vec![view("ac")]), ["b does not answer"]);
        let stranger = Report { cluster_id: "other".to_owned(), ..view("abc") };
        assert_eq!(titles(view("ca"), vec![stranger]), ["b does not answer"]);
    }

    #[test]
    fn a_member_is_cut_off_if_the_etcds_have_a_leader() {
        let mut own = view("b");
        for at in [0, 2] {
            own.members[at].is_cut_off = true;
            own.members[at].has_other_leader = true;
        }
        assert_eq!(titles(own, vec![]), ["b runs, but is cut off"]);
    }

    #[test]
    fn members_that_run_are_not_given_up() {
        let is_given_up = |unreachable: &[usize], others| {
            let mut own = view("b");
            unreachable.iter().for_each(|at| own.members[*at].is_unreachable = true);
            combine(own, others).findings.iter().any(|finding| {
                finding.fix.contains("kelson recover") || finding.fix.contains("member remove")
            })
        };
        assert!(is_given_up(&[0, 2], vec![]));
        assert!(!is_given_up(&[], vec![]), "as on the page of a member that is cut off");
        assert!(!is_given_up(&[0], vec![]));
        assert!(!is_given_up(&[0, 2], vec![view("c")]));
    }
}
