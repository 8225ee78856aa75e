//! Plain HTTP/1.1 requests to a member.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

use crate::basics::TIMEOUT;

/// A response.
pub struct Answer {
    /// Such as 200.
    pub status: u16,
    /// The status line and the headers, in lower case.
    pub headers: String,
    /// All that follows them.
    pub body: String,
}

/// Sends a GET to a port of 127.0.0.1.
pub fn get(port: u16, path: &str) -> io::Result<Answer> {
    ask(port, "GET", path, "")
}

/// Whether a GET gets the status 200.
pub fn http_ok(port: u16, path: &str) -> bool {
    get(port, path).is_ok_and(|answer| answer.status == 200)
}

/// Sends a request without a body to a port of 127.0.0.1. Each line in `headers` ends with CR LF.
pub fn ask(port: u16, method: &str, path: &str, headers: &str) -> io::Result<Answer> {
    ask_at(([127, 0, 0, 1], port).into(), method, path, headers, "")
}

/// Like [`ask`], with a body. Returns the status and the body of the response.
pub fn send(port: u16, method: &str, path: &str, headers: &str, body: &str) -> (u16, String) {
    let headers = format!("{headers}Content-Length: {}\r\n", body.len());
    let answer = ask_at(([127, 0, 0, 1], port).into(), method, path, &headers, body);
    answer.map(|answer| (answer.status, answer.body)).expect("an answer")
}

fn ask_at(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> io::Result<Answer> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT / 3))?;
    let host = if headers.contains("Host:") { "" } else { "Host: 127.0.0.1\r\n" };
    let request = format!("{method} {path} HTTP/1.1\r\n{host}Connection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes())?;
    // The server may stop reading a body that is too large.
    let _refused = stream.write_all(body.as_bytes());
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (headers, body) = text.split_once("\r\n\r\n").ok_or(io::ErrorKind::InvalidData)?;
    let status = headers.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or(io::ErrorKind::InvalidData)?;
    Ok(Answer { status, headers: headers.to_lowercase(), body: body.to_owned() })
}

/// The status and the body of a GET; `None` without an answer.
pub fn http_get(port: u16, path: &str) -> Option<(u16, String)> {
    http_get_at(([127, 0, 0, 1], port).into(), path)
}

/// Like [`http_get`], for a member on another address.
pub fn http_get_at(address: SocketAddr, path: &str) -> Option<(u16, String)> {
    ask_at(address, "GET", path, "", "").ok().map(|answer| (answer.status, answer.body))
}
