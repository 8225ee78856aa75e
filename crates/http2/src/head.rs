//! The headers of a request.

use bytes::Bytes;
use http::header::HOST;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, Version};

use crate::hpack::Field;

/// The headers of a valid request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// `:method`.
    pub method: Bytes,
    /// `:scheme`.
    pub scheme: Bytes,
    /// `:authority`; may be empty, and is not checked.
    pub authority: Bytes,
    /// `:path`.
    pub path: Bytes,
    /// All other fields, in order.
    pub fields: Vec<Field>,
    pub(crate) content_length: Option<u64>,
}

impl Head {
    /// The first value of a field. The name must be in lower case.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        let found = self.fields.iter().find(|field| field.name == name.as_bytes());
        found.map(|field| &field.value)
    }

    /// The request with an empty body. An authority that no URI may have, such as one with a
    /// scheme, stands in the header `host` instead.
    ///
    /// # Errors
    /// The method or the path is malformed, or there are too many fields for a `HeaderMap`.
    pub fn to_request(&self) -> Result<Request<()>, http::Error> {
        let mut headers = HeaderMap::try_with_capacity(self.fields.len())?;
        for field in &self.fields {
            let name = HeaderName::from_bytes(&field.name)?;
            headers.try_append(name, HeaderValue::from_maybe_shared(field.value.clone())?)?;
        }
        let path = PathAndQuery::from_maybe_shared(self.path.clone())?;
        let scheme = Scheme::try_from(&self.scheme[..]).ok();
        let authority = Authority::from_maybe_shared(self.authority.clone()).ok();
        let mut uri = http::uri::Parts::default();
        uri.path_and_query = Some(path);
        if let (Some(scheme), Some(authority)) = (scheme, authority) {
            uri.scheme = Some(scheme);
            uri.authority = Some(authority);
        } else if !self.authority.is_empty() {
            headers.insert(HOST, HeaderValue::from_maybe_shared(self.authority.clone())?);
        }
        let mut request = Request::new(());
        *request.method_mut() = Method::from_bytes(&self.method)?;
        *request.version_mut() = Version::HTTP_2;
        *request.uri_mut() = Uri::from_parts(uri)?;
        *request.headers_mut() = headers;
        Ok(request)
    }
}

/// Why a request cannot be served. The connection continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeadFault {
    Malformed,
    TooLarge,
}

/// Builds a [`Head`] from decoded fields, and checks them.
pub(crate) struct HeadBuilder {
    head: Head,
    size: usize,
    size_max: usize,
    fault: Option<HeadFault>,
}

impl HeadBuilder {
    pub(crate) fn new(size_max: usize) -> Self {
        Self { head: Head::default(), size: 0, size_max, fault: None }
    }

    pub(crate) fn add(&mut self, field: &Field) {
        self.size += field.size();
        if self.size > self.size_max {
            self.fault = Some(HeadFault::TooLarge);
            self.head.fields = Vec::new();
        }
        if self.fault.is_none() && self.try_add(field).is_none() {
            self.fault = Some(HeadFault::Malformed);
        }
    }

    /// Returns `None` if the field is malformed.
    fn try_add(&mut self, field: &Field) -> Option<()> {
        let head = &mut self.head;
        if !field.value.iter().all(|byte| *byte >= 0x20 && *byte != 0x7f || *byte == b'\t') {
            return None;
        }
        if field.name.first() == Some(&b':') {
            let slot = match &field.name[..] {
                b":method" => &mut head.method,
                b":scheme" => &mut head.scheme,
                b":authority" => &mut head.authority,
                b":path" => &mut head.path,
                _ => return None,
            };
            // These fields come first, each once. `:authority` may be empty.
            if !slot.is_empty() || !head.fields.is_empty() {
                return None;
            }
            *slot = field.value.clone();
            return Some(());
        }
        if !is_name(&field.name) {
            return None;
        }
        match &field.name[..] {
            b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding"
            | b"upgrade" => return None,
            b"te" if field.value != "trailers" => return None,
            b"content-length" => {
                let text = std::str::from_utf8(&field.value).ok()?;
                let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
                head.content_length = Some(text.parse().ok().filter(|_| is_number)?);
            }
            _ => {}
        }
        head.fields.push(field.clone());
        Some(())
    }

