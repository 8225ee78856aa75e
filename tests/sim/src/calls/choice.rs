//! Chooses which calls should fail. Every kind of call is included, but only some of the calls that
//! a phase repeats.

use std::collections::BTreeMap;

use super::course::Phase;
use super::inject::{Aim, Site};
use super::names::errors_of;
use super::trial::Failure;

/// How many of the possible failures to try.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// For each kind of call: the first call with each of its errors, and the middle and the last
    /// call with the most likely error.
    Some,
    /// Every call with each of its errors.
    All,
}

/// Which failures to try.
#[derive(Clone, Debug)]
pub struct Choice {
    /// How many of the possible failures.
    pub extent: Extent,
    /// If set, only calls with this name.
    pub call: Option<String>,
}

/// Lists the failures to try. `seen` contains the number of calls of each kind in each phase. For
/// each kind of call there is also one failure that is followed by a second one in the next start;
/// these second failures take turns.
pub fn failures(seen: &BTreeMap<Phase, BTreeMap<Site, u32>>, choice: &Choice) -> Vec<Failure> {
    let is_wanted = |site: &Site| choice.call.as_ref().is_none_or(|call| *call == site.call);
    let starts: Vec<Aim> = match seen.get(&Phase::Start) {
        Some(calls) => {
            calls.iter().flat_map(|(site, count)| aims(site, *count, Extent::Some)).collect()
        }
        None => Vec::new(),
    };
    let mut starts = starts.iter().cycle();
    let mut failures = Vec::new();
    for (phase, calls) in seen {
        for (site, count) in calls.iter().filter(|(site, _)| is_wanted(site)) {
            let aims = aims(site, *count, choice.extent);
            let single =
                aims.iter().map(|aim| Failure { phase: *phase, aim: aim.clone(), then: None });
            failures.extend(single);
            let first = aims.into_iter().next();
            let then = starts.next();
            if let (Some(aim), Some(then), false) = (first, then, *phase == Phase::Restore) {
                failures.push(Failure { phase: *phase, aim, then: Some(then.clone()) });
            }
        }
    }
    failures
}

fn aims(site: &Site, count: u32, extent: Extent) -> Vec<Aim> {
    let errors = errors_of(&site.call);
    let aim = |number, errno: &i32| Aim { site: site.clone(), number, errno: *errno };
    match extent {
        Extent::All => {
            (1..=count).flat_map(|number| errors.iter().map(move |e| aim(number, e))).collect()
        }
        Extent::Some => {
            let mut aims: Vec<Aim> = errors.iter().map(|errno| aim(1, errno)).collect();
            let mut more = vec![count / 2 + 1, count];
            more.retain(|number| *number > 1);
            more.dedup();
            aims.extend(more.into_iter().map(|number| aim(number, &errors[0])));
            aims
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_repeated_calls_some_are_chosen_or_all() {
        let site = |call: &str| Site { call: call.to_owned(), file: "data/x".to_owned() };
        let numbers = |call, count, extent| {
            let aims = aims(&site(call), count, extent);
            aims.iter().map(|aim| aim.number).collect::<Vec<_>>()
        };
        assert_eq!(numbers("read", 1, Extent::Some), [1]);
        assert_eq!(numbers("read", 2, Extent::Some), [1, 2]);
        assert_eq!(numbers("read", 78, Extent::Some), [1, 40, 78]);
        assert_eq!(numbers("open", 78, Extent::Some), [1, 1, 1, 40, 78]);
        assert_eq!(numbers("read", 78, Extent::All).len(), 78);
        assert_eq!(numbers("open", 3, Extent::All), [1, 1, 1, 2, 2, 2, 3, 3, 3]);
    }

    #[test]
    fn each_kind_of_call_fails_alone_and_before_a_start_that_fails_too() {
        let site = |call: &str| Site { call: call.to_owned(), file: "data/x".to_owned() };
        let seen = BTreeMap::from([
            (Phase::Start, BTreeMap::from([(site("read"), 2)])),
            (Phase::Rewrite, BTreeMap::from([(site("read"), 1), (site("sync"), 1)])),
        ]);
        let choice = Choice { extent: Extent::Some, call: None };
        let texts: Vec<_> = failures(&seen, &choice).iter().map(ToString::to_string).collect();
        assert_eq!(texts.len(), 2 + 1 + 2 + 2, "{texts:?}");
        for text in &texts {
            assert_eq!(Failure::parse(text).map(|failure| failure.to_string()), Ok(text.clone()));
        }
        let only = Choice { call: Some("sync".to_owned()), ..choice };
        assert!(failures(&seen, &only).iter().all(|failure| failure.aim.site.call == "sync"));
    }
}
