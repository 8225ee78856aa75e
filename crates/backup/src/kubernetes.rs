//! What a restore has to know of the objects of Kubernetes: where kube-apiserver keeps them, whether their deletion
//! has begun, and who owns them. Values are only read, never changed.

use bytes::Bytes;
use kelson_api::Message;
use serde::Deserialize;

use super::utc::UtcTime;

const PROTOBUF: &[u8] = b"k8s\0";
const ENCRYPTED: &[u8] = b"k8s:enc:";
const CBOR: &[u8] = &[0xd9, 0xd9, 0xf7];

/// The parts of a key, `PREFIX/RESOURCE[/NAMESPACE]/NAME`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectKey<'a> {
    /// kube-apiserver's `--etcd-prefix`.
    pub prefix: &'a str,
    /// Such as `pods`, `services/specs` or `example.com/widgets`.
    pub resource: &'a str,
    /// `None` for an object of the whole cluster.
    pub namespace: Option<&'a str>,
    /// The name of the object.
    pub name: &'a str,
}

impl<'a> ObjectKey<'a> {
    /// The prefix ends with `/registry`, or is the first part of the key.
    #[must_use]
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        let key = str::from_utf8(key).ok().filter(|key| key.starts_with('/'))?;
        let end = match key.find("/registry/") {
            // Otherwise it is a namespace of that name.
            Some(at) if key[at + 1..].matches('/').count() > 1 => at + "/registry".len(),
            _ => 1 + key[1..].find('/')?,
        };
        let prefix = &key[..end];
        let (path, name) = key[end + 1..].rsplit_once('/')?;
        let first = path.split('/').next()?;
        let resource_parts = if first.contains('.') || first == "services" { 2 } else { 1 };
        let (resource, namespace) = match path.split('/').count().checked_sub(resource_parts)? {
            0 => (path, None),
            1 => path.rsplit_once('/').map(|(resource, namespace)| (resource, Some(namespace)))?,
            _ => return None,
        };
        Some(Self { prefix, resource, namespace, name })
    }

    /// Whether it is that of a namespace itself.
    #[must_use]
    pub fn is_namespace(&self) -> bool {
        self.resource == "namespaces" && self.namespace.is_none()
    }

    /// The key of the namespace that the object is in.
    #[must_use]
    pub fn namespace_key(&self) -> Option<String> {
        Some(format!("{}/namespaces/{}", self.prefix, self.namespace?))
    }

    /// The key that the definition of its resource would have. Some built-in resources have such a key, but no
    /// definition.
    #[must_use]
    pub fn definition_key(&self) -> Option<String> {
        let (group, plural) = self.resource.split_once('/').filter(|it| it.0.contains('.'))?;
        let prefix = self.prefix;
        Some(format!("{prefix}/apiextensions.k8s.io/customresourcedefinitions/{plural}.{group}"))
    }
}

/// What the value of a key is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// An object that can be read.
    Object(Box<Object>),
    /// An object that is encrypted at rest, or in CBOR.
    Opaque,
    /// No object of Kubernetes.
    Other,
}

/// The fields of an object that a restore needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
    /// Such as `Pod`.
    pub kind: String,
    /// `metadata.uid`.
    pub uid: String,
    /// When its deletion was asked for. It is terminating since then.
    pub deleted_at: Option<UtcTime>,
    /// `metadata.ownerReferences`.
    pub owners: Vec<Owner>,
    /// The volume of a claim, or the UID of the claim of a volume.
    pub bound_to: Option<String>,
    /// The cluster IPs and node ports of a service.
    pub addresses: Vec<String>,
}

/// An entry of `metadata.ownerReferences`.
#[derive(Clone, PartialEq, Eq, Message, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "they are those of Kubernetes")]
pub struct Owner {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub uid: String,
}

impl Value {
    /// Reads a value as kube-apiserver has stored it.
    #[must_use]
    pub fn of(value: &Bytes) -> Self {
        if value.starts_with(ENCRYPTED) || value.starts_with(CBOR) {
            return Self::Opaque;
        }
        let object = match value.starts_with(PROTOBUF) {
            true => from_protobuf(value.slice(PROTOBUF.len()..)),
            false => from_json(value),
        };
        let object = object.filter(|object| !object.kind.is_empty() && !object.uid.is_empty());
        object.map_or(Self::Other, |object| Self::Object(Box::new(object)))
    }

    /// The object, if it can be read.
    #[must_use]
    pub fn object(&self) -> Option<&Object> {
        if let Self::Object(object) = self { Some(object) } else { None }
    }

