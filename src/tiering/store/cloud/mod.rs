//! Adapts the asynchronous stores of the `object_store` crate.

mod client;
mod failure;
mod response;

use std::num::NonZero;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fmt, io, thread};

use bytes::Bytes;
use object_store::PutPayload;
use tokio::runtime::{Builder, Runtime};

use self::client::Client;
use self::failure::Failure;
use super::{Object, ObjectStore, PutCondition, PutOutcome};
use crate::error::Error;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_THREADS: usize = 4;

/// An [`ObjectStore`] in Amazon S3, Google Cloud Storage, Azure Blob Storage or a compatible service.
///
/// It wraps a store of the [`object_store`] crate, which handles the protocol and the credentials. Add that crate to
/// your dependencies with the feature of your provider: `aws`, `gcp` or `azure`. The log has its own retries and time
/// limits. Turn off the crate's retries, and raise its limit of 30 s, which a large upload on a slow link exceeds.
/// That limit also applies to the requests for credentials, so take those from a second client:
///
// This crate enables no provider, so `src/cli/tests/cloud_providers` compiles the example.
/// ```ignore
#[doc = include_str!("../../../../examples/snippets/s3.rs")]
/// ```
///
/// The requests run on a private tokio runtime with up to four worker threads. The application needs no runtime, and
/// can create, use and drop the store inside one. It should not send its own requests through the wrapped store, whose
/// connections would then depend on the application's runtime.
///
/// GCS allows about one write per second to an object. A write that gets the HTTP status 429 is therefore repeated
/// after a second, up to ten times.
///
/// An error has the HTTP status and the provider's code and message, or the kind of network failure. URLs, the rest of
/// the response, and words of the message that resemble credentials are left out. A refusal that needs an operator,
/// such as that for a disabled encryption key or an archived object, has the kind [`io::ErrorKind::InvalidInput`].
pub struct CloudStore {
    client: Client,
    name: String,
    /// `None` only while the store is being dropped.
    runtime: Option<Runtime>,
}

impl CloudStore {
    /// Wraps `store`, which must support conditional writes. Sends no request.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the runtime cannot be started.
    pub fn new(store: Arc<dyn object_store::ObjectStore>) -> Result<Self, Error> {
        let name = without_credentials(&store.to_string());
        let runtime = start_runtime().map_err(|error| Error::io("start the runtime for", &name, error))?;
        Ok(Self { client: Client { store, timeout: DEFAULT_TIMEOUT }, name, runtime: Some(runtime) })
    }

    /// Sets the name of the store in errors, such as its URL. The user information and the query of a URL are removed.
    /// Default: the `Display` output of the wrapped store.
    #[must_use]
    pub fn name(mut self, name: &str) -> Self {
        self.name = without_credentials(name);
        self
    }

    /// Sets how long a request waits for its response, and for each further part of it. Default: 30 s.
    ///
    /// A write gets the same time again for every 4 MiB. By default, 64 MiB therefore need a link of 1 Mbit/s.
    /// Each page of a listing gets the time again too, but a run of empty pages may take at most 100 times as long.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.client.timeout = timeout;
        self
    }

    fn send<T: Send + 'static, F>(&self, request: impl Fn(Client) -> F) -> io::Result<T>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let mut result = self.wait_for(request(self.client.clone()));
        if matches!(result, Err(Failure::Disconnected)) {
            // A server may close a connection just as the client reuses it, and some do after every failed condition.
            // Repeat the request here. The log's own retry would first send the failing conditional write again, and
            // so lose the connection again.
            result = self.wait_for(request(self.client.clone()));
        }
        result.map_err(Failure::into_error)
    }

    /// Waits on a channel, because `Runtime::block_on` panics on a thread of another runtime.
    fn wait_for<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<T, Failure> {
        let runtime = self.runtime.as_ref().expect("the runtime exists until the store is dropped");
        let (sender, receiver) = mpsc::sync_channel(1);
        runtime.spawn(async move { sender.send(request.await) });
        receiver.recv().unwrap_or(Err(Failure::Other("the store's client has panicked")))
    }
}

/// Tokio panics if it cannot start its first thread, so this tries to start one beforehand.
fn start_runtime() -> io::Result<Runtime> {
    let trial = thread::Builder::new().spawn(|| ())?;
    // An empty thread cannot panic.
    let _ = trial.join();
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let threads = cores.min(MAX_THREADS);
    let build =
        || Builder::new_multi_thread().worker_threads(threads).thread_name("taffrail-cloud").enable_all().build();
    // Tokio can still panic, because the process may have reached its limit on threads since the trial.
    std::panic::catch_unwind(build).unwrap_or_else(|_| Err(io::ErrorKind::WouldBlock.into()))
}

impl ObjectStore for CloudStore {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        self.send(|client| client.get(key.to_owned(), range.clone()))
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        let payload: PutPayload = parts.iter().cloned().collect();
        self.send(|client| client.put(key.to_owned(), payload.clone(), condition.clone()))
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        self.send(|client| client.list(prefix.to_owned(), after.unwrap_or("").to_owned()))
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        self.send(|client| client.delete(keys.to_vec()))
    }
}

impl Drop for CloudStore {
    fn drop(&mut self) {
        // Dropping a runtime waits for its threads, and panics on a thread of another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl fmt::Display for CloudStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Omits the wrapped store, whose output can contain credentials.
impl fmt::Debug for CloudStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CloudStore").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Removes the user information and the query, if `name` is a URL.
fn without_credentials(name: &str) -> String {
    let Some((scheme, mut address)) = name.split_once("://") else { return name.to_owned() };
    if let Some((before_query, _)) = address.split_once('?') {
        address = before_query;
    }
    if let Some((_, after_user)) = address.rsplit_once('@') {
        address = after_user;
    }
    format!("{scheme}://{address}")
}
