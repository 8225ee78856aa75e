//! Encrypts backups in the format of the tool `age`, version 1, for the keys that `age-keygen` makes. So
//! `age -d -i KEYFILE` decrypts them without Kelson.
//!
//! A header has the key of the file, encrypted for one recipient. Chunks of 64 KiB follow, each encrypted by
//! itself. The last one is marked, so that a file that was cut cannot pass for a whole one.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;

const VERSION: &str = "age-encryption.org/v1\n";
const RECIPIENT: &str = "-> X25519 ";
const END: &str = "---";
/// Domain of the key that encrypts the key of the file.
const WRAP: &[u8] = b"age-encryption.org/v1/X25519";

const CHUNK: usize = 64 << 10;
const TAG_LEN: usize = 16;
const NONCE_LEN: usize = 16;
/// Longest header that is read. Other tools may write more recipients than Kelson does.
const HEADER_MAX: u64 = 64 << 10;
/// Length of a header that Kelson writes, with the nonce after it.
const HEADER_LEN: u64 = 184;

/// The keys of a key file. The first one encrypts, and any may decrypt.
#[derive(Clone, Debug)]
pub struct Keys {
    path: String,
    all: Vec<Key>,
}

#[derive(Clone)]
struct Key {
    private: [u8; 32],
    public: Vec<u8>,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Key(..)")
    }
}

impl Keys {
    /// Reads a file of `age-keygen`.
    ///
    /// # Errors
    /// It cannot be read, or has no valid key.
    pub fn read(path: &str) -> Result<Self, String> {
        let text =
            fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?;
        let keys = Self::parse(&text).map_err(|reason| format!("{path}: {reason}"))?;
        Ok(Self { path: path.to_owned(), ..keys })
    }

    /// The keys that the file has now.
    pub(super) fn read_again(&self) -> io::Result<Self> {
        Self::read(&self.path).map_err(io::Error::other)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let keys = lines.enumerate().map(|(index, line)| {
            let key = private_key(line).and_then(|private| Key::new(private).ok());
            key.ok_or(format!(
                "key {} is no AGE-SECRET-KEY-1..., as age-keygen makes it",
                index + 1
            ))
        });
        let keys = keys.collect::<Result<Vec<Key>, String>>()?;
        if keys.is_empty() {
            return Err("it has no key".to_owned());
        }
        Ok(Self { path: String::new(), all: keys })
    }

    /// Begins an encrypted file.
    pub(super) fn encrypt<W: Write>(&self, mut out: W) -> io::Result<Encrypted<W>> {
        let (header, key) = header(&self.all[0]).map_err(failed)?;
        out.write_all(&header)?;
        Ok(Encrypted { out, key, number: 0, buffer: Vec::with_capacity(CHUNK + TAG_LEN) })
    }

    /// Begins to read an encrypted file.
    pub(super) fn decrypt<R: Read>(&self, input: R) -> io::Result<Decrypted<R>> {
        let mut input = BufReader::with_capacity(CHUNK, input);
        let file_key = self.file_key(&mut input)?;
        let mut nonce = [0; NONCE_LEN];
        input.read_exact(&mut nonce)?;
        let key = payload_key(&file_key, &nonce).map_err(failed)?;
        Ok(Decrypted { input, key, number: 0, chunk: Vec::new(), position: 0, is_last: false })
    }

