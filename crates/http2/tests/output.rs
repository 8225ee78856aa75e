//! Tests the memory use of output that is buffered because the socket does not accept it.

use std::time::Instant;

use kelson_http2::frame::{PREFACE, flag, kind, put_header, put_settings};
use kelson_http2::{Connection, Limits};

#[test]
fn a_small_rest_keeps_no_large_buffer() {
    let limits = Limits {
        streams_max: 1,
        stream_window: 65_535,
        connection_window: 65_535,
        headers_max: 1000,
        queued_max: usize::MAX,
        ping_min_time: None,
        keepalive: None,
        frequent_fields: &[],
    };
    let mut connection = Connection::<()>::new(limits, Instant::now());
    let mut input = PREFACE.to_vec();
    put_settings(&mut input, &[]);
    // GET, http and / from the static table.
    put_header(&mut input, 3, kind::HEADERS, flag::END_HEADERS | flag::END_STREAM, 1);
    input.extend([0x82, 0x86, 0x84]);
    let mut input = &input[..];
    while connection.receive(&mut input, Instant::now()).expect("a valid request").is_some() {}
    connection.send_head(1, 200, &[], false);
    connection.send_slice(1, &Vec::from_iter((0..30_000).map(|at| at as u8)));
    let whole = connection.output().to_vec();
    assert!(whole.len() > 30_000);
    connection.wrote(10_000);
    connection.blocked();
    assert!(connection.queued_memory() < 30_000, "{} bytes", connection.queued_memory());
    assert_eq!(connection.output(), &whole[10_000..]);
}