    /// Whether it shows that its deletion has begun.
    #[must_use]
    pub fn is_terminating(&self) -> bool {
        self.object().is_some_and(|object| object.deleted_at.is_some())
    }
}

/// `runtime.Unknown`. The numbers of all fields are those of the `generated.proto` files of Kubernetes.
#[derive(Message)]
struct Envelope {
    #[prost(message, required, tag = "1")]
    type_meta: TypeMeta,
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Head {
    #[prost(message, required, tag = "1")]
    metadata: Metadata,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
    #[prost(int64, optional, tag = "10")]
    deletion_grace_period_seconds: Option<i64>,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<Owner>,
}

#[derive(Message, Deserialize)]
#[serde(from = "UtcTime")]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

impl From<UtcTime> for Time {
    fn from(time: UtcTime) -> Self {
        Self { seconds: time.seconds().cast_signed() }
    }
}

/// Any object with a field `spec`, whose form depends on its kind.
#[derive(Message)]
struct WithSpec {
    #[prost(bytes = "bytes", tag = "2")]
    spec: Bytes,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimSpec {
    #[prost(string, tag = "3")]
    volume_name: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeSpec {
    /// An `ObjectReference` has these fields under the same numbers.
    #[prost(message, optional, tag = "4")]
    claim_ref: Option<Owner>,
}

#[derive(Message, Deserialize)]
#[serde(default)]
struct ServiceSpec {
    #[prost(message, repeated, tag = "1")]
    ports: Vec<ServicePort>,
    #[prost(string, repeated, tag = "18")]
    #[serde(rename = "clusterIPs")]
    cluster_ips: Vec<String>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServicePort {
    #[prost(int32, tag = "5")]
    node_port: i32,
}

/// An object in either encoding.
enum Encoded<'a> {
    Protobuf(Bytes),
    Json(&'a [u8]),
}

impl Encoded<'_> {
    fn spec<T: Message + Default + for<'de> Deserialize<'de>>(&self) -> Option<T> {
        #[derive(Deserialize)]
        struct Json<T> {
            spec: T,
        }
        match self {
            Self::Protobuf(raw) => T::decode(WithSpec::decode(raw.clone()).ok()?.spec).ok(),
            Self::Json(text) => serde_json::from_slice::<Json<T>>(text).ok().map(|it| it.spec),
        }
    }
}

fn from_protobuf(value: Bytes) -> Option<Object> {
    let Envelope { type_meta, raw } = Envelope::decode(value).ok()?;
    let metadata = Head::decode(raw.clone()).ok()?.metadata;
    Some(object(type_meta, metadata, &Encoded::Protobuf(raw)))
}

fn from_json(text: &[u8]) -> Option<Object> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Json {
        api_version: String,
        kind: String,
        metadata: Metadata,
    }
    let Json { api_version, kind, metadata } = serde_json::from_slice(text).ok()?;
    Some(object(TypeMeta { api_version, kind }, metadata, &Encoded::Json(text)))
}

fn object(type_meta: TypeMeta, metadata: Metadata, encoded: &Encoded<'_>) -> Object {
    let TypeMeta { api_version, kind } = type_meta;
    let grace = metadata.deletion_grace_period_seconds.unwrap_or(0);
    // The timestamp is the end of the grace period.
    let deleted_at = metadata.deletion_timestamp.and_then(|time| {
        let seconds = time.seconds.saturating_sub(grace).max(0).cast_unsigned();
        UtcTime::from_seconds(seconds).or(UtcTime::from_seconds(0))
    });
    let core_kind = if api_version == "v1" { kind.as_str() } else { "" };
    let bound_to = match core_kind {
        "PersistentVolumeClaim" => encoded.spec::<ClaimSpec>().map(|spec| spec.volume_name),
        "PersistentVolume" => encoded.spec::<VolumeSpec>().and_then(|it| Some(it.claim_ref?.uid)),
        _ => None,
    };
    let mut addresses = Vec::new();
    if core_kind == "Service"
        && let Some(ServiceSpec { ports, cluster_ips }) = encoded.spec()
    {
        let ips = cluster_ips.iter().filter(|ip| *ip != "None");
        addresses.extend(ips.map(|ip| format!("cluster IP {ip}")));
        let ports = ports.iter().map(|port| port.node_port).filter(|port| *port != 0);
        addresses.extend(ports.map(|port| format!("node port {port}")));
    }
    Object {
        kind,
        uid: metadata.uid,
        deleted_at,
        owners: metadata.owner_references,
        bound_to: bound_to.filter(|name| !name.is_empty()),
        addresses,
    }
}

#[cfg(test)]
mod tests {
    use prost::encoding::{WireType, encode_key, encode_varint};

