//! The names of Kubernetes resources, both as they appear in keys and as kubectl accepts them.

use std::collections::BTreeMap;

/// The resource of the definitions of custom resources.
pub const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";

/// The built-in resources that have a short name, or another name in keys than in the API: the name in keys, the
/// kind in lower case, and the short name. All others are found in the data.
const NAMESPACED: [(&str, &str, &str); 20] = [
    ("configmaps", "configmap", "cm"),
    ("controllers", "replicationcontroller", "rc"),
    ("cronjobs", "cronjob", "cj"),
    ("daemonsets", "daemonset", "ds"),
    ("deployments", "deployment", "deploy"),
    ("events", "event", "ev"),
    ("horizontalpodautoscalers", "horizontalpodautoscaler", "hpa"),
    ("ingress", "ingress", "ing"),
    ("jobs", "job", ""),
    ("limitranges", "limitrange", "limits"),
    ("networkpolicies", "networkpolicy", "netpol"),
    ("persistentvolumeclaims", "persistentvolumeclaim", "pvc"),
    ("poddisruptionbudgets", "poddisruptionbudget", "pdb"),
    ("pods", "pod", "po"),
    ("replicasets", "replicaset", "rs"),
    ("resourcequotas", "resourcequota", "quota"),
    ("serviceaccounts", "serviceaccount", "sa"),
    ("services/endpoints", "endpoints", "ep"),
    ("services/specs", "service", "svc"),
    ("statefulsets", "statefulset", "sts"),
];
const CLUSTER_WIDE: [(&str, &str, &str); 10] = [
    (DEFINITIONS, "customresourcedefinition", "crd"),
    ("apiregistration.k8s.io/apiservices", "apiservice", ""),
    ("certificatesigningrequests", "certificatesigningrequest", "csr"),
    ("ipaddresses", "ipaddress", "ip"),
    ("minions", "node", "no"),
    ("namespaces", "namespace", "ns"),
    ("persistentvolumes", "persistentvolume", "pv"),
    ("priorityclasses", "priorityclass", "pc"),
    ("storageclasses", "storageclass", "sc"),
    ("volumeattributesclasses", "volumeattributesclass", "vac"),
];
/// The built-in groups whose names do not end with `.k8s.io`.
const SHORT_GROUPS: [&str; 5] = ["", "apps", "autoscaling", "batch", "policy"];

/// The name of a resource in keys, such as `pods`, `services/specs` or `example.com/widgets`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resource<'a>(pub &'a str);

impl<'a> Resource<'a> {
    fn built_in(self) -> Option<(&'static str, &'static str, &'static str)> {
        NAMESPACED.into_iter().chain(CLUSTER_WIDE).find(|it| it.0 == self.0)
    }

    /// The group, if it is a custom resource.
    #[must_use]
    pub fn group(self) -> Option<&'a str> {
        let group = self.0.split_once('/')?.0;
        (group.contains('.') && self.built_in().is_none()).then_some(group)
    }

    fn plural(self) -> &'a str {
        self.0.rsplit('/').next().unwrap_or(self.0)
    }

    /// The name of its definition, if it is a custom resource.
    #[must_use]
    pub fn definition(self) -> Option<String> {
        Some(format!("{}.{}", self.plural(), self.group()?))
    }

    /// Whether its name is that of this kind, by the usual rules of English.
    #[must_use]
    pub fn is_of_kind(self, kind: &str) -> bool {
        let kind = kind.to_ascii_lowercase();
        match self.built_in() {
            Some((_, own, _)) => own == kind,
            None => is_plural(self.plural(), &kind),
        }
    }

    /// What kubectl calls it. `kind` is empty if none of its objects can be read.
    #[must_use]
    pub fn name(self, kind: &str) -> String {
        let name = match self.built_in() {
            Some((_, own, _)) => own.to_owned(),
            None if kind.is_empty() && self.0 == "secrets" => "secret".to_owned(),
            None if kind.is_empty() => self.plural().to_owned(),
            None => kind.to_ascii_lowercase(),
        };
        match self.group() {
            Some(group) => format!("{name}.{group}"),
            None => name,
        }
    }

    /// Whether kube-apiserver keeps its own notes in it, and no objects of the API.
    #[must_use]
    pub fn is_internal(self) -> bool {
        matches!(self.0, "masterleases" | "peerserverleases" | "ranges")
    }

    /// Whether its objects come and go by themselves, so that nobody misses one.
    #[must_use]
    pub fn is_transient(self) -> bool {
        matches!(self.0, "events" | "ipaddresses" | "leases")
    }

    /// Whether the built-in controllers make and delete its objects for an owner, as routine.
    #[must_use]
    pub fn is_made_for_owner(self) -> bool {
        matches!(
            self.0,
            "controllerrevisions"
                | "endpointslices"
                | "jobs"
                | "pods"
                | "replicasets"
                | "services/endpoints"
        )
    }
}

