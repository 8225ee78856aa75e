//! The objects that the user has named, and their keys.

use bytes::Bytes;
use clap::ArgMatches;

use super::chapters::Chapter;
use crate::restore::split_name;

/// The words of the command line, each a key or a `TYPE/NAME`.
pub(super) struct Names {
    words: Vec<String>,
    pub(super) namespace: Option<String>,
}

impl Names {
    /// kubectl also takes a type as a word of its own, followed by names.
    pub(super) fn read(matches: &ArgMatches) -> Result<Self, String> {
        let given =
            Vec::from_iter(matches.get_many::<String>("object").into_iter().flatten().cloned());
        let words = match &given[..] {
            [kind, names @ ..] if !kind.contains('/') && !names.is_empty() => {
                names.iter().map(|name| format!("{kind}/{name}")).collect()
            }
            _ => given,
        };
        for word in words.iter().filter(|word| !word.starts_with('/')) {
            split_name(word)?;
        }
        Ok(Self { words, namespace: matches.get_one::<String>("namespace").cloned() })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// The first one that is a key, which tells the prefix of the cluster.
    pub(super) fn first_key(&self) -> Option<&[u8]> {
        self.words.iter().find(|word| word.starts_with('/')).map(String::as_bytes)
    }

    /// The outer error is final. The inner one has a type that this snapshot lacks, and that an older one may have.
    pub(super) fn keys_in(&self, chapter: &Chapter) -> Result<Result<Vec<Bytes>, &str>, String> {
        let resources = chapter.index.resources(&chapter.layout);
        let mut keys = Vec::new();
        for word in &self.words {
            let key = match word.starts_with('/') {
                true => Some(word.clone()),
                false => chapter.layout.key_of(&resources, word, self.namespace.as_deref())?,
            };
            match key {
                Some(key) => keys.push(Bytes::from(key)),
                None => return Ok(Err(split_name(word)?.0)),
            }
        }
        keys.sort_unstable();
        keys.dedup();
        Ok(Ok(keys))
    }

    /// The words for a command that is printed, each after a space.
    pub(super) fn repeated(&self) -> String {
        let namespace = self.namespace.iter().flat_map(|name| ["-n", name]);
        let words = namespace.chain(self.words.iter().map(String::as_str));
        words.map(|word| format!(" {}", kelson_report::text::quoted(word))).collect()
    }
}
