//! Stores backups in a bucket of an S3-compatible store. A large object is uploaded in parts while
//! it is produced, and becomes visible when it is complete. The store keeps the parts of an
//! interrupted upload but does not list them. A small object beside the upload, whose name ends
//! with the owner and `.part`, therefore holds the upload's id.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::future::Future;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path as Key;
use object_store::{
    BackoffConfig, Certificate, ClientOptions, GetOptions, GetRange, MultipartId, ObjectStore,
    ObjectStoreExt, PutMode, RetryConfig,
};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::credentials::{self, Credentials};
use super::error::BackupError;
use super::files::PART;

/// Bytes that are sent or fetched in one request. A store takes 10,000 parts, each with at least 5 MiB.
const PART_BYTES: usize = 8 << 20;

/// Longest time for one part, and for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// A member repeats a request only for a short time, because it repeats the whole work later.
const RETRIES: usize = 3;

/// Longest pause before a request is repeated.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Each name in a repository begins with a year. The client fails a whole listing for one name that it cannot parse,
/// such as `/old.db`, so other names are not asked for.
const MILLENNIUM: &str = "2";

/// An error of a store is cut at this length. Some send whole web pages.
const REASON_MAX: usize = 300;

const WRITE: &str = "write a backup to";

/// How to reach a bucket. What is empty comes from the variables that tools for S3 have in common.
#[derive(Clone, Debug, Default)]
pub struct BucketSettings {
    /// URL of the store; `AWS_ENDPOINT_URL`.
    pub endpoint: String,
    /// `AWS_REGION`.
    pub region: String,
    /// File with the CAs that may sign the store's certificate, besides those of the system;
    /// `AWS_CA_BUNDLE`.
    pub ca_file: String,
    /// Whether a service of the cloud may be asked for credentials.
    pub cloud_credentials: bool,
    /// Whether a request that fails is repeated for a minute. Nobody repeats a command.
    pub is_patient: bool,
    /// Variables that count before those of this process.
    pub variables: BTreeMap<String, String>,
}

/// A bucket, or the names in it that begin with a prefix.
#[derive(Clone, Debug)]
pub struct Bucket {
    store: Arc<AmazonS3>,
    /// Sends a checksum with each upload, which a bucket with Object Lock requires.
    summing: Arc<AmazonS3>,
    /// The store has refused such a checksum.
    knows_no_checksums: Arc<AtomicBool>,
    url: PathBuf,
    prefix: Key,
    runtime: Handle,
}

impl Bucket {
    /// `name` is `BUCKET` or `BUCKET/PREFIX`.
    pub(super) fn open(
        name: &str,
        settings: &BucketSettings,
        runtime: &Handle,
    ) -> Result<Self, BackupError> {
        let name = name.trim_end_matches('/');
        let url = PathBuf::from(format!("s3://{name}"));
        let (bucket, prefix) = name.split_once('/').unwrap_or((name, ""));
        let connected = connect(bucket, settings).and_then(|builder| {
            let prefix = Key::parse(prefix).map_err(|error| reason(&error))?;
            let build = |builder: AmazonS3Builder| builder.build().map_err(|error| reason(&error));
            let summing = build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?;
            Ok((Arc::new(build(builder)?), Arc::new(summing), prefix))
        });
        let (store, summing, prefix) =
            connected.map_err(|reason| BackupError::io("use", &url)(io::Error::other(reason)))?;
        let knows_no_checksums = Arc::default();
        let runtime = runtime.clone();
        Ok(Self { store, summing, knows_no_checksums, url, prefix, runtime })
    }

    /// `s3://BUCKET/PREFIX`.
    #[must_use]
    pub(crate) fn url(&self) -> &Path {
        &self.url
    }

    fn key(&self, name: &str) -> Result<Key, BackupError> {
        let key = Key::parse(format!("{}/{name}", self.prefix));
        key.map_err(|error| BackupError::damaged(&self.url.join(name), error))
    }