    /// Reads the header.
    fn file_key(&self, input: &mut impl BufRead) -> io::Result<Vec<u8>> {
        let foreign = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
        let (mut input, mut header, mut found) = (input.take(HEADER_MAX), Vec::new(), None);
        let mut share = None;
        loop {
            let begin = header.len();
            input.read_until(b'\n', &mut header)?;
            let line = String::from_utf8_lossy(&header[begin..]).into_owned();
            let Some(line) = line.strip_suffix('\n') else {
                return Err(foreign("it is not encrypted in the format of age"));
            };
            if begin == 0 {
                if header != VERSION.as_bytes() {
                    return Err(foreign("it is not encrypted in the format of age"));
                }
            } else if let Some(text) = line.strip_prefix(RECIPIENT) {
                share = STANDARD_NO_PAD.decode(text).ok();
            } else if let Some(code) = line.strip_prefix(END) {
                let key: Vec<u8> = found.ok_or(foreign("it is encrypted for another key"))?;
                let code = STANDARD_NO_PAD.decode(code.trim()).unwrap_or_default();
                let is_whole = header_code(&key).and_then(|code_key| {
                    hmac::verify(&code_key, &header[..begin + END.len()], &code)
                });
                return is_whole.map(|()| key).map_err(|_| foreign("its header was changed"));
            } else if let Some(share) = share.take() {
                let wrapped = STANDARD_NO_PAD.decode(line).unwrap_or_default();
                found =
                    found.or_else(|| self.all.iter().find_map(|key| key.unwrap(&share, &wrapped)));
            }
        }
    }
}

impl Key {
    fn new(private: [u8; 32]) -> Result<Self, Unspecified> {
        let key = PrivateKey::from_private_key(&X25519, &private).map_err(|_| Unspecified)?;
        Ok(Self { private, public: key.compute_public_key()?.as_ref().to_vec() })
    }

    /// Decrypts the key of a file, if it was encrypted for this key.
    fn unwrap(&self, share: &[u8], wrapped: &[u8]) -> Option<Vec<u8>> {
        let own = PrivateKey::from_private_key(&X25519, &self.private).ok()?;
        let wrap = wrap_key(&own, share, share, &self.public).ok()?;
        let mut wrapped = wrapped.to_vec();
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        wrap.open_in_place(nonce, Aad::empty(), &mut wrapped).map(|key| key.to_vec()).ok()
    }
}

/// Makes a key for a file. Returns the header with the nonce after it, and the key of the chunks.
fn header(recipient: &Key) -> Result<(Vec<u8>, LessSafeKey), Unspecified> {
    let mut random = [0; 16 + NONCE_LEN];
    aws_lc_rs::rand::fill(&mut random)?;
    let (file_key, nonce) = random.split_at(16);
    let ephemeral = PrivateKey::generate(&X25519)?;
    let share = ephemeral.compute_public_key()?.as_ref().to_vec();
    let wrap = wrap_key(&ephemeral, &recipient.public, &share, &recipient.public)?;
    let mut wrapped = file_key.to_vec();
    // Each of these keys encrypts only this.
    let once = Nonce::assume_unique_for_key([0; 12]);
    wrap.seal_in_place_append_tag(once, Aad::empty(), &mut wrapped)?;
    let (share, wrapped) = (STANDARD_NO_PAD.encode(share), STANDARD_NO_PAD.encode(wrapped));
    let mut header = format!("{VERSION}{RECIPIENT}{share}\n{wrapped}\n{END}").into_bytes();
    let code = hmac::sign(&header_code(file_key)?, &header);
    header.extend(format!(" {}\n", STANDARD_NO_PAD.encode(code)).into_bytes());
    header.extend(nonce);
    Ok((header, payload_key(file_key, nonce)?))
}

fn derive(secret: &[u8], salt: &[u8], purpose: &[u8]) -> Result<[u8; 32], Unspecified> {
    let mut key = [0; 32];
    let extracted = Salt::new(HKDF_SHA256, salt).extract(secret);
    extracted.expand(&[purpose], HKDF_SHA256)?.fill(&mut key)?;
    Ok(key)
}

fn chunk_key(bytes: [u8; 32]) -> Result<LessSafeKey, Unspecified> {
    UnboundKey::new(&CHACHA20_POLY1305, &bytes).map(LessSafeKey::new)
}

fn wrap_key(
    own: &PrivateKey,
    other: &[u8],
    share: &[u8],
    recipient: &[u8],
) -> Result<LessSafeKey, Unspecified> {
    let salt = [share, recipient].concat();
    let other = UnparsedPublicKey::new(&X25519, other);
    chunk_key(agree(own, other, Unspecified, |secret| derive(secret, &salt, WRAP))?)
}

