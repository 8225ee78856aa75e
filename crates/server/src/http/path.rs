//! Takes a path as Go's HTTP server does. Clients that join an endpoint and a path often get two slashes.

use http::header::{self, HeaderValue};
use http::uri::PathAndQuery;
use http::{Request, Uri};

use super::redirect;
use crate::net::listen::HttpResponse;

/// Returns a redirection if the path has empty segments or dots. Otherwise it unescapes the letters in it.
pub(super) fn settle<B>(request: &mut Request<B>) -> Option<HttpResponse> {
    let path = request.uri().path();
    if !path.starts_with('/') || !(path.contains("//") || path.contains("/.") || path.contains('%'))
    {
        return None;
    }
    let query = request.uri().query().map_or_else(String::new, |query| format!("?{query}"));
    let clean = cleaned(path);
    if clean != path {
        // A browser would take `/\` for the beginning of another host.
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

/// Only letters, digits, `_` and `-` are unescaped, so that the segments stay the same.
fn unescaped(path: &str) -> String {
    let mut parts = path.split('%');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let byte = part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match byte.filter(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(byte)) {
            Some(byte) => text.extend(std::iter::once(char::from(byte)).chain(part[2..].chars())),
            None => text.extend(["%", part]),
        }
    }
    text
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
            ("/%76ersion%2f%2e%7%?%76", "/version%2f%2e%7%?%76"),
            ("/.a/", "/.a/"),
        ] {
            let mut request = Request::get(path).body(()).expect("a path");
            let answer = settle(&mut request).map(|it| it.headers()[header::LOCATION].clone());
            let to = answer.map(|to| format!("to {}", to.to_str().expect("text")));
            assert_eq!(to.unwrap_or(request.uri().to_string()), settled);
        }
    }
}
