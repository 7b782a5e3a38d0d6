//! A database with one compare-and-set register per partition, and the check that its history is linearizable.
//!
//! Every node reads all registers, and writes to those whose partition it believes it leads. Each write has a unique
//! value. Several threads share a writer, and each replaces the value of the previous write without waiting for it.
//! The checker is [Porcupine](https://github.com/anishathalye/porcupine); see `porcupine/main.go`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use taffrail::{Delivery, Error, Log, NodeId, Offset, Reader, Record, Result};

use crate::clients::{IDS_PER_PROCESS, Options, PARTITIONS};
use crate::history::{Event, Recorder};
use crate::support::WATCHDOG;

pub(crate) const TOPIC: &str = "registers";
const OPERATION_INTERVAL: Duration = Duration::from_millis(40);
/// More than the batches that can be in flight, so that some writes share a batch.
const CALLERS: usize = 10;

/// The client through which a node writes.
#[derive(Clone, Copy)]
pub(crate) enum Writer {
    Appender,
    /// This is a bug: a replaced writer's record is retried on the new leader.
    Producer,
}

struct Client {
    log: Log,
    recorder: Recorder,
    node: NodeId,
    partition: u32,
    writer: Writer,
    last_id: u64,
    value: u64,
}

/// Starts a client for each register. They run until the process ends.
pub(crate) fn start(log: &Log, recorder: &Recorder, options: Options, writer: Writer) {
    for partition in 0..PARTITIONS {
        let node = NodeId(options.node);
        let last_id = options.process * IDS_PER_PROCESS;
        let mut client =
            Client { log: log.clone(), recorder: recorder.clone(), node, partition, writer, last_id, value: 0 };
        thread::spawn(move || {
            while let Err(error) = client.run() {
                client.recorder.note(format_args!("register {partition}: {error}"));
                thread::sleep(5 * OPERATION_INTERVAL);
            }
        });
    }
}

impl Client {
    fn run(&mut self) -> Result<()> {
        let partition = self.partition;
        let mut reader = self.log.reader().partitions([(TOPIC, partition)]).open()?;
        self.value = 0;
        loop {
            thread::sleep(OPERATION_INTERVAL);
            self.read(&mut reader)?;
            if !self.is_leader()? {
                continue;
            }
            match self.writer {
                Writer::Appender => {
                    let mut appender = self.log.appender((TOPIC, partition)).open()?;
                    self.apply_to(&mut reader, appender.next_offset())?;
                    self.write_while_leader(&mut reader, |record| appender.append(&[record]))?;
                }
                Writer::Producer => {
                    let producer = self.log.producer().open()?;
                    self.read(&mut reader)?;
                    self.write_while_leader(&mut reader, |record| producer.send(TOPIC, record.partition(partition)))?;
                }
            }
        }
    }

    fn is_leader(&self) -> Result<bool> {
        Ok(self.log.partition_states(TOPIC)?[self.partition as usize].leader == Some(self.node))
    }

    fn read(&mut self, reader: &mut Reader) -> Result<()> {
        let register = self.partition;
        let id = self.next_id();
        self.recorder.record(Event::Reading { register, id });
        self.apply_to(reader, self.log.high_watermark((TOPIC, register))?)?;
        self.recorder.record(Event::Read { register, id, value: self.value });
        Ok(())
    }