fn payload_key(file_key: &[u8], nonce: &[u8]) -> Result<LessSafeKey, Unspecified> {
    chunk_key(derive(file_key, nonce, b"payload")?)
}

fn header_code(file_key: &[u8]) -> Result<hmac::Key, Unspecified> {
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &derive(file_key, &[], b"header")?))
}

/// Each chunk has its number, and whether it is the last.
fn chunk_nonce(number: u64, is_last: bool) -> Nonce {
    let mut nonce = [0; 12];
    nonce[3..11].copy_from_slice(&number.to_be_bytes());
    nonce[11] = u8::from(is_last);
    Nonce::assume_unique_for_key(nonce)
}

fn failed(_: Unspecified) -> io::Error {
    io::Error::other("the encryption failed")
}

/// The length of a file before Kelson has encrypted it.
pub(super) fn plain_len(encrypted: u64) -> u64 {
    let chunks = encrypted.saturating_sub(HEADER_LEN);
    let count = chunks.div_ceil((CHUNK + TAG_LEN) as u64);
    chunks.saturating_sub(count * TAG_LEN as u64)
}

/// Encrypts what is written to it.
pub(super) struct Encrypted<W> {
    out: W,
    key: LessSafeKey,
    number: u64,
    buffer: Vec<u8>,
}

impl<W: Write> Encrypted<W> {
    fn write_chunk(&mut self, is_last: bool) -> io::Result<()> {
        let nonce = chunk_nonce(self.number, is_last);
        let sealed = self.key.seal_in_place_append_tag(nonce, Aad::empty(), &mut self.buffer);
        sealed.map_err(failed)?;
        self.out.write_all(&self.buffer)?;
        self.buffer.clear();
        self.number += 1;
        Ok(())
    }

    /// Writes the last chunk.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.write_chunk(true)?;
        Ok(self.out)
    }
}

impl<W: Write> Write for Encrypted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == CHUNK {
            self.write_chunk(false)?;
        }
        let taken = bytes.len().min(CHUNK - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Decrypts what is read through it.
pub(super) struct Decrypted<R> {
    input: BufReader<R>,
    key: LessSafeKey,
    number: u64,
    chunk: Vec<u8>,
    position: usize,
    is_last: bool,
}

impl<R: Read> Decrypted<R> {
    fn read_chunk(&mut self) -> io::Result<()> {
        self.chunk.clear();
        self.position = 0;
        self.input.by_ref().take((CHUNK + TAG_LEN) as u64).read_to_end(&mut self.chunk)?;
        self.is_last = self.input.fill_buf()?.is_empty();
        let nonce = chunk_nonce(self.number, self.is_last);
        let opened = self.key.open_in_place(nonce, Aad::empty(), &mut self.chunk);
        let length = opened.map(|plain| plain.len()).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidData, "it was cut or changed after its encryption")
        })?;
        self.chunk.truncate(length);
        self.number += 1;
        Ok(())
    }
}

impl<R: Read> Read for Decrypted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position == self.chunk.len() && !self.is_last {
            self.read_chunk()?;
        }
        let length = buffer.len().min(self.chunk.len() - self.position);
        buffer[..length].copy_from_slice(&self.chunk[self.position..][..length]);
        self.position += length;
        Ok(length)
    }
}

