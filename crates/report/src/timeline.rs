//! Merges the events of all members into one timeline. An event that several members report appears
//! once, with the names of those members.

use std::collections::HashMap;

use crate::events::Event;
use crate::model::Member;

/// Members notice the same thing within this time. Unit: milliseconds.
const SAME_TIME: i64 = 10_000;

/// A member notices these by itself. All others it learns from the log, however late.
const NOTICED: [&str; 3] = ["no-answer", "answer", "hand-over"];

/// The events that the states have, the oldest first, by the clock of the member that has asked.
#[must_use]
pub fn timeline(members: &[Member]) -> Vec<Event> {
    let mut told = Vec::new();
    for member in members {
        told.extend(member.state.iter().flat_map(|state| &state.events).map(|event| Event {
            unix_ms: event.unix_ms.saturating_sub(member.clock_offset_ms),
            seen_by: vec![member.name.clone()],
            ..event.clone()
        }));
    }
    told.sort_by_key(|event| event.unix_ms);
    let mut line: Vec<Event> = Vec::new();
    let mut newest: HashMap<_, usize> = HashMap::new();
    for mut event in told {
        // The first to see a new leader knows the cause best, so the code does not count.
        let code = if event.term > 0 { String::new() } else { event.code.clone() };
        let subject = (code, event.member.clone(), event.term);
        if let Some(first) = newest.get(&subject).map(|at| &mut line[*at])
            && is_same(first, &event)
        {
            first.seen_by.append(&mut event.seen_by);
            first.seen_by.sort_unstable();
            first.seen_by.dedup();
            continue;
        }
        // A member has no name until it has started.
        if let Some(about) = members.iter().find(|member| member.id == event.member) {
            event.text = event.text.replace(&about.id, &about.name);
        }
        newest.insert(subject, line.len());
        line.push(event);
    }
    line
}

/// For two events about the same.
fn is_same(first: &Event, later: &Event) -> bool {
    let is_near = later.unix_ms.saturating_sub(first.unix_ms) <= SAME_TIME;
    let is_repeated = first.term == 0 && first.seen_by.contains(&later.seen_by[0]);
    !first.member.is_empty() && !is_repeated && (is_near || !NOTICED.contains(&&first.code[..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::State;

    fn member(name: &str, clock_offset_ms: i64, events: &[(i64, &str, &str, u64)]) -> Member {
        let events = events.iter().map(|&(second, code, member, term)| Event {
            unix_ms: second * 1000 + clock_offset_ms,
            code: code.to_owned(),
            text: format!("{code} {member}"),
            member: member.to_owned(),
            term,
            ..Event::default()
        });
        let state = Some(State { events: events.collect(), ..State::default() });
        Member {
            id: format!("0{name}"),
            name: name.to_owned(),
            clock_offset_ms,
            state,
            ..Member::default()
        }
    }

    #[test]
    fn what_several_members_tell_stands_once() {
        let lost = |second| (second, "no-answer", "0c", 0);
        let members = [
            member("a", 0, &[(1, "start", "", 0), lost(2), (3, "election", "0a", 2), lost(7)]),
            member("b", -3_600_000, &[(2, "start", "", 0), lost(3), lost(60)]),
            member("c", 0, &[(90, "leader", "0a", 2)]),
        ];
        let rows = timeline(&members)
            .into_iter()
            .map(|it| format!("{}: {}", it.text, it.seen_by.concat()));
        assert_eq!(
            rows.collect::<Vec<_>>(),
            [
                "start : a",
                "no-answer c: ab",
                "start : b",
                "election a: ac",
                "no-answer c: a",
                "no-answer c: b"
            ]
        );
    }
}
