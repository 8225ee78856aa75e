//! Encrypts backups with the crate `age`, so that `age -d -i KEYFILE` decrypts them without Kelson.
//!
//! A member that has only public keys also encrypts to a random key that never leaves its process.
//! The process can therefore read back its own backups, but no others.

#![expect(deprecated, reason = "`age-keygen` makes classic keys, unless it is told otherwise")]

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read, Write};
use std::sync::{Arc, LazyLock};

use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, pq, x25519};
use aws_lc_rs::digest::{SHA256, digest};

use super::error::OtherKey;

/// Longest key file and longest header that are read. A post-quantum key takes 2 kB in each.
const TEXT_MAX: u64 = 256 << 10;
/// Begins the last line of a header.
const HEADER_END: &[u8] = b"\n--- ";

/// The keys of this process, a classic and a post-quantum one, because age does not mix them in a file.
static OWN: LazyLock<[Key; 2]> = LazyLock::new(|| {
    [Key::classic(x25519::Identity::generate()), Key::post_quantum(pq::Identity::generate())]
});

/// The keys of a key file. The first key and all public ones encrypt, and any secret one may decrypt.
#[derive(Clone, Debug)]
pub struct Keys {
    path: String,
    all: Vec<Key>,
}

#[derive(Clone)]
struct Key {
    public: Arc<dyn age::Recipient + Send + Sync>,
    secret: Option<Arc<dyn age::Identity + Send + Sync>>,
    /// A digest of the public key.
    print: String,
    is_post_quantum: bool,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Key({})", self.print)
    }
}

impl Key {
    fn public(key: impl age::Recipient + ToString + Send + Sync + 'static) -> Self {
        let text = key.to_string();
        let print = hex::encode(&digest(&SHA256, text.as_ref()).as_ref()[..8]);
        let is_post_quantum = text.starts_with("age1pq1");
        Self { public: Arc::new(key), secret: None, print, is_post_quantum }
    }

    fn classic(key: x25519::Identity) -> Self {
        let public = Self::public(key.to_public());
        Self { secret: Some(Arc::new(key)), ..public }
    }

    fn post_quantum(key: pq::Identity) -> Self {
        let public = Self::public(key.to_public());
        Self { secret: Some(Arc::new(key)), ..public }
    }

    fn parse(line: &str) -> Option<Self> {
        let upper = line.to_uppercase();
        let lower = line.to_lowercase();
        (upper.parse().ok().map(Self::classic))
            .or_else(|| upper.parse().ok().map(Self::post_quantum))
            .or_else(|| lower.parse::<x25519::Recipient>().ok().map(Self::public))
            .or_else(|| lower.parse::<pq::Recipient>().ok().map(Self::public))
    }
}

impl Keys {
    /// Reads a file of `age-keygen`, or one with public keys.
    ///
    /// # Errors
    /// It cannot be read, or has no valid key.
    pub fn read(path: &str) -> Result<Self, String> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(TEXT_MAX).read_to_end(&mut bytes));
        read.map_err(|error| format!("cannot read {path}: {error}"))?;
        if bytes.contains(&0) || bytes.len() as u64 == TEXT_MAX {
            return Err(format!(
                "{path} is not a key file of age-keygen: it is too long, or is not \
                UTF-8 text"
            ));
        }
        let keys = Self::parse(&String::from_utf8_lossy(&bytes));
        Ok(Self { path: path.to_owned(), ..keys.map_err(|reason| format!("{path}: {reason}"))? })
    }

    /// The keys that the file has now.
    pub(super) fn read_again(&self) -> io::Result<Self> {
        Self::read(&self.path).map_err(io::Error::other)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let lines = text.trim_start_matches('\u{feff}').split(['\n', '\r']).map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let keys = lines.zip(1..).map(|(line, number)| {
            Key::parse(line).ok_or(format!(
                "key {number} is not an age key, which begins with AGE-SECRET-KEY-1 or age1"
            ))
        });
        let keys = Self { path: String::new(), all: keys.collect::<Result<_, _>>()? };
        let first = keys.all.first().ok_or("it has no key")?;
        if keys.recipients().any(|key| key.is_post_quantum != first.is_post_quantum) {
            return Err(
                "the encryption keys must be either all post-quantum or all classic".to_owned()
            );
        }
        Ok(keys)
    }

    fn recipients(&self) -> impl Iterator<Item = &Key> {
        let public = self.all.iter().skip(1).filter(|key| key.secret.is_none());
        self.all.first().into_iter().chain(public)
    }

    /// Tells for which keys new files are encrypted.
    #[must_use]
    pub fn prints(&self) -> Vec<String> {
        self.recipients().map(|key| key.print.clone()).collect()
    }

    /// Whether the file has the secret for one of these [`Self::prints`].
    pub(super) fn opens(&self, prints: &[String]) -> bool {
        self.all.iter().any(|key| key.secret.is_some() && prints.contains(&key.print))
    }

    /// Whether the file has no secret for what it encrypts.
    #[must_use]
    pub fn is_public(&self) -> bool {
        !self.opens(&self.prints())
    }

    fn own(&self) -> Option<&Key> {
        self.is_public().then(|| &OWN[usize::from(self.all[0].is_post_quantum)])
    }

    /// Begins an encrypted file.
    pub(super) fn encrypt<W: Write>(&self, out: W) -> io::Result<StreamWriter<W>> {
        let keys = self.recipients().chain(self.own()).map(|key| &*key.public as _);
        Encryptor::with_recipients(keys).map_err(io::Error::other)?.wrap_output(out)
    }

    /// Begins to read an encrypted file.
    pub(super) fn decrypt<R: Read>(&self, mut input: R) -> io::Result<impl Read + use<R>> {
        let foreign = |reason: &str| io::Error::new(io::ErrorKind::InvalidData, reason);
        let mut first = Vec::new();
        input.by_ref().take(TEXT_MAX).read_to_end(&mut first)?;
        // age would keep a header of any length in memory.
        if !first.windows(HEADER_END.len()).any(|bytes| bytes == HEADER_END) {
            return Err(foreign("it is not encrypted in the format of age"));
        }
        let secrets = self.all.iter().chain(self.own()).filter_map(|key| key.secret.as_deref());
        let opened = Decryptor::new_buffered(BufReader::new(Cursor::new(first).chain(input)));
        opened.and_then(|file| file.decrypt(secrets.map(|key| key as _))).map_err(|error| {
            match error {
                DecryptError::Io(error) => error,
                DecryptError::NoMatchingKeys => {
                    io::Error::new(io::ErrorKind::InvalidData, OtherKey)
                }
                _ => foreign("its header was changed"),
            }
        })
    }
}

