//! Classifies the errors of the `object_store` crate.
//!
//! Their text has URLs, timings and response bodies, which can contain credentials. It is therefore never passed on.
//!
//! A response has an HTTP *status*, such as 404. Its body may add the store's own *code*, such as `NoSuchKey`, and a
//! message.

use std::error::Error as _;
use std::io::{self, ErrorKind};

use object_store::Error;
use tokio::time::error::Elapsed;

use super::response::Response;

const MISSING_KEY_CODES: &[&str] = &["NoSuchKey", "BlobNotFound"];
/// For one key of a bulk deletion, the clients of GCS and Azure keep the message, but not the code.
const MISSING_KEY_MESSAGES: &[&str] = &["No such object:", "The specified blob does not exist"];
const MISSING_BUCKET_MESSAGES: &[&str] =
    &["The specified bucket does not exist", "The specified container does not exist"];
const MISSING_BUCKET_CODES: &[&str] = &["NoSuchBucket", "ContainerNotFound"];
/// These can come with a status other than 401 or 403.
const DENIED_CODES: &[&str] =
    &["AccessDenied", "AuthorizationHeaderMalformed", "ExpiredToken", "InvalidAuthenticationInfo", "InvalidToken"];
/// Parts of the codes for a condition that does not hold, or for a concurrent write.
const CONFLICT_WORDS: &[&str] =
    &["AlreadyExists", "Concurrent", "Condition", "Conflict", "OperationAborted", "Precondition"];
/// Parts of the codes that have a status from 400 to 499, although another attempt can succeed.
const TRANSIENT_WORDS: &[&str] = &[
    "Busy",
    "Digest",
    "Incomplete",
    "Internal",
    "LimitExceeded",
    "Mismatch",
    "Pending",
    "SlowDown",
    "Throttl",
    "TimedOut",
    "Timeout",
    "TooMany",
    "Unavailable",
    "Communication",
];
/// Phrases in the errors of requests for credentials.
const CREDENTIAL_PHRASES: &[&str] =
    &["token request", "CreateSession", "/latest/api/token", "/latest/meta-data/", "<ErrorResponse"];

/// Phrases in the errors that have no HTTP status, and their meanings. The first match applies.
const PHRASES: &[(&str, Failure)] = &[
    ("Wanted range starting at", Failure::RangeAfterEnd),
    ("//169.254.169.254/", Failure::Other("no credentials are set, and the instance metadata service is unreachable")),
    ("token file", Failure::NoCredentials("the file with the identity token is unreadable")),
    ("az account get-access-token", Failure::NoCredentials("`az account get-access-token` has failed")),
    ("redirect without LOCATION", Failure::Other("the bucket is in another region")),
    ("URL scheme is not allowed", Failure::HttpNotAllowed),
    ("builder error", Failure::InvalidRequest),
    ("kind: InvalidRequest", Failure::InvalidRequest),
    ("dns error", Failure::Other("the host name cannot be resolved")),
    ("peer certificate", Failure::Other("the server's TLS certificate was rejected")),
    ("timed out", Failure::TimedOut),
];
/// Like [`PHRASES`], but these apply only if no more specific cause is known.
const GENERAL_PHRASES: &[(&str, Failure)] =
    &[("(Connect)", Failure::Other("no connection could be established")), ("HTTP error", Failure::Disconnected)];

