//! A connection to a server that is opened again after a failure, and the meaning of its errors.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use taffrail::Error;
use taffrail::cluster::ClusterDescription;
use taffrail::wire::AdminError;

use crate::Result;
use crate::cluster::connection::{Client, Connection, ConnectionArguments};
use crate::output::escape;

/// A connection that has been unused for this long is tested before a change, because a server closes idle ones.
const MAX_UNTESTED_IDLE_TIME: Duration = Duration::from_secs(1);
/// How long the cause of an outage is reused, because one response can have an error for each partition.
const CAUSE_LIFETIME: Duration = Duration::from_secs(10);
const REQUEST_TIMED_OUT: i16 = 7;
/// Kafka's error codes for a missing leader, a timeout, an unavailable node or coordinator, and too few replicas.
const UNAVAILABLE_CODES: [i16; 10] = [5, 6, 7, 8, 14, 15, 16, 19, 41, 78];

type BoxedError = Box<dyn std::error::Error + Send + Sync>;

/// The error of a change that can still have taken effect.
#[derive(Debug, thiserror::Error)]
#[error("the change may or may not have been made: {reason}")]
pub(super) struct OutcomeUnknown {
    pub(super) reason: String,
}

pub(super) struct Session<'a> {
    arguments: &'a ConnectionArguments,
    pub(super) address: &'a str,
    /// `None` after a failure.
    connection: Option<Connection<'a>>,
    /// `None` until the server has responded to a request.
    responded_at: Option<Instant>,
    /// The latest result of [`Self::cause_of_outage`], and its time.
    known_cause: Option<(Option<String>, Instant)>,
}

impl<'a> Session<'a> {
    pub(super) fn connect(arguments: &'a ConnectionArguments, address: &'a str) -> Result<Self> {
        Ok(Self {
            arguments,
            address,
            connection: Some(arguments.connect(address)?),
            responded_at: None,
            known_cause: None,
        })
    }

    /// Sends a request that changes nothing. If the server has closed the connection, repeats it on a new one.
    pub(super) fn query<T>(&mut self, request: impl Fn(&mut Client) -> Result<T, AdminError>) -> Result<T> {
        let mut attempt = self.send(&request);
        // A server that has responded before may just have closed an idle connection.
        if self.responded_at.is_some() && matches!(attempt, Attempt::Closed(_)) {
            attempt = self.send(&request);
        }
        match attempt {
            Attempt::Finished(result) => result,
            Attempt::Closed(message) | Attempt::Unanswered(message) => Err(message.into()),
        }
    }

    /// Sends a change, at most once. Fails with [`OutcomeUnknown`] if the response is lost, or reports a timeout.
    pub(super) fn change<T>(&mut self, request: impl FnOnce(&mut Client) -> Result<T, AdminError>) -> Result<T> {
        if self.responded_at.is_none_or(|time| time.elapsed() > MAX_UNTESTED_IDLE_TIME) {
            // A change cannot be repeated, so let a harmless query replace the connection if it is closed.
            self.query(Client::topics)?;
        }
        let mut has_timed_out = false;
        let attempt = self.send(|client| {
            let result = request(client);
            has_timed_out = matches!(result, Err(AdminError::Rejected { code: REQUEST_TIMED_OUT, .. }));
            result
        });
        match attempt {
            Attempt::Finished(Err(error)) if has_timed_out => Err(OutcomeUnknown { reason: error.to_string() }.into()),
            Attempt::Finished(result) => result,
            Attempt::Closed(reason) | Attempt::Unanswered(reason) => Err(OutcomeUnknown { reason }.into()),
        }
    }

    fn send<T>(&mut self, request: impl FnOnce(&mut Client) -> Result<T, AdminError>) -> Attempt<T> {
        let mut connection = match self.connection.take().map_or_else(|| self.arguments.connect(self.address), Ok) {
            Ok(connection) => connection,
            Err(error) => return Attempt::Finished(Err(error)),
        };
        let result = match connection.try_call(request) {
            Ok(value) => Ok(value),
            Err(error @ AdminError::Rejected { .. }) => Err(error),
            Err(error) => {
                let is_timeout = |kind| matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut);
                let is_closed = matches!(&error, AdminError::Io(error) if !is_timeout(error.kind()));
                let message = connection.explain(&error);
                return if is_closed { Attempt::Closed(message) } else { Attempt::Unanswered(message) };
            }
        };
        self.connection = Some(connection);
        self.responded_at = Some(Instant::now());
        Attempt::Finished(result.map_err(|error| self.rejection(error)))
    }

    /// Converts a server's refusal to an error. Returns the library's own error if the advice that the command prints
    /// for it also applies to a server, and otherwise only the server's message.
    pub(super) fn rejection(&mut self, error: AdminError) -> BoxedError {
        let AdminError::Rejected { code, message, cause, .. } = error else { return error.into() };
        let message = escape(message.as_bytes());
        match cause.map(|cause| *cause) {
            Some(
                error @ (Error::UnknownTopic { .. }
                | Error::UnknownPartition { .. }
                | Error::UnknownGroup { .. }
                | Error::OffsetOutOfRange { .. }
                | Error::GroupNotEmpty { .. }
                | Error::InvalidConfig { .. }),
            ) => error.into(),
            _ if UNAVAILABLE_CODES.contains(&code) => {
                let cause = self.cause_of_outage().map_or_default(|cause| format!("{cause}; the server reports: "));
                format!("{cause}{message}; `taffrail cluster status` shows what is unavailable").into()
            }
            // The advice for the other errors would refer to the files of this machine.
            _ => message.into(),
        }
    }

    /// Asks the server which nodes are missing. Returns `None` if none is, or if the server does not say.
    fn cause_of_outage(&mut self) -> Option<String> {
        if let Some((cause, time)) = &self.known_cause
            && time.elapsed() < CAUSE_LIFETIME
        {
            return cause.clone();
        }
        // A connection of its own keeps a late response from being taken for that of the next request.
        let status =
            self.arguments.connect(self.address).ok().and_then(|mut other| other.try_call(Client::status).ok());
        let cause = status.and_then(|status| describe_outage(&status.cluster?));
        self.known_cause = Some((cause.clone(), Instant::now()));
        cause
    }
}

enum Attempt<T> {
    /// The server has responded, or the request was not sent.
    Finished(Result<T>),
    /// The server has closed the connection.
    Closed(String),
    /// The server has stayed silent, or has sent something other than the response.
    Unanswered(String),
}

fn describe_outage(cluster: &ClusterDescription) -> Option<String> {
    if cluster.quorum.leader.is_none() {
        return Some("there is no controller, so start a majority of the voters".to_owned());
    }
    let fenced: Vec<_> = cluster.nodes.iter().filter(|node| !node.is_active).map(|node| node.id.to_string()).collect();
    match fenced.as_slice() {
        [] => None,
        [node] => Some(format!("node {node} is fenced")),
        nodes => Some(format!("nodes {} are fenced", nodes.join(", "))),
    }
}
