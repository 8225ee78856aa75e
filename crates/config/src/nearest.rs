//! Suggests a known name for a misspelled one.

/// Returns the known name that differs least from `name`; `None` if all differ too much.
pub(super) fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let most = name.len() / 5 + usize::from(name.len() > 3);
    let name = name.into_bytes();
    let rated = known.map(|known| (strsim::generic_levenshtein(&name, &Vec::from(known)), known));
    rated.filter(|(distance, _)| *distance <= most).min().map(|(_, known)| known)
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
