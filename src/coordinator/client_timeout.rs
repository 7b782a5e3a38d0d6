//! Limits the wait of a Kafka client for a coordinator, which cannot reply while it is cut from its peers.

use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::runtime::executor::Executor;

/// Kafka: `offsets.commit.timeout.ms`.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes `call` fail with [`Error::TimedOut`] after [`CLIENT_TIMEOUT`], which starts now and not at the first poll. The
/// command may still take effect.
pub(crate) fn with_client_timeout<T, F: Future<Output = Result<T>> + Send>(
    executor: &Arc<Executor>,
    call: F,
) -> impl Future<Output = Result<T>> + use<T, F> {
    let executor = Arc::clone(executor);
    let deadline = executor.now().after(CLIENT_TIMEOUT);
    // Each enclosing future would otherwise hold another copy of `call`.
    let call = Box::pin(call);
    async move { executor.timeout_at(deadline, call).await.unwrap_or(Err(Error::timed_out())) }
}