/// The length of a file before it was encrypted, if its header is as short as one with a single classic key
/// can be. Format version 1 has written only such headers.
pub(super) fn plain_len(encrypted: u64) -> u64 {
    const HEADER_LEN: u64 = 184;
    const CHUNK_LEN: u64 = 64 << 10;
    const TAG_LEN: u64 = 16;
    let chunks = encrypted.saturating_sub(HEADER_LEN);
    chunks.saturating_sub(chunks.div_ceil(CHUNK_LEN + TAG_LEN) * TAG_LEN)
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret;
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD_NO_PAD;

    use super::*;

    const CHUNK: usize = 64 << 10;

    /// Made by `age-keygen` and `age` 1.3.1.
    const KEY: &str = "AGE-SECRET-KEY-146P07ZUL4KCF433XKYG8P862YP4H50K58CX6WWF0Z8F8NE2KU8LSC69Y7V";
    const SECOND_KEY: &str =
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
        let keys = Keys::parse(&format!("# a comment\n{SECOND_KEY}\n{KEY}\n")).expect("two keys");
        let file = STANDARD_NO_PAD.decode(FILE).expect("base64");
        assert_eq!(decrypt(&keys, &file).expect("decrypts"), b"hello kelson\n");
        assert_eq!(plain_len(file.len() as u64), 13);
        let other = Keys::parse(SECOND_KEY).expect("a key");
        let refused = decrypt(&other, &file).expect_err("it is for another key");
        assert!(refused.to_string().contains("another key"), "{refused}");
        let mistyped = KEY.replace("SECRET-KEY-1", "SECRET-KEY-1Q");
        for wrong in ["", "secret", &mistyped] {
            assert!(Keys::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn public_keys_are_enough_to_write_and_to_read_back() {
        let classic = x25519::Identity::generate();
        let new = pq::Identity::generate();
        let public = [classic.to_public().to_string(), new.to_public().to_string()];
        for (public, secret) in public.iter().zip([classic.to_string(), new.to_string()]) {
            let member = Keys::parse(&format!("{public}\r\n{KEY}")).expect("a public key");
            let operator = Keys::parse(secret.expose_secret()).expect("a secret key");
            let write = |keys: &Keys| {
                let mut file = keys.encrypt(Vec::new()).expect("begins");
                file.write_all(b"text").expect("encrypts");
                file.finish().expect("ends")
            };
            assert!(operator.opens(&member.prints()) && member.is_public());
            for keys in [&member, &operator] {
                assert_eq!(decrypt(keys, &write(&member)).expect("decrypts"), b"text");
            }
            assert!(decrypt(&Keys::parse(KEY).expect("a key"), &write(&member)).is_err());
            assert!(decrypt(&member, &write(&operator)).is_err());
        }
        assert!(Keys::parse(&public.join("\n")).is_err(), "age does not mix them");
    }

    #[test]
    fn a_file_is_read_whole_or_refused() {
        let keys = Keys::parse(KEY).expect("a key");
        for length in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK] {
            let text = vec![7; length];
            let mut file = keys.encrypt(Vec::new()).expect("begins");
            file.write_all(&text).expect("encrypts");
            let mut file = file.finish().expect("ends");
            assert!(decrypt(&keys, &file).expect("decrypts") == text, "{length}");
            assert!(decrypt(&keys, &file[..file.len() - 1]).is_err(), "cut at {length}");
            file[100] ^= 1;
            assert!(decrypt(&keys, &file).is_err(), "changed at {length}");
        }
        let mut two = keys.encrypt(Vec::new()).expect("begins");
        two.write_all(&vec![7; 2 * CHUNK]).expect("encrypts");
        let two = two.finish().expect("ends");
        let first = two.len() - CHUNK - 16;
        assert!(decrypt(&keys, &two[..first]).is_err(), "the last chunk is missing");
    }
}
