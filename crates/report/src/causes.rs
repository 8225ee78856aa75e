//! The causes of the events in a state or a report. They travel beside it, as the JSON field `causes`,
//! because programs build the structs of the model, which therefore get no further field.

use std::collections::BTreeMap;

use kelson_api::EventCause;
use serde::{Deserialize, Serialize};

use crate::events::{Event, Recorded};

/// The words by which a version without causes tells them. Such a version also looks for these words
/// in the events of newer members.
const FORMER_WORDS: [(EventCause, &str); 4] = [
    (EventCause::HostVanished, "stopped answering"),
    (EventCause::LeaderCrashed, "connections, so an election"),
    (EventCause::LeaderSlow, "more slowly"),
    (EventCause::LeadershipAvoided, "--avoid-leadership"),
];

/// For the text of each event that has a cause, the name of that cause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Causes {
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    causes: BTreeMap<String, String>,
}

impl Causes {
    /// The causes that a member has recorded.
    #[must_use]
    pub fn of(events: &[Recorded]) -> Self {
        let known = events.iter().filter(|it| !it.cause.is_empty());
        Self { causes: known.map(|it| (it.event.text.clone(), it.cause.clone())).collect() }
    }

    /// Reads what [`Causes::beside`] has added. The JSON of an older member has nothing.
    #[must_use]
    pub fn read(json: &[u8]) -> Self {
        serde_json::from_slice(json).unwrap_or_default()
    }

    /// A state or a report with these causes as a further field.
    pub fn beside<'a, T: Serialize>(&'a self, content: &'a T) -> impl Serialize {
        #[derive(Serialize)]
        struct Both<'a, T> {
            #[serde(flatten)]
            content: &'a T,
            #[serde(flatten)]
            causes: &'a Causes,
        }
        Both { content, causes: self }
    }

    /// Adds the causes of another member.
    pub fn add(&mut self, other: Self) {
        self.causes.extend(other.causes);
    }

    /// The causes of these events alone, so that no text of another one is given away.
    #[must_use]
    pub fn only_of<'a>(&self, events: impl Iterator<Item = &'a Event>) -> Self {
        let known = events.filter_map(|event| self.causes.get_key_value(&event.text));
        Self { causes: known.map(|(text, cause)| (text.clone(), cause.clone())).collect() }
    }

    pub(crate) fn is(&self, event: &Event, cause: EventCause) -> bool {
        match self.causes.get(&event.text) {
            Some(name) => name == cause.name(),
            None => FORMER_WORDS.iter().any(|it| it.0 == cause && event.text.contains(it.1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::State;

    fn slow(text: &str) -> Recorded {
        let cause = EventCause::LeaderSlow.name().to_owned();
        Recorded { event: Event::now("hand-over", text), cause }
    }

    #[test]
    fn causes_travel_beside_a_state_that_older_versions_still_read() {
        let recorded = [slow("in any words")];
        let state = State { events: vec![recorded[0].event.clone()], ..State::default() };
        let json = serde_json::to_vec(&Causes::of(&recorded).beside(&state)).expect("JSON");
        let read: State = serde_json::from_slice(&json).expect("a state");
        assert_eq!(read.events, state.events);
        assert!(Causes::read(&json).is(&read.events[0], EventCause::LeaderSlow));
        assert!(!Causes::read(&json).is(&read.events[0], EventCause::LeaderCrashed));
        let older = serde_json::to_vec(&state).expect("JSON");
        assert_eq!(Causes::read(&older), Causes::default());
    }

    #[test]
    fn the_text_of_a_hidden_event_is_not_given_away() {
        let recorded = [slow("shown"), slow("hidden")];
        let shown = Causes::of(&recorded).only_of([&recorded[0].event].into_iter());
        assert_eq!(shown, Causes::of(&recorded[..1]));
    }
}