    fn write_while_leader(
        &mut self,
        reader: &mut Reader,
        mut send: impl FnMut(Record<'_>) -> Result<Delivery> + Send,
    ) -> Result<()> {
        while self.is_leader()? {
            thread::sleep(OPERATION_INTERVAL);
            // A leader reads too, because it is the node most likely to return a stale value.
            if fastrand::u8(..4) == 0 {
                self.read(reader)?;
            }
            match self.write_concurrently(&mut send) {
                Ok(end) => self.apply_to(reader, end)?,
                Err(Error::AppendConflict { .. }) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Makes one write on each of several threads, and returns the offset after all of them.
    fn write_concurrently(&mut self, send: impl FnMut(Record<'_>) -> Result<Delivery> + Send) -> Result<Offset> {
        let ids = [(); CALLERS].map(|()| self.next_id());
        let register = self.partition;
        let recorder = &self.recorder;
        let writer = Mutex::new((send, self.value));
        let write = &|id: u64| {
            let mut writer = writer.lock().unwrap();
            let (send, latest) = &mut *writer;
            recorder.record(Event::Replacing { register, id, from: *latest });
            let delivery = send(Record::new(&id.to_string()))?;
            *latest = id;
            drop(writer);

            let result = delivery.wait();
            match result {
                Ok(_) => recorder.record(Event::Replaced { register, id }),
                Err(Error::AppendConflict { .. }) => recorder.record(Event::Conflicted { register, id }),
                Err(_) => {}
            }
            result
        };
        thread::scope(|scope| {
            let mut end = Offset(0);
            for caller in ids.map(|id| scope.spawn(move || write(id))) {
                end = end.max(caller.join().unwrap()?.offset.plus(1));
            }
            Ok(end)
        })
    }

    fn apply_to(&mut self, reader: &mut Reader, end: Offset) -> Result<()> {
        while let Some(records) = reader.poll_to((TOPIC, self.partition), end, WATCHDOG)? {
            self.value = records.iter().last().unwrap().value_str().unwrap().parse().unwrap();
        }
        Ok(())
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// Compiles the checker, which would take much longer beside a busy cluster.
pub(crate) fn build_checker() {
    assert_eq!(run_porcupine(&[]), "Ok");
}

pub(crate) fn is_linearizable(events: &[(u32, Event)]) -> bool {
    (0..PARTITIONS).all(|register| {
        let operations = operations(events, register);
        let writes = operations.iter().filter(|operation| operation["from"] != operation["to"]).count();
        let verdict = run_porcupine(&operations);
        println!("register {register}: {writes} writes, {} reads: {verdict}", operations.len() - writes);
        assert!(0 < writes && writes < operations.len(), "register {register} was not used");
        assert!(verdict == "Ok" || verdict == "Illegal", "the checker has no result");
        verdict == "Ok"
    })
}

/// Returns the operations that took effect on one register. Times are positions in `events`.
fn operations(events: &[(u32, Event)], selected: u32) -> Vec<Value> {
    let mut reads = BTreeMap::new();
    let mut writes = BTreeMap::new();
    let mut observed = BTreeSet::new();
    let mut operations = Vec::new();
    for (time, &(_, event)) in events.iter().enumerate() {
        match event {
            Event::Reading { register, id } if register == selected => {
                reads.insert(id, time);
            }
            Event::Read { register, id, value } if register == selected => {
                observed.insert(value);
                operations.push(json!({ "call": reads[&id], "return": time, "from": value, "to": value }));
            }
            Event::Replacing { register, id, from } if register == selected => {
                writes.insert(id, (time, from));
            }
            Event::Replaced { register, id } if register == selected => {
                let (call, from) = writes.remove(&id).unwrap();
                observed.insert(from);
                operations.push(json!({ "call": call, "return": time, "from": from, "to": id }));
            }
            Event::Conflicted { register, id } if register == selected => {
                writes.remove(&id);
            }
            _ => {}
        }
    }
    // The remaining writes have no result. One whose value nobody has seen cannot affect the others.
    while let Some(id) = observed.pop_first() {
        let Some((call, from)) = writes.remove(&id) else { continue };
        observed.insert(from);
        operations.push(json!({ "call": call, "return": events.len(), "from": from, "to": id }));
    }
    operations
}

fn run_porcupine(operations: &[Value]) -> String {
    let mut command = Command::new("go");
    command.args(["run", "."]).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/chaos/porcupine"));
    let mut checker = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Go should be installed");
    serde_json::to_writer(checker.stdin.take().unwrap(), operations).unwrap();
    String::from_utf8(checker.wait_with_output().unwrap().stdout).unwrap()
}