    /// Runs a request. Its error names what was done to which object.
    fn wait<T>(
        &self,
        doing: &'static str,
        path: &Path,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, BackupError> {
        self.runtime.block_on(request).map_err(|error| failed(doing, path, &error))
    }

    fn uploader(&self) -> &Arc<AmazonS3> {
        if self.knows_no_checksums.load(Ordering::Relaxed) { &self.store } else { &self.summing }
    }

    /// Runs a request of an upload, and again without a checksum if the store knows none.
    fn upload<T>(
        &self,
        request: impl AsyncFn(&AmazonS3) -> object_store::Result<T>,
    ) -> Result<T, BackupError> {
        let is_about_checksums = |error: &BackupError| {
            let text = error.to_string().to_lowercase();
            text.contains("checksum") || text.contains("notimplemented")
        };
        match self.wait(WRITE, &self.url, request(self.uploader())) {
            Err(error) if is_about_checksums(&error) => {
                let done = self.wait(WRITE, &self.url, request(&self.store));
                done.inspect(|_| self.knows_no_checksums.store(true, Ordering::Relaxed))
            }
            done => done,
        }
    }

    pub(super) fn has(&self, name: &str) -> Result<bool, BackupError> {
        // An answer to HEAD would have no reason.
        let first_byte = GetOptions { range: Some(GetRange::Bounded(0..1)), ..Default::default() };
        match self.runtime.block_on(self.store.get_opts(&self.key(name)?, first_byte)) {
            Ok(_) => Ok(true),
            Err(error) if is_missing(&error) => Ok(false),
            Err(error) => Err(failed("read", &self.url, &error)),
        }
    }

    /// Names and sizes of all objects, also of those that stand for unfinished ones.
    pub(super) fn names(&self) -> Result<Vec<(String, u64)>, BackupError> {
        let prefix = format!("{}/{MILLENNIUM}", self.prefix);
        let prefix = Some(prefix.trim_start_matches('/'));
        let mut names = Vec::new();
        let mut options =
            PaginatedListOptions { delimiter: Some("/".into()), ..Default::default() };
        loop {
            let page =
                self.wait("read", &self.url, self.store.list_paginated(prefix, options.clone()))?;
            let objects = page.result.objects.iter();
            names.extend(
                objects.filter_map(|it| Some((it.location.filename()?.to_owned(), it.size))),
            );
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(names);
            }
        }
    }

    pub(super) fn read(&self, name: &str) -> Result<Box<dyn Read + Send>, BackupError> {
        let key = self.key(name)?;
        let url = self.url.join(name);
        let mut object = Object {
            store: self.clone(),
            key,
            url,
            size: 0,
            tag: None,
            next: 0,
            chunk: Bytes::new(),
        };
        match self.runtime.block_on(object.fetch()) {
            Ok(()) => Ok(Box::new(object)),
            Err(error) if is_missing(&error) => {
                Err(BackupError::damaged(&object.url, "it is missing"))
            }
            // No part of an empty object can be fetched.
            Err(error) if reason(&error).starts_with("InvalidRange") => Ok(Box::new(io::empty())),
            Err(error) => Err(failed("read", &object.url, &error)),
        }
    }

    pub(super) fn write(&self, name: &str, content: Vec<u8>) -> Result<(), BackupError> {
        let key = self.key(name)?;
        let content = Bytes::from(content);
        self.upload(async |store| store.put(&key, content.clone().into()).await).map(drop)
    }

    /// Writes an object unless its name is taken, and tells whether it did. Not every store has this request.
    pub(super) fn write_new(&self, name: &str, content: Vec<u8>) -> Result<bool, BackupError> {
        let key = self.key(name)?;
        let put = self.uploader().put_opts(&key, content.into(), PutMode::Create.into());
        match self.runtime.block_on(put) {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(failed(WRITE, &self.url, &error)),
        }
    }

    pub(super) fn remove(&self, name: &str) -> Result<(), BackupError> {
        let key = self.key(name)?;
        match self.runtime.block_on(self.store.delete(&key)) {
            Err(error) if is_missing(&error) => Ok(()),
            Err(error) => Err(failed("remove", &self.url.join(name), &error)),
            Ok(()) => Ok(()),
        }
    }

