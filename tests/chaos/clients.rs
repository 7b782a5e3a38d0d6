//! The clients that run on every node: a producer, a member of a consumer group and a pipeline worker.
//!
//! The producers write record ids to the input topic. The workers copy them to the output topic in transactions. The
//! consumer group reads both topics. A record's value consists of two numbers: the id of the record, and the id of the
//! transaction that wrote it. The latter is 0 in the input topic.
//!
//! `upgrade_node` includes this file, so it must also compile with the latest release of the library.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use taffrail::consumer::ConsumerTransaction;
use taffrail::consumer::{
    ConsumerBuilder, ConsumerRecordView, ConsumerRecords, ListenerResult, RebalanceContext, RebalanceListener,
};
use taffrail::types::IsolationLevel::ReadCommitted;
use taffrail::{Acks, Consumer, Error, Log, Record, Result, TopicPartition};

use crate::history::{Event, Recorder};

pub(crate) const INPUT: &str = "input";
pub(crate) const OUTPUT: &str = "output";
pub(crate) const PARTITIONS: u32 = 3;
/// The id of the last record of each partition.
pub(crate) const END_RECORD_ID: u64 = 0;
/// The size of the range from which each process takes its record and transaction ids.
pub(crate) const IDS_PER_PROCESS: u64 = 1_000_000_000;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The settings that differ between processes.
#[derive(Clone, Copy)]
pub(crate) struct Options {
    pub(crate) node: u32,
    /// A unique number for this process, which selects its range of ids.
    pub(crate) process: u64,
    pub(crate) acks: Acks,
    pub(crate) send_interval: Duration,
    /// The size of a header that the producer adds to each record.
    pub(crate) padding_bytes: usize,
    /// The session timeout of the group members, or `None` for the default.
    pub(crate) session_timeout: Option<Duration>,
}

/// The threads of one node's clients.
pub(crate) struct Clients {
    context: Arc<Context>,
    producer: Option<JoinHandle<()>>,
    consumers: Vec<JoinHandle<()>>,
}

struct Context {
    log: Log,
    recorder: Recorder,
    options: Options,
    next_id: AtomicU64,
    is_producing: AtomicBool,
    is_consuming: AtomicBool,
}

impl Clients {
    pub(crate) fn start(log: &Log, recorder: &Recorder, options: Options) -> Self {
        let context = Arc::new(Context {
            log: log.clone(),
            recorder: recorder.clone(),
            options,
            next_id: AtomicU64::new(options.process * IDS_PER_PROCESS + 1),
            is_producing: AtomicBool::new(true),
            is_consuming: AtomicBool::new(true),
        });
        let spawn = |name: &'static str, client: fn(&Context) -> Result<()>| {
            let context = Arc::clone(&context);
            thread::spawn(move || {
                while let Err(error) = client(&context) {
                    context.on_error(name, &error);
                    if !context.is_consuming.load(Ordering::Relaxed) {
                        break;
                    }
                    thread::sleep(POLL_INTERVAL);
                }
            })
        };
        let producer = Some(spawn("producer", Context::produce));
        let consumers = vec![spawn("group member", Context::consume), spawn("pipeline", Context::copy)];
        Self { context, producer, consumers }
    }

    /// Stops sending, and waits for the results of all records.
    pub(crate) fn stop_producer(&mut self) {
        self.context.is_producing.store(false, Ordering::Relaxed);
        if let Some(thread) = self.producer.take() {
            thread.join().unwrap();
        }
    }

    pub(crate) fn stop(&mut self) {
        self.stop_producer();
        self.context.is_consuming.store(false, Ordering::Relaxed);
        self.consumers.drain(..).for_each(|thread| thread.join().unwrap());
    }

    /// Appends [`END_RECORD_ID`] to each input partition. All producers must have stopped.
    pub(crate) fn end_input(&self) {
        let producer = self.context.log.producer().open().unwrap();
        for partition in 0..PARTITIONS {
            self.context.recorder.record(Event::Sending { partition, id: END_RECORD_ID });
            let _ = producer.send(INPUT, Record::new(&format!("{END_RECORD_ID} 0")).partition(partition)).unwrap();
        }
        producer.close().unwrap();
    }

    /// Reads both topics up to [`END_RECORD_ID`]. Panics if no record arrives for `timeout`.
    pub(crate) fn read_everything(&self, timeout: Duration) {
        let mut reader =
            self.context.log.reader().topics([INPUT, OUTPUT]).isolation_level(ReadCommitted).open().unwrap();
        let mut ended = 0;
        while ended < 2 * PARTITIONS {
            let records = reader.poll(timeout).unwrap();
            assert!(!records.is_empty(), "the final read reached the end of only {ended} partitions");
            for record in &records {
                let Decoded { partition, offset, id, transaction } = decode(record);
                self.context.recorder.record(Event::FinalRead { partition, offset, id, transaction });
                ended += u32::from(id == END_RECORD_ID);
            }
        }
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.context.is_producing.store(false, Ordering::Relaxed);
        self.context.is_consuming.store(false, Ordering::Relaxed);
    }
}

impl Context {
    fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    fn on_error(&self, client: &str, error: &Error) {
        self.recorder.note(format_args!("the {client} failed: {error}"));
        self.recorder.record(Event::Failed);
    }

