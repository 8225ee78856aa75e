//! A client that sends single HTTP/2 frames, also such that no library would send.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use kelson_api::Message;
use kelson_http2::frame::{
    FrameHeader, HEADER_LEN, PREFACE, flag, kind, put_header, put_settings, setting,
};
use kelson_http2::hpack::Encoder;
use kelson_testkit::member::Member;

/// Longest wait for the server.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A frame: its header and payload.
pub type Frame = (FrameHeader, Vec<u8>);

/// A connection to a member.
pub struct RawClient {
    stream: TcpStream,
}

impl RawClient {
    /// Connects and sends the settings.
    ///
    /// # Panics
    ///
    /// If the member does not accept the connection.
    pub fn connect(server: &Member, settings: &[(u16, u32)]) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", server.client_port)).expect("a connection");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.set_write_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut beginning = PREFACE.to_vec();
        put_settings(&mut beginning, settings);
        let mut client = Self { stream };
        assert!(client.send(&beginning), "the member accepts the settings");
        client
    }

    /// Sends bytes. Returns false if the server has closed the connection.
    ///
    /// # Panics
    ///
    /// If the server neither takes them nor closes the connection.
    pub fn send(&mut self, bytes: &[u8]) -> bool {
        match self.stream.write_all(bytes) {
            Ok(()) => true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => panic!("the server hangs"),
            Err(_) => false,
        }
    }

    /// The next frame; `None` if the connection has ended.
    ///
    /// # Panics
    ///
    /// If the server does not send one.
    pub fn read(&mut self) -> Option<Frame> {
        let mut start = [0; HEADER_LEN];
        self.fill(&mut start)?;
        let header = FrameHeader::read(&start).expect("a whole header");
        let mut payload = vec![0; header.len];
        self.fill(&mut payload)?;
        Some((header, payload))
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Option<()> {
        match self.stream.read_exact(buffer) {
            Ok(()) => Some(()),
            Err(error) if error.kind() == ErrorKind::WouldBlock => panic!("the server is silent"),
            Err(_) => None,
        }
    }

    /// Reads up to a frame of this kind; `None` if the connection ends before.
    pub fn read_until(&mut self, kind: u8) -> Option<Frame> {
        std::iter::from_fn(|| self.read()).find(|(header, _)| header.kind == kind)
    }

    /// Reads up to the end of the connection. Returns the text of the last GOAWAY.
    pub fn farewell(&mut self) -> Option<String> {
        let frames = std::iter::from_fn(|| self.read());
        let last = frames.filter(|(header, _)| header.kind == kind::GOAWAY).last()?;
        Some(String::from_utf8_lossy(&last.1[8..]).into_owned())
    }
}

/// The headers of a gRPC request, with further fields.
pub fn head(path: &str, fields: &[(&str, &str)]) -> Vec<u8> {
    let mut block = Vec::new();
    let mut encoder = Encoder::new(&[]);
    let base = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    for (name, value) in base.iter().chain(fields) {
        encoder.field(&mut block, name.as_bytes(), value.as_bytes());
    }
    block
}

/// Appends a frame.
pub fn put(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    put_header(out, payload.len(), kind, flags, stream);
    out.extend_from_slice(payload);
}

/// Appends a gRPC call with one message.
pub fn put_call(out: &mut Vec<u8>, stream: u32, path: &str, message: &[u8]) {
    put(out, kind::HEADERS, flag::END_HEADERS, stream, &head(path, &[]));
    let len = u32::try_from(message.len()).expect("a short message").to_be_bytes();
    let body = [&[0][..], &len, message].concat();
    put(out, kind::DATA, flag::END_STREAM, stream, &body);
}

/// Makes the same call on many streams of a new connection, each of which accepts `window` bytes.
///
/// # Panics
///
/// If the member closes the connection.
pub fn call_often(
    server: &Member,
    window: u32,
    count: u32,
    path: &str,
    request: &impl Message,
) -> RawClient {
    let mut client = RawClient::connect(server, &[(setting::INITIAL_WINDOW_SIZE, window)]);
    let mut frames = Vec::new();
    (0..count).for_each(|call| put_call(&mut frames, 2 * call + 1, path, &request.encode_to_vec()));
    assert!(client.send(&frames));
    client
}