    /// The headers of a request.
    pub(crate) fn finish(self) -> Result<Head, HeadFault> {
        let head = &self.head;
        let is_complete =
            ![&head.method, &head.scheme, &head.path].into_iter().any(|value| value.is_empty());
        match self.fault {
            Some(fault) => Err(fault),
            None if is_complete => Ok(self.head),
            None => Err(HeadFault::Malformed),
        }
    }

    /// Checks that these were the trailers of a request.
    pub(crate) fn finish_trailers(self) -> Result<(), HeadFault> {
        let head = &self.head;
        let has_none = [&head.method, &head.scheme, &head.path, &head.authority]
            .into_iter()
            .all(|value| value.is_empty());
        match self.fault {
            Some(fault) => Err(fault),
            None if has_none => Ok(()),
            None => Err(HeadFault::Malformed),
        }
    }
}

/// Whether a field may have this name. HTTP/2 allows no capital letters.
fn is_name(name: &[u8]) -> bool {
    let is_allowed = |byte: &u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"!#$%&'*+-.^_`|~".contains(byte)
    };
    !name.is_empty() && name.iter().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: [(&str, &str); 3] = [(":method", "POST"), (":scheme", "http"), (":path", "/a?b")];

    fn build(fields: &[(&'static str, &'static str)]) -> Result<Head, HeadFault> {
        let mut builder = HeadBuilder::new(300);
        for (name, value) in fields {
            let name = name.as_bytes();
            let value = value.as_bytes();
            let field = Field { name: Bytes::from_static(name), value: Bytes::from_static(value) };
            builder.add(&field);
        }
        builder.finish()
    }

    #[test]
    fn a_request_keeps_its_fields() {
        let head =
            build(&[&BASE[..], &[(":authority", "a:1"), ("x-a", "1"), ("x-a", "2")]].concat());
        let request = head.expect("valid").to_request().expect("valid");
        assert_eq!(request.uri(), "http://a:1/a?b");
        assert_eq!(request.method(), Method::POST);
        assert_eq!(request.headers().get_all("x-a").iter().count(), 2);
    }

    #[test]
    fn an_authority_with_a_scheme_becomes_the_host() {
        let head = build(&[&BASE[..], &[(":authority", "http://a:1")]].concat()).expect("valid");
        let request = head.to_request().expect("valid");
        assert_eq!(request.uri(), "/a?b");
        assert_eq!(request.headers()["host"], "http://a:1");
    }

    #[test]
    fn more_fields_than_a_map_takes_are_an_error() {
        let field = Field { name: Bytes::from_static(b"a"), value: Bytes::new() };
        let head = Head { fields: vec![field; 30_000], ..build(&BASE).expect("valid") };
        assert!(head.to_request().is_err());
    }

    #[test]
    fn malformed_requests_are_refused() {
        let with = |fields: &[(&'static str, &'static str)]| build(&[&BASE[..], fields].concat());
        for (name, value) in [
            (":status", "200"),
            (":path", "/b"),
            ("X-A", "1"),
            ("", "1"),
            ("a b", "1"),
            ("a", "1\n2"),
            ("connection", "close"),
            ("te", "gzip"),
            ("content-length", "-1"),
            ("content-length", "+1"),
        ] {
            assert_eq!(with(&[(name, value)]), Err(HeadFault::Malformed), "{name}: {value}");
        }
        assert_eq!(build(&BASE[..2]), Err(HeadFault::Malformed), "no path");
        let late = [("a", "b"), (":authority", "a")];
        assert_eq!(with(&late), Err(HeadFault::Malformed), "a pseudo field after another one");
        let many = [("a", "0123456789"); 5];
        assert_eq!(with(&many), Err(HeadFault::TooLarge));
    }
}