    /// Sends to each partition in turn, without waiting for earlier records to be acknowledged.
    fn produce(&self) -> Result<()> {
        let producer = self.log.producer().acks(self.options.acks).open()?;
        let padding = vec![b'-'; self.options.padding_bytes];
        let mut pending = Vec::new();
        for partition in (0..PARTITIONS).cycle() {
            if self.is_producing.load(Ordering::Relaxed) {
                let id = self.new_id();
                self.recorder.record(Event::Sending { partition, id });
                let value = format!("{id} 0");
                let record = Record::new(&value).header("padding", &padding).partition(partition);
                pending.push((id, producer.send(INPUT, record)?));
            } else if pending.is_empty() {
                break;
            }
            thread::sleep(self.options.send_interval);
            pending.retain(|&(id, ref delivery)| {
                match delivery.try_wait() {
                    Some(Ok(metadata)) => {
                        let partition = metadata.partition;
                        let offset = metadata.offset.0;
                        self.recorder.record(Event::Acknowledged { partition, offset, id });
                    }
                    Some(Err(error)) => self.on_error("delivery", &error),
                    None => return true,
                }
                false
            });
        }
        producer.close()
    }

    fn consumer(&self, group: &str) -> ConsumerBuilder {
        let builder = self.log.consumer(group).isolation_level(ReadCommitted);
        match self.options.session_timeout {
            Some(timeout) => builder.session_timeout(timeout),
            None => builder,
        }
    }

    fn consume(&self) -> Result<()> {
        let builder = self.consumer("readers").subscribe([INPUT, OUTPUT]);
        let mut consumer = builder.rebalance_listener(self.recorder.clone()).open()?;
        while self.is_consuming.load(Ordering::Relaxed) {
            thread::sleep(POLL_INTERVAL);
            if let Err(error) = self.poll_and_commit(&mut consumer) {
                self.on_error("group member", &error);
            }
        }
        consumer.close()
    }

    fn poll_and_commit(&self, consumer: &mut Consumer) -> Result<()> {
        for _ in 0..2 * PARTITIONS {
            let records = consumer.try_poll()?;
            for record in &records {
                let Decoded { partition, offset, id, .. } = decode(record);
                self.recorder.record(Event::Polled { partition, offset, id });
            }
        }
        if !consumer.assignment().is_empty() {
            consumer.commit()?;
        }
        self.recorder.record(Event::OffsetsCommitted);
        Ok(())
    }

    /// Runs the pipeline worker, which copies input records to the output topic and aborts one in five transactions.
    fn copy(&self) -> Result<()> {
        let mut producer = self.log.transactional_producer(format!("pipeline-{}", self.options.node)).open()?;
        let mut consumer = self.consumer("pipeline").subscribe([INPUT]).open()?;
        while self.is_consuming.load(Ordering::Relaxed) {
            thread::sleep(POLL_INTERVAL);
            let mut transaction = consumer.begin_transaction(&mut producer)?;
            let records = transaction.poll(Duration::ZERO)?;
            if !records.is_empty() {
                self.transact(transaction, &records, /* should commit */ fastrand::u8(..5) > 0)?;
            }
            self.recorder.record(Event::Processed);
        }
        consumer.close()?;
        producer.close()
    }

    /// Writes the records and the consumer's offsets in one transaction, and commits or aborts it.
    fn transact(&self, open: ConsumerTransaction<'_>, records: &ConsumerRecords, should_commit: bool) -> Result<()> {
        let transaction = self.new_id();
        let mut deliveries = Vec::new();
        for record in records {
            let value = format!("{} {transaction}", decode(record).id);
            deliveries.push(open.send(OUTPUT, Record::new(&value).partition(record.partition()))?);
        }
        if !should_commit {
            // Wait until the records are in the log, because an abort discards those that are still buffered.
            deliveries.pop().unwrap().wait()?;
            self.recorder.record(Event::Aborted { transaction });
            return open.abort();
        }
        self.recorder.record(Event::Committing { transaction, records: deliveries.len() });
        let result = open.commit();
        match result {
            Ok(()) => self.recorder.record(Event::Committed { transaction }),
            Err(Error::CommitOutcomeUnknown { .. }) => {}
            Err(_) => self.recorder.record(Event::Aborted { transaction }),
        }
        result
    }
}

impl RebalanceListener for Recorder {
    fn on_partitions_assigned(
        &mut self,
        _: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        for name in partitions {
            self.record(Event::Assigned { partition: partition_number(&name.topic, name.partition) });
        }
        Ok(())
    }

    fn on_partitions_revoked(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> ListenerResult {
        for name in partitions {
            self.record(Event::Revoked { partition: partition_number(&name.topic, name.partition) });
        }
        Ok(())
    }
}

/// Returns the number that identifies a partition in the history.
fn partition_number(topic: &str, partition: u32) -> u32 {
    if topic == INPUT { partition } else { PARTITIONS + partition }
}

/// A record as the history describes it.
struct Decoded {
    partition: u32,
    offset: u64,
    id: u64,
    transaction: u64,
}

fn decode(record: ConsumerRecordView<'_>) -> Decoded {
    let (id, transaction) = record.value_str().unwrap().split_once(' ').unwrap();
    Decoded {
        partition: partition_number(record.topic(), record.partition()),
        offset: record.offset().0,
        id: id.parse().unwrap(),
        transaction: transaction.parse().unwrap(),
    }
}