    pub(super) fn create(&self, name: &str, owner: &str) -> Result<NewObject, BackupError> {
        let key = self.key(name)?;
        let id = self.upload(async |store| store.create_multipart(&key).await)?;
        let marker = format!("{name}.{owner}{PART}");
        self.write(&marker, id.clone().into_bytes())?;
        let buffer = Vec::with_capacity(PART_BYTES);
        Ok(NewObject {
            bucket: self.clone(),
            key,
            id,
            marker,
            parts: Vec::new(),
            buffer,
            sent: None,
        })
    }

    /// Ends the interrupted uploads of these owners.
    pub(super) fn remove_parts(&self, owners: &[String]) -> Result<(), BackupError> {
        for (name, _) in self.names()? {
            let part = name.strip_suffix(PART).and_then(|name| name.rsplit_once('.'));
            let Some((target, _)) = part.filter(|(_, owner)| owners.iter().any(|id| id == owner))
            else {
                continue;
            };
            let mut id = String::new();
            let read = self.read(&name)?.take(PART_BYTES as u64).read_to_string(&mut id);
            read.map_err(BackupError::io("read", &self.url.join(&name)))?;
            let key = self.key(target)?;
            match self.runtime.block_on(self.store.abort_multipart(&key, &id)) {
                // It was complete, or somebody else has ended it.
                Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(failed("remove", &self.url.join(target), &error)),
            }
            self.remove(&name)?;
        }
        Ok(())
    }
}

fn connect(bucket: &str, settings: &BucketSettings) -> Result<AmazonS3Builder, String> {
    // A Secret that was made from a file, or with `echo`, ends with a line feed.
    let trimmed = |value: &str| Some(value.trim().to_owned()).filter(|value| !value.is_empty());
    let variable = |name: &str| {
        trimmed(&settings.variables.get(name).cloned().or_else(|| std::env::var(name).ok())?)
    };
    let read = |path: &Path| fs::read_to_string(path);
    let credentials = credentials::find(variable, read, settings.cloud_credentials)?;
    let mut builder = AmazonS3Builder::new();
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in
        names.chain(settings.variables.keys().cloned()).filter(|name| name.starts_with("AWS_"))
    {
        if let (Ok(key), Some(value)) = (name.to_ascii_lowercase().parse(), variable(&name)) {
            builder = builder.with_config(key, value);
        }
    }
    if let Credentials::File { key_id, secret_key, token } = &credentials {
        builder = builder.with_access_key_id(key_id).with_secret_access_key(secret_key);
        builder = token.iter().fold(builder, AmazonS3Builder::with_token);
    }
    if let Some(endpoint) = trimmed(&settings.endpoint) {
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    if let Some(region) = trimmed(&settings.region) {
        builder = builder.with_region(region);
    }
    let endpoint = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let endpoint = endpoint.iter().find_map(|key| builder.get_config_value(key));
    let is_plain = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
    let mut options = ClientOptions::new()
        .with_allow_http(is_plain)
        // A small container may have no certificates at all.
        .with_no_system_certificates(is_plain && credentials != Credentials::WebIdentity)
        .with_timeout_disabled()
        .with_read_timeout(ANSWER_TIMEOUT);
    if let Some(path) = trimmed(&settings.ca_file).or_else(|| variable("AWS_CA_BUNDLE")) {
        let text = fs::read(&path).map_err(|error| format!("cannot read {path}: {error}"))?;
        let authorities = Certificate::from_pem_bundle(&text);
        let authorities = authorities.map_err(|error| format!("{path}: {}", reason(&error)))?;
        if authorities.is_empty() {
            return Err(format!("{path} has no certificate"));
        }
        options = authorities.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    let retry = RetryConfig {
        max_retries: if settings.is_patient { usize::MAX } else { RETRIES },
        retry_timeout: ANSWER_TIMEOUT,
        backoff: BackoffConfig { max_backoff: PAUSE_MAX, ..Default::default() },
    };
    Ok(builder
        .with_bucket_name(bucket)
        .with_client_options(options)
        .with_retry(retry)
        // Not every store has the request that removes many objects.
        .with_disable_bulk_delete(true))
}

/// Whether an object is missing, and not its bucket.
fn is_missing(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. })
        && !reason(error).starts_with("NoSuchBucket")
}