/// Decodes `AGE-SECRET-KEY-1...`: Bech32, whose last six letters are a checksum.
fn private_key(text: &str) -> Option<[u8; 32]> {
    const LETTERS: &str = "qpzry9x8gf2tvdw0s3jn54khce6mua7l";
    const PREFIX: &str = "age-secret-key-";
    const GENERATOR: [u32; 5] = [0x3b6a_57b2, 0x2650_8e6d, 0x1ea1_19fa, 0x3d42_33dd, 0x2a14_62b3];
    let text = text.to_lowercase();
    let letters = text.strip_prefix(PREFIX)?.strip_prefix('1')?.chars();
    let values = letters.map(|letter| LETTERS.find(letter)).collect::<Option<Vec<usize>>>()?;
    let high = PREFIX.bytes().map(|byte| u32::from(byte >> 5));
    let low = PREFIX.bytes().map(|byte| u32::from(byte & 31));
    let all = high.chain([0]).chain(low).chain(values.iter().map(|value| *value as u32));
    let sum = all.fold(1_u32, |sum, value| {
        let next = ((sum & 0x1ff_ffff) << 5) ^ value;
        let bits = GENERATOR.iter().enumerate().filter(|(bit, _)| (sum >> 25 >> bit) & 1 == 1);
        bits.fold(next, |next, (_, generator)| next ^ generator)
    });
    let (mut bytes, mut bits, mut count) = (Vec::new(), 0, 0);
    for value in &values[..values.len().checked_sub(6)?] {
        (bits, count) = ((bits << 5) | value, count + 5);
        if count >= 8 {
            count -= 8;
            bytes.push((bits >> count) as u8);
            bits &= (1 << count) - 1;
        }
    }
    if sum == 1 && bits == 0 { bytes.try_into().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made by `age-keygen` and `age` 1.3.1.
    const KEY: &str = "AGE-SECRET-KEY-146P07ZUL4KCF433XKYG8P862YP4H50K58CX6WWF0Z8F8NE2KU8LSC69Y7V";
    const OTHER_KEY: &str =
        "AGE-SECRET-KEY-1UNNWJP3T6DMXTMDZW0R6ZS4TXCXGLWSMYXCYX0FLZW5GFUQ0XS8Q35WFHA";
    const FILE: &str = "YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBLWWlQWkp4U2t1clZqcEQ2SmY1MHo3eGxIOFFy\
        RW85dDVjM0xjNDlhcGxvCitTeTFCNEQzU2JEYnNCb0Z0eWpOWnN1dVRDMHBNSGJmZ0dTM2RwMTlaMm8K\
        LS0tIERNY1BLUHBxRnlKQzhJTWovTW5VZENwUXRmVjMvVDVoTkFyYkk2SUN6TnMKbA/MgOsaz0R2QGfQ\
        UHXjhkXD3rEhjQYUMMYCfBPNpiaOKoIcjvcABVrRQCa6";

    fn decrypt(keys: &Keys, file: &[u8]) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        keys.decrypt(file)?.read_to_end(&mut text)?;
        Ok(text)
    }

    #[test]
    fn a_file_of_age_is_decrypted() {
        let keys = Keys::parse(&format!("# a comment\n{OTHER_KEY}\n{KEY}\n")).expect("two keys");
        let file = STANDARD_NO_PAD.decode(FILE).expect("base64");
        assert_eq!(decrypt(&keys, &file).expect("decrypts"), b"hello kelson\n");
        let other = Keys::parse(OTHER_KEY).expect("a key");
        let refused = decrypt(&other, &file).expect_err("it is for another key");
        assert!(refused.to_string().contains("another key"), "{refused}");
        let mistyped = KEY.replace("SECRET-KEY-1", "SECRET-KEY-1Q");
        for wrong in ["", "secret", &mistyped] {
            assert!(Keys::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_file_is_read_whole_or_refused() {
        let keys = Keys::parse(KEY).expect("a key");
        for length in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK] {
            let text = vec![7; length];
            let mut file = keys.encrypt(Vec::new()).expect("begins");
            file.write_all(&text).expect("encrypts");
            let mut file = file.finish().expect("ends");
            assert_eq!(plain_len(file.len() as u64), length as u64);
            assert!(decrypt(&keys, &file).expect("decrypts") == text, "{length}");
            assert!(decrypt(&keys, &file[..file.len() - 1]).is_err(), "cut at {length}");
            file[100] ^= 1;
            assert!(decrypt(&keys, &file).is_err(), "changed at {length}");
        }
        let mut two = keys.encrypt(Vec::new()).expect("begins");
        two.write_all(&vec![7; 2 * CHUNK]).expect("encrypts");
        let two = two.finish().expect("ends");
        let first = HEADER_LEN as usize + CHUNK + TAG_LEN;
        assert!(decrypt(&keys, &two[..first]).is_err(), "the last chunk is missing");
    }
}
