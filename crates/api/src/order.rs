//! Other names for the standard library's stable sorts and for `collect`, kept for programs that use them.

use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Stable sorts.
pub trait OrderBy<T> {
    /// The same as `sort_by`.
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering);

    /// The same as `sort_by_cached_key`.
    fn order_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> OrderBy<T> for [T] {
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering) {
        self.sort_by(compare);
    }

    fn order_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        self.sort_by_cached_key(key);
    }
}

/// Collects pairs into a map.
pub trait IntoMap<K: Ord, V>: IntoIterator<Item = (K, V)> + Sized {
    /// The same as `collect`: of equal keys, the last value stays.
    fn into_map(self) -> BTreeMap<K, V> {
        self.into_iter().collect()
    }
}

impl<K: Ord, V, I: IntoIterator<Item = (K, V)>> IntoMap<K, V> for I {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_short_list_is_ordered_as_by_the_standard_library() {
        for (len, digits) in (0..7).flat_map(|len| (0..4_u32.pow(len)).map(move |it| (len, it))) {
            let items = Vec::from_iter((0..len).map(|at| (digits >> (2 * at) & 3, at)));
            let [mut wanted, mut compared, mut keyed] = [(); 3].map(|()| items.clone());
            wanted.sort_by_key(|item| item.0);
            compared.order_by(|one, other| one.0.cmp(&other.0));
            keyed.order_by_key(|item| item.0);
            assert_eq!((&compared, &keyed), (&wanted, &wanted));
            assert_eq!(items.clone().into_map(), BTreeMap::from_iter(items));
        }
    }
}
