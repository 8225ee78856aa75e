//! Normalizes request paths as Go's HTTP server does. Clients that join an endpoint and a path
//! often produce two slashes in a row.

use http::header::{self, HeaderValue};
use http::uri::PathAndQuery;
use http::{Request, Uri};

use super::redirect;
use crate::net::listen::HttpResponse;

/// Returns a redirect if the path has empty, `.` or `..` segments. Otherwise, decodes the
/// percent-encoded letters in the request's path and returns `None`.
pub(super) fn normalize<B>(request: &mut Request<B>) -> Option<HttpResponse> {
    let path = request.uri().path();
    if !path.starts_with('/') || !(path.contains("//") || path.contains("/.") || path.contains('%'))
    {
        return None;
    }
    let query = request.uri().query().map_or_else(String::new, |query| format!("?{query}"));
    let clean = cleaned(path);
    if clean != path {
        // Backslashes are escaped, because a browser would interpret `/\` as the beginning of a
        // host name.
        let to = HeaderValue::try_from(clean.replace('\\', "%5C") + &query).ok()?;
        let mut response = redirect("/");
        response.headers_mut().insert(header::LOCATION, to);
        return Some(response);
    }
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = Some(PathAndQuery::try_from(unescaped(path) + &query).ok()?);
    *request.uri_mut() = Uri::from_parts(parts).ok()?;
    None
}

fn cleaned(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    segments.extend(path.ends_with('/').then_some(""));
    format!("/{}", segments.join("/"))
}

/// Decodes the percent escapes in a path. A segment is decoded only if the result consists of
/// letters, digits, `_` and `-`, so that decoding cannot change the structure of the path.
fn unescaped(path: &str) -> String {
    let segments = path.split('/').map(|segment| {
        let plain = percent_encoding::percent_decode_str(segment).decode_utf8_lossy();
        let is_word =
            plain.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        if is_word { plain } else { segment.into() }
    });
    Vec::from_iter(segments).join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_redirected_or_unescaped() {
        for (path, settled) in [
            ("//v3//kv/./range/?a", "to /v3/kv/range/?a"),
            ("/../..", "to /"),
            ("//", "to /"),
            ("//\\host", "to /%5Chost"),
            ("/%76ersion/%2f/%2e/%7%?%76", "/version/%2f/%2e/%7%?%76"),
            ("/.a/", "/.a/"),
        ] {
            let mut request = Request::get(path).body(()).expect("a path");
            let answer = normalize(&mut request).map(|it| it.headers()[header::LOCATION].clone());
            let to = answer.map(|to| format!("to {}", to.to_str().expect("text")));
            assert_eq!(to.unwrap_or(request.uri().to_string()), settled);
        }
    }
}