fn failed(doing: &'static str, path: &Path, error: &object_store::Error) -> BackupError {
    BackupError::io(doing, path)(io::Error::other(reason(error)))
}

/// What the store or the network has said, without numbers that differ from one attempt to the next.
fn reason(error: &(dyn Error + 'static)) -> String {
    if let Some(object_store::Error::InvalidPath { source }) = error.downcast_ref() {
        return format!(
            "rename the object, or move it out of the prefix: {}",
            source.to_string().escape_debug()
        );
    }
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let text = cause.to_string();
    let tag = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split_once(&format!("</{name}>")).map(|(content, _)| content)
    };
    let short = match (tag("Code"), tag("Message")) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        (Some(code), None) => code.to_owned(),
        _ => text.trim_end_matches([':', ' ']).to_owned(),
    };
    short.chars().take(REASON_MAX).collect()
}

/// An object that is fetched part by part. All parts are of the same version of the object.
struct Object {
    store: Bucket,
    key: Key,
    url: PathBuf,
    size: u64,
    tag: Option<String>,
    /// Position after `chunk`.
    next: u64,
    chunk: Bytes,
}

impl Object {
    async fn fetch(&mut self) -> object_store::Result<()> {
        let range = GetRange::Bounded(self.next..self.next + PART_BYTES as u64);
        let if_match = self.tag.clone();
        let options = GetOptions { range: Some(range), if_match, ..Default::default() };
        let found = self.store.store.get_opts(&self.key, options).await?;
        self.size = found.meta.size;
        self.tag = found.meta.e_tag.clone();
        self.chunk = found.bytes().await?;
        self.next += self.chunk.len() as u64;
        Ok(())
    }
}

impl Read for Object {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() && self.next < self.size {
            let runtime = self.store.runtime.clone();
            let fetched = runtime.block_on(self.fetch());
            fetched.map_err(|error| io::Error::other(failed("read", &self.url, &error)))?;
        }
        let length = buffer.len().min(self.chunk.len());
        buffer[..length].copy_from_slice(&self.chunk.split_to(length));
        Ok(length)
    }
}

/// An object that goes up in parts. If it is dropped before it is finished, `remove_parts` ends it.
pub(super) struct NewObject {
    bucket: Bucket,
    key: Key,
    id: MultipartId,
    /// Name of the object with the id.
    marker: String,
    parts: Vec<PartId>,
    buffer: Vec<u8>,
    /// The part on its way.
    sent: Option<JoinHandle<object_store::Result<PartId>>>,
}

impl NewObject {
    fn wait_for_part(&mut self) -> Result<(), BackupError> {
        if let Some(sent) = self.sent.take() {
            let sent = async { sent.await.unwrap_or_else(|error| Err(error.into())) };
            self.parts.push(self.bucket.wait(WRITE, &self.bucket.url, sent)?);
        }
        Ok(())
    }

    /// Sends what is in the buffer, while the next part is made.
    fn send(&mut self) -> Result<(), BackupError> {
        self.wait_for_part()?;
        let content = std::mem::replace(&mut self.buffer, Vec::with_capacity(PART_BYTES));
        let store = Arc::clone(self.bucket.uploader());
        let key = self.key.clone();
        let id = self.id.clone();
        let index = self.parts.len();
        let send = async move { store.put_part(&key, &id, index, content.into()).await };
        self.sent = Some(self.bucket.runtime.spawn(send));
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<(), BackupError> {
        self.send()?;
        self.wait_for_part()?;
        let parts = std::mem::take(&mut self.parts);
        let complete = self.bucket.uploader().complete_multipart(&self.key, &self.id, parts);
        self.bucket.wait(WRITE, &self.bucket.url, complete)?;
        // If this fails, `remove_parts` removes it later.
        let _ = self.bucket.remove(&self.marker);
        Ok(())
    }
}

impl Write for NewObject {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == PART_BYTES {
            self.send().map_err(io::Error::other)?;
        }
        let taken = buffer.len().min(PART_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&buffer[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for NewObject {
    fn drop(&mut self) {
        if let Some(sent) = &self.sent {
            sent.abort();
        }
    }
}
