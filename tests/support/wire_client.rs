//! A Kafka client for tests in virtual time. It encodes its few requests by hand.

use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, BufMut as _, Bytes};
use taffrail::wire::{Connection, Server};
use taffrail::{BatchBuilder, LogBuilder, Record};

use super::cluster::TestCluster;

pub const NOT_LEADER_OR_FOLLOWER: i16 = 6;

/// Gives a node the address that its [`Server`] needs.
pub fn advertise(id: u32, builder: LogBuilder) -> LogBuilder {
    builder.advertised_address(format!("node-{id}"), 9092)
}

/// A connection to one node. The cluster runs while a call waits for its response.
pub struct WireClient<'a> {
    cluster: &'a TestCluster,
    connection: Connection,
}

impl<'a> WireClient<'a> {
    pub fn connect(cluster: &'a TestCluster, node: u32) -> Self {
        let server = Server::builder(&cluster.log(node)).build().unwrap();
        Self { cluster, connection: server.accept("192.0.2.1").unwrap() }
    }

    /// Returns the leader of each partition according to `Metadata`, or -1.
    pub fn leaders(&mut self, topic: &str) -> Vec<i32> {
        let mut response = self.call(3, 0, &[&1_i32.to_be_bytes()[..], &string(topic)].concat());
        for _broker in 0..response.get_i32() {
            response.advance(4);
            let host_len = response.get_u16();
            response.advance(usize::from(host_len) + 4);
        }
        response.advance(4 + 2 + string(topic).len());
        let mut leaders = Vec::new();
        for _partition in 0..response.get_i32() {
            response.advance(2 + 4);
            leaders.push(response.get_i32());
            for _replicas_and_isr in 0..2 {
                let count = response.get_u32();
                response.advance(4 * count as usize);
            }
        }
        leaders
    }

    /// Returns the coordinator of a group according to `FindCoordinator`, or -1.
    pub fn coordinator(&mut self, group: &str) -> i32 {
        let mut response = self.call(10, 0, &string(group));
        response.advance(2);
        response.get_i32()
    }

    /// Returns the error code of a `Heartbeat` from a member that the group does not have.
    pub fn heartbeat(&mut self, group: &str) -> i16 {
        self.call(12, 0, &[&string(group)[..], &1_i32.to_be_bytes(), &string("member")].concat()).get_i16()
    }

    /// Returns the error code of a `Produce` request with a timeout of 30 s.
    pub fn produce(&mut self, topic: &str, partition: u32, acks: i16) -> i16 {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("a").timestamp(taffrail::clock::Clock::wall(&*self.cluster.clock()))).unwrap();
        let batch = batch.encode().unwrap().to_vec();
        let mut body = Vec::new();
        body.put_i16(/* no transactional id */ -1);
        body.put_i16(acks);
        body.put_i32(30_000);
        body.extend(one_partition(topic, partition));
        body.put_u32(batch.len().try_into().unwrap());
        body.extend(batch);
        let mut response = self.call(0, 3, &body);
        response.advance(one_partition(topic, partition).len());
        response.get_i16()
    }

    /// Returns the error code of a `Fetch` from offset 0 that does not wait.
    pub fn fetch(&mut self, topic: &str, partition: u32) -> i16 {
        let mut body = [-1_i32, 0, 1, 1 << 20].map(i32::to_be_bytes).concat();
        body.put_i8(/* read uncommitted */ 0);
        body.extend(one_partition(topic, partition));
        body.put_i64(0);
        body.put_i32(1 << 20);
        let mut response = self.call(1, 4, &body);
        response.advance(4 + one_partition(topic, partition).len());
        response.get_i16()
    }

    fn call(&mut self, api_key: i16, version: i16, body: &[u8]) -> Bytes {
        let context = &mut Context::from_waker(Waker::noop());
        let request = [&api_key.to_be_bytes()[..], &version.to_be_bytes(), &[0; 4], &string("test"), body].concat();
        let frame = [&u32::try_from(request.len()).unwrap().to_be_bytes()[..], &request].concat();
        let mut unsent = &frame[..];
        let mut received = Vec::new();
        self.cluster.run_until("the node responds", || {
            while let Poll::Ready(buffer) = self.connection.poll_input(context).map(Result::unwrap)
                && !unsent.is_empty()
            {
                let count = buffer.len().min(unsent.len());
                unsent.copy_to_slice(&mut buffer[..count]);
                self.connection.advance_input(count);
            }
            if let Poll::Ready(Some(output)) = self.connection.poll_output(context).map(Result::unwrap) {
                received.put(output);
            }
            !received.is_empty()
        });
        // Skip the size and the correlation id.
        Bytes::from(received).slice(8..)
    }
}

fn string(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
}

/// Returns the start of an array of one topic with one partition.
fn one_partition(topic: &str, partition: u32) -> Vec<u8> {
    [&1_i32.to_be_bytes()[..], &string(topic), &1_i32.to_be_bytes(), &partition.to_be_bytes()].concat()
}