fn is_plural(plural: &str, singular: &str) -> bool {
    matches!(plural.strip_prefix(singular), Some("" | "s" | "es"))
        || plural.strip_suffix("ies").is_some_and(|stem| Some(stem) == singular.strip_suffix('y'))
}

/// The resources of one cluster.
#[derive(Debug)]
pub struct Resources {
    is_namespaced: BTreeMap<String, bool>,
    /// The kind, the singular and the short names that each definition gives, by its name.
    defined: BTreeMap<String, Vec<String>>,
}

impl Default for Resources {
    fn default() -> Self {
        let namespaced = NAMESPACED.map(|it| it.0).into_iter().chain(["secrets"]);
        let all = namespaced.map(|it| (it, true)).chain(CLUSTER_WIDE.map(|it| (it.0, false)));
        let is_namespaced = all.map(|(name, is_namespaced)| (name.to_owned(), is_namespaced));
        Self { is_namespaced: is_namespaced.collect(), defined: BTreeMap::new() }
    }
}

impl Resources {
    /// Notes a resource that has an object.
    pub fn add(&mut self, resource: Resource<'_>, is_namespaced: bool) {
        if !resource.is_internal() && !self.is_namespaced.contains_key(resource.0) {
            self.is_namespaced.insert(resource.0.to_owned(), is_namespaced);
        }
    }

    /// Notes the names that a definition gives to its resource.
    pub fn define(&mut self, definition: &str, names: Vec<String>) {
        self.defined.insert(definition.to_owned(), names);
    }

    /// The resources that a word such as `deploy`, `Services` or `widget.example.com` may mean, and whether each is
    /// namespaced. As in kubectl, a built-in one hides custom ones.
    #[must_use]
    pub fn find(&self, word: &str) -> Vec<(Resource<'_>, bool)> {
        let word = word.to_ascii_lowercase();
        let (name, group) = word.split_once('.').unwrap_or((&word, ""));
        let unversioned = without_version(group);
        let is_meant = |resource: Resource<'_>| match (resource.built_in(), resource.group()) {
            (_, Some(own)) => {
                let defined = resource.definition().and_then(|name| self.defined.get(&name));
                (group.is_empty() || own == group || own == unversioned)
                    && (resource.is_of_kind(name)
                        || defined.into_iter().flatten().any(|it| it.eq_ignore_ascii_case(name)))
            }
            _ if !SHORT_GROUPS.contains(&unversioned) && !group.ends_with(".k8s.io") => false,
            (Some((_, kind, short)), None) => {
                is_plural(name, kind) || !short.is_empty() && is_plural(name, short)
            }
            (None, None) => resource.is_of_kind(name),
        };
        let all = self.is_namespaced.iter().map(|(name, it)| (Resource(name), *it));
        let (custom, built_in): (Vec<_>, Vec<_>) =
            all.filter(|it| is_meant(it.0)).partition(|it| it.0.group().is_some());
        if built_in.is_empty() || !group.is_empty() && !custom.is_empty() {
            custom
        } else {
            built_in
        }
    }
}

/// The name in keys that a built-in resource such as `clusterrole` has by the rules of English. `None`: the word names
/// the group of a custom resource.
#[must_use]
pub fn built_in_plural(word: &str) -> Option<String> {
    let word = word.to_ascii_lowercase();
    let (name, group) = word.split_once('.').unwrap_or((&word, ""));
    if !SHORT_GROUPS.contains(&without_version(group)) && !group.ends_with(".k8s.io") {
        return None;
    }
    Some(match name.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if name.ends_with("ss") => format!("{name}es"),
        None if name.ends_with('s') => name.to_owned(),
        None => format!("{name}s"),
    })
}

/// `v1.apps` is the group `apps`.
fn without_version(group: &str) -> &str {
    let (first, rest) = group.split_once('.').unwrap_or((group, ""));
    let is_version = matches!(first.as_bytes(), [b'v', b'0'..=b'9', ..]);
    if is_version { rest } else { group }
}
