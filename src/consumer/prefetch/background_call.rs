//! A request that a poll starts but does not wait for, so that the poll's timeout and waker still apply.

use std::task::{Context, Poll, Waker};

use crate::runtime::executor::BoxFuture;
use crate::util::sync::Mutex;

/// A future that the attempts of one or more polls drive.
pub(in crate::consumer) struct BackgroundCall<T> {
    /// The mutex only makes the reader `Sync`.
    future: Mutex<BoxFuture<'static, T>>,
}

impl<T> BackgroundCall<T> {
    pub(in crate::consumer) fn new(future: impl Future<Output = T> + Send + 'static) -> Self {
        Self { future: Mutex::new(Box::pin(future)) }
    }

    /// Must not be called again once it has returned the result.
    pub(in crate::consumer) fn poll(&self, waker: &Waker) -> Poll<T> {
        self.future.lock().as_mut().poll(&mut Context::from_waker(waker))
    }
}