    use super::*;

    fn field(tag: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
        let mut out = Vec::new();
        prost::encoding::bytes::encode(tag, &content.as_ref().to_vec(), &mut out);
        out
    }

    fn number(tag: u32, value: u64) -> Vec<u8> {
        let mut out = Vec::new();
        encode_key(tag, WireType::Varint, &mut out);
        encode_varint(value, &mut out);
        out
    }

    /// One terminating service in both encodings.
    fn service() -> [Bytes; 2] {
        let owner = [field(1, "Shop"), field(3, "main"), field(4, "o1")].concat();
        let deleted = field(9, number(1, 90));
        let metadata = [field(5, "u1"), deleted, number(10, 30), field(13, owner)].concat();
        let spec = [field(1, number(5, 30_080)), field(18, "10.96.0.7")].concat();
        let raw = [field(1, metadata), field(2, spec)].concat();
        let kind = [field(1, "v1"), field(2, "Service")].concat();
        let json = r#"{"kind":"Service","apiVersion":"v1","metadata":{"uid":"u1","creationTimestamp":null,
            "deletionTimestamp":"1970-01-01T00:01:30Z","deletionGracePeriodSeconds":30,
            "ownerReferences":[{"kind":"Shop","name":"main","uid":"o1","controller":true}]},
            "spec":{"ports":[{"nodePort":30080}],"clusterIPs":["10.96.0.7"]}}"#;
        [[PROTOBUF, &field(1, kind), &field(2, raw)].concat().into(), json.into()]
    }

    #[test]
    fn both_encodings_give_the_same_object() {
        let expected = Object {
            kind: "Service".to_owned(),
            uid: "u1".to_owned(),
            deleted_at: UtcTime::from_seconds(60),
            owners: vec![Owner { kind: "Shop".into(), name: "main".into(), uid: "o1".into() }],
            bound_to: None,
            addresses: vec!["cluster IP 10.96.0.7".to_owned(), "node port 30080".to_owned()],
        };
        for value in service() {
            assert_eq!(Value::of(&value).object(), Some(&expected));
        }
        assert_eq!(Value::of(&"k8s:enc:aescbc:v1:key1:x".into()), Value::Opaque);
        for other in ["", "tea", "k8s\0", r#"{"kind":"x","apiVersion":"v1","metadata":{}}"#] {
            assert_eq!(Value::of(&other.into()), Value::Other, "{other}");
        }
    }

    #[test]
    fn a_key_names_its_resource_and_its_namespace() {
        for (key, expected) in [
            ("/registry/namespaces/shop", Some(("/registry", "namespaces", None))),
            ("/registry/pods/registry/web", Some(("/registry", "pods", Some("registry")))),
            ("/registry/services/specs/a/b", Some(("/registry", "services/specs", Some("a")))),
            ("/registry/example.com/shop/x", Some(("/registry", "example.com/shop", None))),
            ("/a/b/registry/x.io/cs/shop/y", Some(("/a/b/registry", "x.io/cs", Some("shop")))),
            ("/kubernetes.io/pods/registry/x", Some(("/kubernetes.io", "pods", Some("registry")))),
            ("/registry/health", None),
            ("/registry/pods/a/b/c", None),
            ("shop/a/b", None),
            ("/", None),
        ] {
            let parts = ObjectKey::parse(key.as_bytes());
            assert_eq!(parts.map(|it| (it.prefix, it.resource, it.namespace)), expected, "{key}");
        }
    }

    #[test]
    fn damaged_values_and_keys_are_read_without_a_panic() {
        let mut random = fastrand::Rng::with_seed(1);
        let [protobuf, json] = service();
        let samples = [protobuf, json, "/registry/example.com/widgets/shop/ä".into()];
        let mut objects = 0;
        for _ in 0..20_000 {
            let mut bytes = samples[random.usize(..samples.len())].to_vec();
            for _ in 0..random.usize(1..4) {
                let at = random.usize(..bytes.len());
                match random.u8(..4) {
                    0 => bytes.truncate(at + 1),
                    1 => bytes.insert(at, b'/'),
                    _ => bytes[at] = random.u8(..),
                }
            }
            if let Some(ObjectKey { prefix, resource, namespace, name }) = ObjectKey::parse(&bytes)
            {
                let parts = [Some(prefix), Some(resource), namespace, Some(name)];
                assert_eq!(Vec::from_iter(parts.into_iter().flatten()).join("/").as_bytes(), bytes);
            }
            objects += usize::from(Value::of(&bytes.into()).object().is_some());
        }
        assert!(objects > 100, "only {objects} were still objects");
    }
}
