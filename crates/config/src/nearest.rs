//! Suggests a known name for a misspelled one.

/// Returns the known name that differs least from `name`; `None` if all differ too much.
pub(super) fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let most = name.len() / 5 + usize::from(name.len() > 3);
    let rated = known.map(|known| (distance(&name, known), known));
    rated.filter(|(distance, _)| *distance <= most).min().map(|(_, known)| known)
}

/// The number of letters to insert, remove or replace (Levenshtein).
fn distance(left: &str, right: &str) -> usize {
    let mut row: Vec<usize> = (0..=right.len()).collect();
    for (i, a) in left.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, b) in right.bytes().enumerate() {
            let replaced = diagonal + usize::from(a != b);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[right.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slips_are_recognized_and_other_words_are_not() {
        let known = || ["name", "data-dir", "listen-client-urls", "listen-peer-urls"].into_iter();
        let cases = [
            ("listen-client-url", Some("listen-client-urls")),
            ("LISTEN_CLIENT_URLS", Some("listen-client-urls")),
            ("lisen-per-urls", Some("listen-peer-urls")),
            ("datadir", Some("data-dir")),
            ("nope", None),
            ("foo", None),
            ("", None),
        ];
        for (written, meant) in cases {
            assert_eq!(nearest(written, known()), meant, "{written}");
        }
    }
}
