//! Writes the packets of a run to a pcap file, to show what was on the network around a violation.
//! The file contains the first bytes of every IP packet, whether it was delivered or not. Capturing
//! never delays a packet; if the writer cannot keep up, packets are counted and left out.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Bytes kept of each packet: the headers and the beginning of the payload.
const KEPT: usize = 160;
/// Maximum number of packets that wait to be written. They take about 3 MiB.
const QUEUE: usize = 16_384;
/// Capturing stops when the file reaches this size. Unit: bytes.
const FILE_MAX: usize = 512 << 20;

/// The pcap link type for raw IPv4 packets.
const LINK_RAW: u32 = 228;

struct Packet {
    at: SystemTime,
    length: u32,
    bytes: Vec<u8>,
}

/// Queues packets for the writer thread.
#[derive(Clone)]
pub struct Capture {
    queue: SyncSender<Packet>,
    missed: Arc<AtomicU64>,
}

impl Capture {
    /// Creates the file, and starts its writer.
    pub fn create(path: &Path) -> io::Result<Self> {
        let mut file = BufWriter::new(File::create(path)?);
        file.write_all(&header())?;
        let (queue, packets) = sync_channel(QUEUE);
        std::thread::Builder::new().name("capture".into()).spawn(move || {
            // If the disk is full, the capture ends and the run continues.
            write(file, &packets).ok();
        })?;
        Ok(Self { queue, missed: Arc::default() })
    }

    pub(crate) fn take(&self, packet: &[u8]) {
        let bytes = packet[..packet.len().min(KEPT)].to_vec();
        let packet = Packet { at: SystemTime::now(), length: packet.len() as u32, bytes };
        if self.queue.try_send(packet).is_err() {
            self.missed.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Number of packets that are missing from the file.
    pub(crate) fn missed(&self) -> u64 {
        self.missed.load(Ordering::Relaxed)
    }
}

/// The pcap file header: version 2.4, timestamps in microseconds, native byte order.
fn header() -> Vec<u8> {
    let mut header = 0xa1b2_c3d4_u32.to_ne_bytes().to_vec();
    header.extend([2_u16, 4].iter().flat_map(|number| number.to_ne_bytes()));
    let rest = [0, 0, KEPT as u32, LINK_RAW];
    header.extend(rest.iter().flat_map(|number| number.to_ne_bytes()));
    header
}

fn record(packet: &Packet) -> Vec<u8> {
    let since = packet.at.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let words =
        [since.as_secs() as u32, since.subsec_micros(), packet.bytes.len() as u32, packet.length];
    let mut record: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    record.extend(&packet.bytes);
    record
}

fn write(mut file: BufWriter<File>, packets: &Receiver<Packet>) -> io::Result<()> {
    let mut written = 0;
    loop {
        // Flush whenever no packet arrives for a moment, so that the file is complete when the run
        // ends.
        let packet = match packets.recv_timeout(Duration::from_millis(200)) {
            Ok(packet) => packet,
            Err(std::sync::mpsc::RecvTimeoutError::Timeout) => {
                file.flush()?;
                continue;
            }
            Err(std::sync::mpsc::RecvTimeoutError::Disconnected) => return file.flush(),
        };
        let record = record(&packet);
        written += record.len();
        if written > FILE_MAX {
            return file.flush();
        }
        file.write_all(&record)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_has_both_lengths_and_no_more_bytes_than_are_kept() {
        let bytes = vec![7; KEPT];
        let packet =
            Packet { at: UNIX_EPOCH + Duration::from_micros(1_500_000), length: 900, bytes };
        let record = record(&packet);
        let word =
            |at: usize| u32::from_ne_bytes(record[at..at + 4].try_into().expect("four bytes"));
        assert_eq!((word(0), word(4), word(8), word(12)), (1, 500_000, KEPT as u32, 900));
        assert_eq!(record.len(), 16 + KEPT);
        assert_eq!(header().len(), 24);
    }
}
