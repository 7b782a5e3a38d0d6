//! Classifies the errors of the `object_store` crate.
//!
//! Their text has URLs, timings and response bodies. These differ between attempts, and can contain signatures, tokens
//! and key ids. Only the HTTP status and the provider's error code are therefore kept. The crate has no accessors for
//! those, so they are parsed from the text.

use std::error::Error as _;
use std::io::{self, ErrorKind};

use object_store::Error;
use tokio::time::error::Elapsed;

const MISSING_KEY_CODES: &[&str] = &["NoSuchKey", "BlobNotFound"];
/// For one key of a bulk deletion, the clients of GCS and Azure keep the message, but not the code.
const MISSING_KEY_MESSAGES: &[&str] = &["No such object", "The specified blob does not exist"];
const MISSING_BUCKET_MESSAGES: &[&str] =
    &["The specified bucket does not exist", "The specified container does not exist"];
const MISSING_BUCKET_CODES: &[&str] = &["NoSuchBucket", "ContainerNotFound"];
/// These can come with a status other than 401 or 403.
const DENIED_CODES: &[&str] =
    &["AccessDenied", "AuthorizationHeaderMalformed", "ExpiredToken", "InvalidAuthenticationInfo", "InvalidToken"];
const MAX_CODE_LEN: usize = 48;

/// Phrases in the errors that have no HTTP status, and their meanings. The first match applies.
const PHRASES: &[(&str, Failure)] = &[
    ("Wanted range starting at", Failure::RangeAfterEnd),
    ("//169.254.169.254/", Failure::Other("no credentials are set, and the instance metadata service is unreachable")),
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
    OtherNotFound,
    /// The requested range starts at or after the end of the object.
    RangeAfterEnd,
    /// A condition does not hold, or another write is in progress.
    Conflict,
    TimedOut,
    Disconnected,
    HttpNotAllowed,
    InvalidRequest,
    Rejected {
        kind: ErrorKind,
        status: Option<u16>,
        code: Option<String>,
    },
    Other(&'static str),
}

impl Failure {
    pub(super) fn into_error(self) -> io::Error {
        match self {
            // A request that expects a missing object has handled that case.
            Self::NoObject | Self::NoBucket => io::Error::new(ErrorKind::NotFound, "the bucket does not exist"),
            Self::OtherNotFound => io::Error::other(
                "HTTP status 404 does not come with the store's code for a missing key, so it may be from a proxy, or \
                 for a wrong endpoint or bucket",
            ),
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
            Self::Rejected { kind, status, code } => match (status, code) {
                (Some(status), Some(code)) => io::Error::new(kind, format!("HTTP status {status} ({code})")),
                (Some(status), None) => io::Error::new(kind, format!("HTTP status {status}")),
                (None, Some(code)) => io::Error::new(kind, format!("error code {code}")),
                (None, None) => kind.into(),
            },
            Self::Other(message) => io::Error::other(message),
        }
    }

    /// Classifies an error that has neither an HTTP status nor an error code.
    fn without_status(error: &Error) -> Self {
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
        let text = text_with_sources(&error);
        let status = parse_status(&text);
        let code = parse_code(&text);
        let has_code = |codes: &[&str]| code.is_some_and(|code| codes.contains(&code));
        let rejected = |kind| Self::Rejected { kind, status, code: code.map(str::to_owned) };
        let has_message = |messages: &[&str]| code.is_none() && messages.iter().any(|message| text.contains(message));
        if has_code(MISSING_BUCKET_CODES) || has_message(MISSING_BUCKET_MESSAGES) {
            return Self::NoBucket;
        }
        if has_code(DENIED_CODES) {
            return rejected(ErrorKind::PermissionDenied);
        }
        match (error, status) {
            (_, Some(404)) if has_code(MISSING_KEY_CODES) || has_message(MISSING_KEY_MESSAGES) => Self::NoObject,
            (_, Some(404)) => Self::OtherNotFound,
            // This store does not use HTTP.
            (Error::NotFound { .. }, _) => Self::NoObject,
            (Error::AlreadyExists { .. } | Error::Precondition { .. }, _) => Self::Conflict,
            (Error::PermissionDenied { .. } | Error::Unauthenticated { .. }, _) | (_, Some(401 | 403)) => {
                rejected(ErrorKind::PermissionDenied)
            }
            (Error::NotSupported { .. } | Error::NotImplemented { .. }, _) | (_, Some(501)) => {
                rejected(ErrorKind::Unsupported)
            }
            (Error::InvalidPath { source }, _) => source.into(),
            (_, Some(416)) => Self::RangeAfterEnd,
            (error, None) if code.is_none() => Self::without_status(&error),
            _ => rejected(ErrorKind::Other),
        }
    }
}

impl From<object_store::path::Error> for Failure {
    fn from(_: object_store::path::Error) -> Self {
        Self::Other("a key is invalid")
    }
}

impl From<Elapsed> for Failure {
    fn from(_: Elapsed) -> Self {
        Self::TimedOut
    }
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

/// Finds the status of the response, or that of one key in a bulk deletion.
fn parse_status(text: &str) -> Option<u16> {
    let in_gcs_deletion = || between(text.split_once("Bulk delete failed for ")?.1, ": ", " ");
    let status =
        between(text, "status code: ", " ").or_else(|| between(text, "(code: ", ")")).or_else(in_gcs_deletion)?;
    status.parse().ok()
}

/// Finds an error code such as `SlowDown`. All three providers use the same XML element.
fn parse_code(text: &str) -> Option<&str> {
    let code = between(text, "<Code>", "</Code>").or_else(|| between(text, "(code: ", ")"))?;
    let is_word = (1..=MAX_CODE_LEN).contains(&code.len()) && code.bytes().all(|byte| byte.is_ascii_alphabetic());
    if is_word { Some(code) } else { None }
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(start)?;
    let (inner, _) = rest.split_once(end)?;
    Some(inner)
}