/// The reason why a request has failed.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    NoObject,
    NoBucket,
    /// The status is 404, but the response does not say that the key or the bucket is missing.
    OtherNotFound(Response),
    /// The requested range starts at or after the end of the object.
    RangeAfterEnd,
    /// A condition does not hold, or another write is in progress.
    Conflict,
    TimedOut,
    Disconnected,
    HttpNotAllowed,
    InvalidRequest,
    Rejected(ErrorKind, Response),
    /// The source of the credentials has answered with an error.
    CredentialsRefused(Response),
    NoCredentials(&'static str),
    /// The key is not a valid path for `object_store`. A listing fails if it reaches such a key.
    InvalidKey(String),
    Other(&'static str),
}

impl Failure {
    pub(super) fn into_error(self) -> io::Error {
        match self {
            // `get`, `delete` and a conditional `put` handle `NoObject` themselves. Other requests need no existing
            // object, so for them "not found" can refer only to the bucket.
            Self::NoObject | Self::NoBucket => io::Error::new(ErrorKind::NotFound, "the bucket does not exist"),
            Self::OtherNotFound(response) => io::Error::other(format!(
                "{response}; that is not the store's code for a missing key, so it may be from a proxy, or for a wrong \
                 endpoint or bucket"
            )),
            Self::RangeAfterEnd => io::Error::other("the range is invalid"),
            Self::Conflict => io::Error::other("the request conflicts with the state of the object"),
            Self::TimedOut => io::Error::new(ErrorKind::TimedOut, "the request timed out"),
            Self::Disconnected => io::Error::new(ErrorKind::ConnectionAborted, "the connection was lost"),
            Self::HttpNotAllowed => io::Error::new(
                ErrorKind::InvalidInput,
                "the endpoint must use HTTPS, unless AWS_ALLOW_HTTP or its equivalent for the provider is true",
            ),
            Self::InvalidRequest => io::Error::new(
                ErrorKind::InvalidInput,
                "the endpoint is not a full URL, or a credential has an invalid character such as a newline",
            ),
            Self::Rejected(kind, response) => io::Error::new(kind, response.to_string()),
            Self::CredentialsRefused(response) if is_transient(&response) => {
                io::Error::other(format!("cannot get credentials: {response}"))
            }
            Self::CredentialsRefused(response) => io::Error::new(
                ErrorKind::PermissionDenied,
                format!(
                    "cannot get credentials: {response}; give this machine or pod a role, or set valid credentials"
                ),
            ),
            Self::NoCredentials(reason) => {
                io::Error::new(ErrorKind::PermissionDenied, format!("cannot get credentials: {reason}"))
            }
            Self::InvalidKey(key) => io::Error::new(
                ErrorKind::InvalidInput,
                format!("the client cannot handle the key {key:?}; move that object out of the log's prefix"),
            ),
            Self::Other(message) => io::Error::other(message),
        }
    }

    fn from_response(error: &Error, response: Response) -> Self {
        let is_404 = response.status == Some(404);
        if response.has_code(MISSING_BUCKET_CODES) || (is_404 && response.only_says(MISSING_BUCKET_MESSAGES)) {
            return Self::NoBucket;
        }
        if is_from_credential_source(error, &response) {
            return Self::CredentialsRefused(response);
        }
        if response.has_code(DENIED_CODES) {
            return Self::Rejected(ErrorKind::PermissionDenied, response);
        }
        if is_404 {
            return Self::from_not_found(response);
        }
        if is_conflict(error, &response) {
            return Self::Conflict;
        }
        if response.status == Some(416) && response.has_code(&["InvalidRange"]) {
            return Self::RangeAfterEnd;
        }
        Self::Rejected(rejection_kind(&response), response)
    }

    /// Classifies a response with the status 404 that does not report a missing bucket.
    fn from_not_found(response: Response) -> Self {
        if response.has_code(MISSING_KEY_CODES) || response.only_says(MISSING_KEY_MESSAGES) {
            return Self::NoObject;
        }
        // S3 answers like this if its encryption key is gone.
        if response.code_contains(&["KMS."]) {
            return Self::Rejected(ErrorKind::InvalidInput, response);
        }
        Self::OtherNotFound(response)
    }

    /// Classifies an error of the client or the network.
    fn without_response(error: &Error) -> Self {
        // `HttpErrorKind` needs a feature of `object_store` that `cloud` does not enable, but `Debug` prints it.
        let text = format!("{}\n{error:?}", text_with_sources(error));
        if let Some(failure) = find_phrase(PHRASES, &text) {
            return failure;
        }
        if is_connection_refused(error) {
            return Self::Other("the connection was refused");
        }
        let unknown = Self::Other("the client could not make the request, or did not understand the response");
        find_phrase(GENERAL_PHRASES, &text).unwrap_or(unknown)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let cause = sources(&error).last().map(ToString::to_string);
        if let Some(response) = cause.as_deref().and_then(Response::parse) {
            return Self::from_response(&error, response);
        }
        // Most of these are from a store that does not use HTTP.
        match error {
            Error::NotFound { .. } => Self::NoObject,
            Error::AlreadyExists { .. } | Error::Precondition { .. } => Self::Conflict,
            Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => {
                Self::Rejected(ErrorKind::PermissionDenied, Response::default())
            }
            Error::NotSupported { .. } | Error::NotImplemented { .. } => {
                Self::Rejected(ErrorKind::Unsupported, Response::default())
            }
            Error::InvalidPath { source } => source.into(),
            error => Self::without_response(&error),
        }
    }
}

impl From<object_store::path::Error> for Failure {
    fn from(error: object_store::path::Error) -> Self {
        use object_store::path::Error::{BadSegment, EmptySegment};
        match error {
            BadSegment { path, .. } | EmptySegment { path } => Self::InvalidKey(path),
            _ => Self::Other("a key is invalid"),
        }
    }
}

impl From<Elapsed> for Failure {
    fn from(_: Elapsed) -> Self {
        Self::TimedOut
    }
}

/// Returns whether `object_store` reports a conflict, and the response's code, if it has one, agrees.
fn is_conflict(error: &Error, response: &Response) -> bool {
    let is_reported = matches!(error, Error::AlreadyExists { .. } | Error::Precondition { .. });
    is_reported && (response.code.is_none() || response.code_contains(CONFLICT_WORDS))
}

/// Chooses the kind of a [`Failure::Rejected`]. The log takes `Other` to mean that the store is unavailable, and may
/// retry. It takes `InvalidInput` to mean that the store is misconfigured.
fn rejection_kind(response: &Response) -> ErrorKind {
    match response.status {
        // S3 answers like this for an archived object.
        Some(403) if response.has_code(&["InvalidObjectState"]) => ErrorKind::InvalidInput,
        Some(401 | 403) => ErrorKind::PermissionDenied,
        Some(501) => ErrorKind::Unsupported,
        // Without a code, it is unknown whether the store itself has answered.
        _ if response.code.is_none() || is_transient(response) => ErrorKind::Other,
        _ => ErrorKind::InvalidInput,
    }
}

/// Returns whether the same request can succeed later, although nobody changes anything.
fn is_transient(response: &Response) -> bool {
    // These are the statuses from 400 to 499, except for 408 (Request Timeout), 425 (Too Early), 429 (Too Many
    // Requests) and 499 (Client Closed Request).
    let is_refusal = matches!(response.status, Some(400..=407 | 409..=424 | 426..=428 | 430..=498));
    !is_refusal || response.code_contains(TRANSIENT_WORDS) || response.code_contains(CONFLICT_WORDS)
}

/// Returns whether `response` comes from the service that issues the credentials, rather than from the store.
fn is_from_credential_source(error: &Error, response: &Response) -> bool {
    if !matches!(error, Error::Generic { .. }) {
        return false;
    }
    let text = text_with_sources(error);
    // If the store itself answers with one of these statuses, `object_store` returns a specific variant such as
    // `NotFound`, except in a bulk deletion. Any other `Generic` error with such a status is thus about credentials.
    let lacks_variant =
        matches!(response.status, Some(401 | 403 | 404)) && !text.to_lowercase().contains("bulk delete");
    lacks_variant || CREDENTIAL_PHRASES.iter().any(|phrase| text.contains(phrase))
}

fn find_phrase(phrases: &[(&str, Failure)], text: &str) -> Option<Failure> {
    let (_, failure) = phrases.iter().find(|(phrase, _)| text.contains(phrase))?;
    Some(failure.clone())
}

fn is_connection_refused(error: &Error) -> bool {
    let mut io_errors = sources(error).filter_map(|source| source.downcast_ref::<io::Error>());
    io_errors.any(|source| source.kind() == ErrorKind::ConnectionRefused)
}

fn sources(error: &Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}

fn text_with_sources(error: &Error) -> String {
    let mut lines = vec![error.to_string()];
    lines.extend(sources(error).map(ToString::to_string));
    lines.join("\n")
}
