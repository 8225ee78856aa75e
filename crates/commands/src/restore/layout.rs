//! Which keys of a store belong to one cluster of Kubernetes, and what kubectl calls them.

use std::collections::BTreeSet;

use kelson_kubernetes::{ObjectKey, Resources};
use kelson_report::text::{quoted, shown};

/// The prefix of a cluster, and those of other clusters inside it.
pub(crate) struct Layout {
    prefix: String,
    inner: Vec<String>,
}

/// Whether a key that has the form of a namespace's is one. `kind` is empty if its value cannot be read.
pub(crate) fn is_namespace(key: &ObjectKey<'_>, kind: &str) -> bool {
    kind == "Namespace" || kind.is_empty() && key.name == "kube-system"
}

/// The parts of `TYPE/NAME`.
pub(crate) fn split_name(words: &str) -> Result<(&str, &str), String> {
    let parts = words
        .split_once('/')
        .filter(|(word, name)| !word.is_empty() && !name.is_empty() && !name.contains('/'));
    parts.ok_or_else(|| format!("expected TYPE/NAME, such as deployment/web, instead of {words:?}"))
}

fn is_below(key: &[u8], prefix: &str) -> bool {
    key.strip_prefix(prefix.as_bytes()).is_some_and(|rest| rest.starts_with(b"/"))
}

impl Layout {
    fn new(prefix: &str, prefixes: &BTreeSet<String>) -> Self {
        let inner = prefixes.iter().filter(|other| is_below(other.as_bytes(), prefix));
        Self { prefix: prefix.to_owned(), inner: inner.cloned().collect() }
    }

    /// The layout for keys that are no objects: it parses none.
    pub(crate) fn plain() -> Self {
        Self { prefix: String::new(), inner: vec![String::new()] }
    }

    /// Chooses among the prefixes that have namespaces. `given` is the value of `--etcd-prefix`.
    pub(crate) fn choose(prefixes: &BTreeSet<String>, given: Option<&str>) -> Result<Self, String> {
        // kube-apiserver cleans its flag in the same way.
        let given = given.map(|it| format!("/{}", it.trim_matches('/')));
        let given = given.as_deref().map(|it| it.trim_end_matches('/'));
        let all = Vec::from_iter(prefixes.iter().map(|prefix| shown(prefix.as_bytes())));
        match (given, prefixes.first()) {
            (_, None) => Ok(Self::new(given.unwrap_or("/registry"), prefixes)),
            (Some(given), _) if prefixes.contains(given) => Ok(Self::new(given, prefixes)),
            (None, Some(only)) if prefixes.len() == 1 => Ok(Self::new(only, prefixes)),
            _ => Err(format!(
                "the data has Kubernetes objects under {}: choose with --etcd-prefix",
                all.join(" and ")
            )),
        }
    }

    /// Whether a key lies below a prefix that has namespaces, or below kube-apiserver's default prefix.
    pub(crate) fn is_of_cluster(prefixes: &BTreeSet<String>, key: &[u8]) -> bool {
        is_below(key, "/registry") || prefixes.iter().any(|prefix| is_below(key, prefix))
    }

    /// That of the cluster which a key belongs to.
    pub(crate) fn of_key(prefixes: &BTreeSet<String>, key: &[u8]) -> Option<Self> {
        let known = prefixes.iter().rfind(|prefix| is_below(key, prefix)).map(String::as_str);
        Some(Self::new(known.or_else(|| Some(ObjectKey::parse(key)?.prefix))?, prefixes))
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// `None`: it is no key of an object of this cluster.
    pub(crate) fn parse<'a>(&'a self, key: &'a [u8]) -> Option<ObjectKey<'a>> {
        let is_own = |parts: &ObjectKey<'_>| {
            !parts.resource.is_internal() && !self.inner.iter().any(|inner| is_below(key, inner))
        };
        ObjectKey::below(&self.prefix, key).filter(is_own)
    }

    /// The key that `TYPE/NAME` stands for. As in kubectl, the namespace is `default` unless one is given.
    pub(crate) fn key_of(
        &self,
        resources: &Resources,
        words: &str,
        namespace: Option<&str>,
    ) -> Result<Option<String>, String> {
        let (word, name) = split_name(words)?;
        match resources.find(word)[..] {
            [] => Ok(None),
            [(resource, is_namespaced)] => {
                let namespace = is_namespaced.then(|| namespace.unwrap_or("default"));
                Ok(Some(ObjectKey { prefix: &self.prefix, resource, namespace, name }.join()))
            }
            ref all => {
                let names = Vec::from_iter(all.iter().map(|it| shown(it.0.name("").as_bytes())));
                Err(format!("{word} may mean {}: name one of these resources", names.join(" or ")))
            }
        }
    }

    /// Such as `deployment shop/web`.
    pub(crate) fn title(&self, key: &[u8], kind: &str) -> String {
        let Some(ObjectKey { resource, namespace, name, .. }) = self.parse(key) else {
            return shown(key);
        };
        let namespace = namespace.map(|it| format!("{it}/")).unwrap_or_default();
        shown(format!("{} {namespace}{name}", resource.name(kind)).as_bytes())
    }

    /// The words for a shell that name an object, such as `-n shop deployment/web`.
    pub(crate) fn words(&self, key: &[u8], kind: &str) -> String {
        let word = |text: &str| quoted(&shown(text.as_bytes())).into_owned();
        match self.parse(key).filter(|parts| parts.join().as_bytes() == key) {
            None => word(&String::from_utf8_lossy(key)),
            Some(ObjectKey { resource, namespace, name, .. }) => {
                let namespace = namespace.map(|it| format!("-n {} ", word(it))).unwrap_or_default();
                namespace + &word(&format!("{}/{name}", resource.name(kind)))
            }
        }
    }
}
