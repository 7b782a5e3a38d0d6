//! Futures that connect typed messages to the router, which handles only bytes. [`Call`] decodes a response for the
//! caller, and [`EncodeResponse`] encodes the response of a handler.
//!
//! Both are compiled once for every message type, so they contain as little code as possible.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use super::Router;
use crate::error::Result;
use crate::protocol::{Encoded, Field, Format, Message};
use crate::runtime::executor::BoxFuture;
use crate::types::NodeId;

/// A call whose response is not decoded.
pub(crate) type RawCall<'a> = BoxFuture<'a, Result<ReceivedResponse>>;

/// An encoded response, and the node that sent it.
pub(crate) struct ReceivedResponse {
    pub(super) from: NodeId,
    pub(super) payload: Encoded,
}

/// A call that resolves to a response of type `M`.
#[must_use]
pub(crate) struct Call<'a, M> {
    router: &'a Router,
    raw: RawCall<'a>,
    response: PhantomData<fn() -> M>,
}

impl<'a, M> Call<'a, M> {
    pub(crate) fn new(router: &'a Router, raw: RawCall<'a>) -> Self {
        Self { router, raw, response: PhantomData }
    }
}

impl<M: Message> Future for Call<'_, M> {
    type Output = Result<M>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<M>> {
        let this = self.get_mut();
        let mut response = M::default();
        match poll_response(this.router, &mut this.raw, context, &M::FORMAT, M::VERSION, &mut response) {
            Poll::Ready(Ok(())) => Poll::Ready(Ok(response)),
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => Poll::Pending,
        }
    }
}

/// Polls `call`, and decodes its result into `response`.
fn poll_response(
    router: &Router,
    call: &mut RawCall<'_>,
    context: &mut Context<'_>,
    format: &Format,
    version: i16,
    response: &mut dyn Field,
) -> Poll<Result<()>> {
    let ReceivedResponse { from, payload } = ready!(call.as_mut().poll(context))?;
    let result = format.decode(response, version, from, &payload.body, &payload.error_details);
    Poll::Ready(result.map_err(|error| router.endpoint.malformed(error.into())))
}

/// Encodes the response of a handler.
pub(super) struct EncodeResponse<M>(pub(super) BoxFuture<'static, Result<M>>);

impl<M: Message> Future for EncodeResponse<M> {
    type Output = Result<Encoded>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<Encoded>> {
        match self.get_mut().0.as_mut().poll(context) {
            Poll::Ready(Ok(response)) => Poll::Ready(Ok(response.encode())),
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => Poll::Pending,
        }
    }
}
