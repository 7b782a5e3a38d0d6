//! Keeps a transaction open across simulation steps without a thread.
//!
//! A `Transaction` borrows its producer, so a struct cannot hold both. They are local variables of a future instead.
//! [`TxnDriver::call`] passes in one request and polls the future once to get the response. Dropping the driver drops
//! the transaction, then the producer.
//!
//! A `ConsumerTransaction` borrows a consumer too, which the driver holds until the transaction ends.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use taffrail::consumer::ConsumerTransaction;
use taffrail::producer::{Delivery, Transaction, TransactionalProducer};
use taffrail::types::{ProducerEpoch, ProducerId};
use taffrail::{Consumer, ConsumerRecords, Result};

use super::record::OutgoingRecord;

/// An operation on the producer or its open transaction.
#[derive(Debug)]
pub(super) enum Request {
    Begin,
    /// Begins a transaction that reads from the consumer.
    BeginWithInput(Box<Consumer>),
    Send(OutgoingRecord),
    Poll,
    Commit,
    Abort,
    Drop,
}

/// The result of a [`Request`].
#[derive(Debug)]
pub(super) enum Response {
    Begin(Result<(ProducerId, ProducerEpoch)>),
    Send(Result<Delivery>),
    Poll(Result<ConsumerRecords>),
    End(Result<()>),
}

/// Owns a transactional producer and its open transaction, if any.
pub(super) struct TxnDriver {
    mailbox: Rc<Mailbox>,
    task: Pin<Box<dyn Future<Output = ()>>>,
}

#[derive(Default)]
struct Mailbox {
    request: Cell<Option<Request>>,
    response: Cell<Option<Response>>,
    /// The consumer of a transaction that has ended, or has failed to begin.
    consumer: Cell<Option<Consumer>>,
}

impl TxnDriver {
    pub(super) fn new(producer: TransactionalProducer) -> Self {
        let mailbox = Rc::new(Mailbox::default());
        let task = Box::pin(run_producer(producer, Rc::clone(&mailbox)));
        Self { mailbox, task }
    }

    /// Executes `request` synchronously.
    pub(super) fn call(&mut self, request: Request) -> Response {
        self.mailbox.request.set(Some(request));
        let poll = self.task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(poll.is_pending(), "the producer task must never finish");
        self.mailbox.response.take().expect("every request completes in one poll")
    }

    /// Takes back the consumer, if the last request has ended its transaction or failed to begin one.
    pub(super) fn take_consumer(&mut self) -> Option<Consumer> {
        self.mailbox.consumer.take()
    }
}

impl Mailbox {
    async fn next_request(&self) -> Request {
        poll_fn(|_| self.request.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    fn respond(&self, response: Response) {
        self.response.set(Some(response));
    }
}

async fn run_producer(mut producer: TransactionalProducer, mailbox: Rc<Mailbox>) {
    loop {
        match mailbox.next_request().await {
            Request::Begin => match producer.begin() {
                Ok(transaction) => {
                    mailbox.respond(Response::Begin(Ok(transaction.identity())));
                    run_transaction(transaction, &mailbox).await;
                }
                Err(error) => mailbox.respond(Response::Begin(Err(error))),
            },
            Request::BeginWithInput(mut consumer) => {
                match consumer.begin_transaction(&mut producer) {
                    Ok(transaction) => {
                        mailbox.respond(Response::Begin(Ok(transaction.identity())));
                        run_consumer_transaction(transaction, &mailbox).await;
                    }
                    Err(error) => mailbox.respond(Response::Begin(Err(error))),
                }
                mailbox.consumer.set(Some(*consumer));
            }
            other => panic!("{other:?} outside of a transaction"),
        }
    }
}

async fn run_transaction(transaction: Transaction<'_>, mailbox: &Mailbox) {
    loop {
        match mailbox.next_request().await {
            Request::Send(outgoing) => {
                let sent = transaction.send(outgoing.topic, outgoing.record());
                mailbox.respond(Response::Send(sent.map(Delivery::from)));
            }
            Request::Commit => return mailbox.respond(Response::End(transaction.commit())),
            Request::Abort => return mailbox.respond(Response::End(transaction.abort())),
            Request::Drop => {
                drop(transaction);
                return mailbox.respond(Response::End(Ok(())));
            }
            other => panic!("{other:?} in a transaction without input"),
        }
    }
}

async fn run_consumer_transaction(mut transaction: ConsumerTransaction<'_>, mailbox: &Mailbox) {
    loop {
        match mailbox.next_request().await {
            Request::Send(outgoing) => {
                let sent = transaction.send(outgoing.topic, outgoing.record());
                mailbox.respond(Response::Send(sent.map(Delivery::from)));
            }
            Request::Poll => mailbox.respond(Response::Poll(transaction.poll(Duration::ZERO))),
            Request::Commit => return mailbox.respond(Response::End(transaction.commit())),
            Request::Abort => return mailbox.respond(Response::End(transaction.abort())),
            Request::Drop => {
                drop(transaction);
                return mailbox.respond(Response::End(Ok(())));
            }
            Request::Begin | Request::BeginWithInput(_) => panic!("a transaction is already open"),
        }
    }
}
