//! Follows the rows on disk, and gives the index their values in the form that the files have. So a value
//! is packed in memory once the feed has dropped it, unless the store is small.
//!
//! If a state was loaded without its values, this begins at the first row while the member serves. That
//! checks all values, and the newest ones come into memory as far as there is room.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use super::entry::IndexEntry;
use super::state::State;
use super::view::next_revision_key;
use crate::backend::engine::Values;
use crate::backend::persist::{Persister, Scan};
use crate::backend::recover::are_few;
use crate::base::packed::{DICTIONARY_MAX, Dictionary, DictionaryId, PackedValue};
use crate::base::row;
use crate::base::types::RevisionKey;

/// Limits for one step. Other reads of the disk and of the index wait for it.
const STEP_ROWS: usize = 256;
const STEP_BYTES: usize = 512 << 10;
/// Each read of a packed value unpacks it, so packing must save this part of it.
const GAIN_PART: u32 = 4;
/// Dictionaries may take this part of the memory for keys and values in addition ...
const DICTIONARIES_PART: i64 = 32;
/// ... and each is counted with so many bytes, because zstd has a copy and tables.
const DICTIONARY_BYTES: i64 = DICTIONARY_MAX as i64 * 5 / 2;
/// So many are allowed with any limit.
const DICTIONARIES_MIN: i64 = 4;

/// A position among the rows of one state.
#[derive(Default)]
pub(super) struct Reload {
    persister: Weak<Persister>,
    next: RevisionKey,
    /// The values up to this revision were not read when the state was loaded.
    skipped_until: i64,
    forecast: Forecast,
    /// Copies that only values in memory hold, so each goes with the last of these.
    dictionaries: HashMap<DictionaryId, Weak<Dictionary>>,
    /// The newest copy stays even without a value, because the next rows probably need it.
    newest_dictionary: Option<Arc<Dictionary>>,
    scratch: Vec<u8>,
}

/// Judges by the values so far how much memory the later ones need. Unit: bytes.
#[derive(Default)]
struct Forecast {
    /// What the values that are still to come need unpacked.
    ahead: i64,
    /// What the values so far need unpacked, and in the form that they take.
    passed: i64,
    passed_cost: i64,
}

impl Forecast {
    /// Whether the next value and all later ones fit.
    fn fits(&mut self, unpacked: i64, cost: i64, room: i64) -> bool {
        self.passed += unpacked;
        self.passed_cost += cost;
        let need = i128::from(self.ahead) * i128::from(self.passed_cost);
        self.ahead -= unpacked;
        cost <= room && need <= i128::from(room) * i128::from(self.passed)
    }
}

/// Whether packing would save little. It has a price: responses share the values with the store only while
/// none is packed. Otherwise they have copies, and must wait for that memory.
fn is_small(state: &State) -> bool {
    let index = state.index.read();
    let unpacked = index.memory() + index.unloaded();
    unpacked < state.memory.max / 2
        && are_few(unpacked.cast_unsigned(), state.storage.state_dir.cache_bytes)
}

impl Reload {
    /// Passes some rows; the index may grow to `target` bytes. Returns whether more may be due.
    pub(super) fn step(&mut self, state: &State, target: i64) -> bool {
        let persister = self.follow(state);
        let (is_skipped, is_small) = (self.next.main <= self.skipped_until, is_small(state));
        if !is_skipped && is_small {
            return false;
        }
        let until = if is_skipped {
            self.skipped_until
        } else {
            persister.durable_revision().min(state.feed.first() - 1)
        };
        let (from, end) = (self.next, RevisionKey { main: until + 1, sub: 0 });
        if from >= end || !is_skipped && persister.newest_long_revision() < from.main {
            self.next = from.max(end);
            return false;
        }
        let values = if is_skipped { Values::Read } else { Values::Skip };
        let scan =
            Scan { from, rows: STEP_ROWS, bytes: STEP_BYTES, values, wants_packed: !is_small };
        let Ok((rows, mut packed)) = persister.scan_with(scan) else { return false };
        let has_more = rows.last().is_some_and(|last| last.key < end);
        self.next = rows.last().map_or(end, |last| next_revision_key(last.key).min(end));
        if !is_skipped && packed.is_empty() {
            return has_more;
        }
        let mut index = state.index.write();
        if !Arc::ptr_eq(&persister, &state.persister()) {
            return true;
        }
        for row in rows.iter().filter(|row| row.key < end && !row.tombstone) {
            let value = packed.remove(&row.key).map(|row| row.value);
            if is_skipped || value.is_some() {
                let (room, whole) = (target - index.memory(), is_skipped.then_some(&row.kv[..]));
                let place = (row.key, row::leading_key(&row.kv));
                index.reshape(place, |entry| self.reshaped(state, entry, (value, whole), room));
            }
        }
        has_more
    }

    /// Returns the current persister. The position starts over when another state is installed.
    fn follow(&mut self, state: &State) -> Arc<Persister> {
        let has_skipped = state.memory.take_reload();
        // With this lock, the index and the persister belong to one state.
        let index = state.index.read();
        let persister = state.persister();
        if has_skipped || !Weak::ptr_eq(&self.persister, &Arc::downgrade(&persister)) {
            let newest = persister.newest_revision();
            self.persister = Arc::downgrade(&persister);
            self.next = RevisionKey { main: if has_skipped { 0 } else { newest + 1 }, sub: 0 };
            self.skipped_until = if has_skipped { newest } else { -1 };
            self.forecast = Forecast { ahead: index.unloaded(), ..Forecast::default() };
        }
        persister
    }

    /// The value as it may stay in memory; `None` if that is not worth it, or needs one dictionary too
    /// many.
    fn admit(&mut self, state: &State, value: PackedValue) -> Option<PackedValue> {
        if value.bytes.len() > (value.len - value.len / GAIN_PART) as usize {
            return None;
        }
        let id = value.dictionary.id;
        if let Some(dictionary) = self.dictionaries.get(&id).and_then(Weak::upgrade) {
            return Some(PackedValue { dictionary, ..value });
        }
        self.dictionaries.retain(|_, dictionary| dictionary.strong_count() > 0);
        let most = (state.memory.max / DICTIONARIES_PART / DICTIONARY_BYTES).max(DICTIONARIES_MIN);
        if self.dictionaries.len() as i64 >= most {
            return None;
        }
        let dictionary = Dictionary::new(value.dictionary.bytes.clone());
        self.dictionaries.insert(id, Arc::downgrade(&dictionary));
        self.newest_dictionary = Some(dictionary.clone());
        state.memory.set_partial();
        Some(PackedValue { dictionary, ..value })
    }

    /// The better form of an entry. There is a `whole` row if its value was skipped.
    fn reshaped(
        &mut self,
        state: &State,
        entry: &IndexEntry,
        (value, whole): (Option<PackedValue>, Option<&[u8]>),
        room: i64,
    ) -> Option<IndexEntry> {
        let value = value.and_then(|value| self.admit(state, value));
        if !entry.is_only_on_disk() {
            return Some(entry.packed(value?, &mut self.scratch));
        }
        let whole = whole?;
        let after = match value {
            Some(value) => entry.packed(value, &mut self.scratch),
            None => entry.loaded(whole),
        };
        let cost = after.memory() - entry.memory();
        let fits = self.forecast.fits(entry.unloaded_bytes(), cost, room);
        if !fits {
            state.memory.set_exceeded();
        }
        fits.then_some(after)
    }
}
