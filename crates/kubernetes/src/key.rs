//! Parses the keys under which kube-apiserver stores its objects.

use crate::resources::{DEFINITIONS, Resource};

/// OpenShift keeps Kubernetes' objects below the first prefix, and its own below the second.
const OPENSHIFT: [&str; 2] = ["/kubernetes.io", "/openshift.io"];

/// The parts of a key, `PREFIX/RESOURCE[/NAMESPACE]/NAME`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectKey<'a> {
    /// kube-apiserver's `--etcd-prefix`.
    pub prefix: &'a str,
    /// Its resource.
    pub resource: Resource<'a>,
    /// `None` for an object of the whole cluster.
    pub namespace: Option<&'a str>,
    /// The name of the object.
    pub name: &'a str,
}

impl<'a> ObjectKey<'a> {
    /// Reads a key of the cluster with this prefix.
    #[must_use]
    pub fn below(prefix: &'a str, key: &'a [u8]) -> Option<Self> {
        let key = str::from_utf8(key).ok()?;
        let second = || key.strip_prefix(OPENSHIFT[1]).filter(|_| prefix == OPENSHIFT[0]);
        let path = key.strip_prefix(prefix).or_else(second)?.strip_prefix('/')?;
        let (path, name) = path.rsplit_once('/')?;
        let first = path.split('/').next()?;
        let resource_parts = if first.contains('.') || first == "services" { 2 } else { 1 };
        let (resource, namespace) = match path.split('/').count().checked_sub(resource_parts)? {
            0 => (path, None),
            _ => path.rsplit_once('/').map(|(resource, namespace)| (resource, Some(namespace)))?,
        };
        Some(Self { prefix, resource: Resource(resource), namespace, name })
    }

    /// Reads a key if the data do not tell the prefix: that ends with `/registry`, or is the first part of the key.
    #[must_use]
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        let text = str::from_utf8(key).ok().filter(|key| key.starts_with('/'))?;
        let end = match text.find("/registry/") {
            // Otherwise it is a namespace of that name.
            Some(at) if text[at + 1..].matches('/').count() > 1 => at + "/registry".len(),
            _ => 1 + text[1..].find('/')?,
        };
        Self::below(&text[..end], key)
    }

    /// Reads a key that has the form of a namespace's, whatever its prefix. Only its value tells whether it is one:
    /// a namespace may be named `namespaces`.
    #[must_use]
    pub fn of_namespace(key: &'a [u8]) -> Option<Self> {
        let (path, name) = str::from_utf8(key).ok()?.rsplit_once('/')?;
        let prefix = path.strip_suffix("/namespaces")?;
        Some(Self { prefix, resource: Resource("namespaces"), namespace: None, name })
    }

    /// The key.
    #[must_use]
    pub fn join(&self) -> String {
        let parts = [Some(self.prefix), Some(self.resource.0), self.namespace, Some(self.name)];
        Vec::from_iter(parts.into_iter().flatten()).join("/")
    }

    /// Whether it is that of a namespace itself.
    #[must_use]
    pub fn is_namespace(&self) -> bool {
        self.resource.0 == "namespaces" && self.namespace.is_none()
    }

    /// Whether it is that of a ConfigMap which a controller puts into each namespace.
    #[must_use]
    pub fn is_published(&self) -> bool {
        self.resource.0 == "configmaps"
            && matches!(self.name, "kube-root-ca.crt" | "openshift-service-ca.crt")
    }

    /// The key of the namespace that the object is in.
    #[must_use]
    pub fn namespace_key(&self) -> Option<String> {
        Some(format!("{}/namespaces/{}", self.prefix, self.namespace?))
    }

    /// The key of the definition of its resource, if that is a custom one.
    #[must_use]
    pub fn definition_key(&self) -> Option<String> {
        Some(format!("{}/{DEFINITIONS}/{}", self.prefix, self.resource.definition()?))
    }

    /// The key of the Service of these Endpoints. kube-apiserver deletes them with it, although they name no owner.
    #[must_use]
    pub fn service_key(&self) -> Option<String> {
        let service = Self { resource: Resource("services/specs"), ..*self };
        (self.resource.0 == "services/endpoints").then(|| service.join())
    }
}
